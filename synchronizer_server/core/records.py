"""Round records: the state that the synchronizer persists once per round.

A record fully describes the run after a round: the version vector, the contributors, and the
counters, shards and data leases that a restart needs. It holds no tensors and no file names.
"""

import hashlib
from collections import ChainMap
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import NamedTuple

from decoupled_diloco.values.canonical import canonical_json
from decoupled_diloco.values.frequent import frequent
from decoupled_diloco.values.versions import Incarnation, Version
from synchronizer_server.core.data.records import DataRecord, MarkRecord
from synchronizer_server.core.strict_json import form_of

LossRows = tuple[tuple[int, int, float | None, int], ...]


@frequent
class ContributionRecord:
    """One accepted push.

    Attributes:
        learner_id: the sender.
        incarnation: the sender's incarnation.
        base: version of the published copy against which the outer gradient was computed.
        local_step: the learner's inner step at the copy.
        num_tokens: tokens behind the outer gradient.
        num_steps: inner steps behind the outer gradient.
        weight: weight in the merge, finite and not negative.
    """

    learner_id: str
    incarnation: Incarnation
    base: Version
    local_step: int
    num_tokens: int
    num_steps: int
    weight: float


@dataclass(frozen=True, slots=True, kw_only=True)
class DropRecord:
    """A learner that was pulled but did not contribute, with the reason code."""

    learner_id: str
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class DrainRecord:
    """One learner that an operator asked to leave.

    Attributes:
        reason: the operator's reason.
        has_left: True once the learner has left.
    """

    learner_id: str
    reason: str
    has_left: bool


class AccountRecord(NamedTuple):
    """One learner's account of work, apart from its trained and merged tokens.

    Attributes:
        overwritten, discarded: see `Work`.
        tokens_per_sync: see `LearnerAccount`.
        reached_step: see `Coverage`; 0 without data leases.
        marks: the data positions of its unsettled steps. Without them, losing a single step would
            cause all unsettled samples to be leased again.
    """

    overwritten: int = 0
    discarded: int = 0
    tokens_per_sync: int = 0
    reached_step: int = 0
    marks: tuple[MarkRecord, ...] = ()


@dataclass(frozen=True, kw_only=True)
class LearnerTable:
    """What a record says of some learners; see `RoundRecord`, and `DataRecord` for ``lost``."""

    incarnations: Mapping[str, Incarnation]
    shards: Mapping[str, int]
    local_steps: Mapping[str, int]
    merged: Mapping[str, int]
    trained: Mapping[str, int]
    accounts: Mapping[str, AccountRecord]
    lost: Mapping[str, Incarnation]
    drains: tuple[DrainRecord, ...]

    @cached_property
    def text(self) -> str:
        """Its canonical JSON."""
        return canonical_json(form_of(LearnerTable).write(self))

    @cached_property
    def digest(self) -> str:
        """The SHA-256 of `text`, in hex."""
        return hashlib.sha256(self.text.encode()).hexdigest()


@dataclass(frozen=True, slots=True, kw_only=True)
class Extensions:
    """The part of a record that a term takes over from its first record, and passes on.

    Attributes:
        term_ends: the term and last global step of each recent term that this record descends from.
        fine_tuned_from: the first round of the last fine-tuning in the run or an ancestor, or 0.
        corpus: the start of the hash of the shipped trainer's corpus; empty for a user's script.
        flattening: the run and recipe for which flattening was decided, and what ruled it out.
        scripts: the digest of each recent script, and the global step at which it first joined.
        losses: the end of the training loss, as rows of `Point` with None for NaN.
        unknown: the JSON text of whatever a later release has added, by its key.
    """

    term_ends: tuple[tuple[int, int], ...] = ()
    fine_tuned_from: int = 0
    corpus: str = ""
    flattening: tuple[str, str] = ("", "")
    scripts: tuple[tuple[str, int], ...] = ()
    losses: LossRows = ()
    unknown: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class RoundRecord:
    """The state of a run after a round.

    Attributes:
        group: fragment group; always 0.
        term: term of leadership that wrote the record.
        global_step: t of the round; 0 for the seed; at the start of a term, the last t before it.
        fragment: the fragment that the round merged; None for the seed and the start of a term.
        versions: the version vector after the round, one version per fragment.
        contributions: accepted pushes in order of accumulation.
        dropped: learners that were pulled but did not contribute.
        incarnations: latest incarnation by learner id.
        shards: data shard by learner id.
        local_steps: highest local step reported by each learner id; its data resumes there.
        quorum: K as set by an operator; 0 if the settings apply.
        data: the data sources and their leases.
        num_tokens_merged: tokens merged since the seed, of all learners and fragments' rounds.
        tokens_merged_by_learner: the same by learner id.
        tokens_processed_by_learner: tokens reported over all incarnations, by learner id.
        layout_fingerprint: fingerprint of the layout that the versions belong to.
        rolled_back: the operator's reason if this round is a rollback, otherwise empty.
        drains: learners that operators asked to leave, and that have not joined again since.
        accounts: by learner id. The leader estimates one that is missing.
        parts: the record and the table of which `with_departed` made it, so that a writer can skip
            a table that it has written before. A changed copy has none, and is written whole.
    """

    run_id: str
    group: int
    term: int
    global_step: int
    fragment: int | None
    versions: tuple[Version, ...]
    contributions: tuple[ContributionRecord, ...]
    dropped: tuple[DropRecord, ...]
    incarnations: Mapping[str, Incarnation]
    shards: Mapping[str, int]
    local_steps: Mapping[str, int]
    quorum: int
    num_tokens_merged: int
    tokens_merged_by_learner: Mapping[str, int]
    layout_fingerprint: str
    data: DataRecord = field(default_factory=DataRecord)
    tokens_processed_by_learner: Mapping[str, int] = field(default_factory=dict)
    rolled_back: str = ""
    drains: tuple[DrainRecord, ...] = ()
    accounts: Mapping[str, AccountRecord] = field(default_factory=dict)
    extensions: Extensions = field(default_factory=Extensions)
    parts: tuple[RoundRecord, LearnerTable] | None = field(
        default=None, init=False, compare=False, repr=False
    )

    def with_departed(self, table: LearnerTable) -> RoundRecord:
        """Returns the record with further learners, without visiting them."""
        if not table.incarnations:
            return self
        whole = replace(
            self,
            incarnations=_both(self.incarnations, table.incarnations),
            shards=_both(self.shards, table.shards),
            local_steps=_both(self.local_steps, table.local_steps),
            tokens_merged_by_learner=_both(self.tokens_merged_by_learner, table.merged),
            tokens_processed_by_learner=_both(self.tokens_processed_by_learner, table.trained),
            accounts=_both(self.accounts, table.accounts),
            data=replace(self.data, lost=_both(self.data.lost, table.lost)),
            drains=self.drains + table.drains,
        )
        object.__setattr__(whole, "parts", (self, table))
        return whole

    @property
    def has_leased(self) -> bool:
        """Whether the run has leased any data."""
        return len(self.data.sources) > 1 or self.data.sources[0].num_issued > 0


def _both[T](first: Mapping[str, T], second: Mapping[str, T]) -> Mapping[str, T]:
    return ChainMap(first, second)  # type: ignore[arg-type]  # It is only read.
