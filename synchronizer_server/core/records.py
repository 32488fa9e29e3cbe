"""Round records: the state that the synchronizer persists once per round.

A record fully describes the run after a round: the version vector, the contributors, and the
counters, shards and data leases that a restart needs. It holds no tensors and no file names.

The JSON form follows the fields. It is strict: every key must be present, no other key is allowed,
and types must match exactly. Records are validated as untrusted input when read. New data belongs
in `Extensions`, the one object in which readers accept and preserve unknown keys.

Releases up to 0.6.0 read only format 3, which lacks that object. A run that they could continue is
still written in it, with the newer data in ``tokens_processed_by_learner``, under names such as
``"learner-0 discarded"``. No learner id has a space, so those releases never look such entries up.
Release 0.5.0 adds up the entries that it does not know, so other values are spelled out in a name
whose number is 0: ``"learner-0 marks 52,7,360,1 53,7,364,0"``. The unnamed source's seed lies
there too, because it must be committed, replicated and restored together with the leases.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final, NamedTuple

from decoupled_diloco.values.frequent import frequent
from decoupled_diloco.values.versions import Incarnation, Version
from synchronizer_server.core.data.records import DataRecord, LeaseRecord, MarkRecord, check_data
from synchronizer_server.core.extensions import Extensions
from synchronizer_server.core.strict_json import (
    canonical_json,
    check_format,
    corrupt,
    expect,
    form_of,
    strict_json,
    take,
)

RECORD_FORMAT: Final = 4
"""The newest version of the JSON form, which has ``accounts`` and ``extensions`` as keys."""

COMPATIBLE_FORMAT: Final = 3
"""The version that every release reads, so that a fleet can be upgraded one process at a time."""

_EXTENSIONS_ENTRY: Final = "run extensions "
_IN_ENTRIES: Final = "record.tokens_processed_by_learner"
_MARK_TEXT: Final = "{local_step},{lease_id},{position},{has_reached:d}"
_MARK: Final = re.compile(r"(?:[0-9]{1,19},){3}[01]")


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
        learner_id: the learner.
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
        marks: the positions of its unsettled steps. Without them, as in a record of release 0.5.0,
            one lost step has all unsettled samples leased again.
    """

    overwritten: int = 0
    discarded: int = 0
    tokens_per_sync: int = 0
    reached_step: int = 0
    marks: tuple[MarkRecord, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class RoundRecord:
    """The state of a run after a round.

    Attributes:
        run_id: the run.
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
        leases: leased data ranges that are not merged yet.
        data: the remaining state of the training data.
        num_tokens_merged: tokens merged since the seed, of all learners and fragments' rounds.
        tokens_merged_by_learner: the same by learner id.
        tokens_processed_by_learner: tokens reported over all incarnations, by learner id.
        layout_fingerprint: fingerprint of the layout that the versions belong to.
        rolled_back: the operator's reason if this round is a rollback, otherwise empty.
        drains: learners that operators asked to leave, and that have not joined again since.
        accounts: by learner id; empty in a record of release 0.4.0 or earlier.
        extensions: the named data sources, and whatever later releases add.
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
    leases: tuple[LeaseRecord, ...]
    num_tokens_merged: int
    tokens_merged_by_learner: Mapping[str, int]
    layout_fingerprint: str
    data: DataRecord = field(default_factory=DataRecord)
    tokens_processed_by_learner: Mapping[str, int] = field(default_factory=dict)
    rolled_back: str = ""
    drains: tuple[DrainRecord, ...] = ()
    accounts: Mapping[str, AccountRecord] = field(default_factory=dict)
    extensions: Extensions = field(default_factory=Extensions)

    @property
    def has_leased(self) -> bool:
        """Whether the run has leased any data."""
        return bool(self.data.num_issued or self.extensions.sources)

    def to_dict(self) -> dict[str, object]:
        """Returns the record as JSON values (digests as hex), in the oldest format that fits."""
        fields = form_of(RoundRecord).write(self)
        if self.extensions.are_dispensable:
            return {"format": COMPATIBLE_FORMAT, **_to_compatible(fields)}
        return {"format": RECORD_FORMAT, **fields}

    @classmethod
    def from_dict(cls, value: object) -> RoundRecord:
        """Reads a record from JSON values.

        Raises:
            DilocoError: ``STORE_CORRUPT`` when a key is missing or unknown, a type or format is
                wrong, or the parts contradict each other; ``STORE_TOO_NEW``.
        """
        fields = dict(expect(value, dict, "an object", "record"))
        found = take(fields, "format", form_of(int), "record")
        if found == COMPATIBLE_FORMAT:
            record = _from_compatible(fields)
        else:
            check_format(found, RECORD_FORMAT, "record.format")
            record = form_of(RoundRecord).read(fields, "record")
        _check_consistent(record)
        return record

    def to_json(self) -> str:
        """Returns the record as canonical JSON: sorted keys, no white space, no NaN."""
        return canonical_json(self.to_dict())

    @classmethod
    def from_json(cls, text: str | bytes) -> RoundRecord:
        """Reads what ``to_json`` wrote.

        Raises:
            DilocoError: ``STORE_CORRUPT``, as ``from_dict``, or when it is not JSON at all.
        """
        return cls.from_dict(strict_json(text, "record"))


def _to_compatible(fields: dict[str, Any]) -> dict[str, Any]:
    """Moves the accounts and the extensions into the map in which format 3 stores them."""
    entries = fields["tokens_processed_by_learner"]
    for learner_id, figures in fields.pop("accounts").items():
        if marks := [_MARK_TEXT.format_map(mark) for mark in figures.pop("marks")]:
            entries[" ".join([learner_id, "marks", *marks])] = 0
        for name, number in figures.items():
            entries[f"{learner_id} {name}"] = number
    if extensions := fields.pop("extensions"):
        entries[_EXTENSIONS_ENTRY + canonical_json(extensions)] = 0
    return fields


def _from_compatible(fields: dict[str, object]) -> RoundRecord:
    """Reads what `_to_compatible` returned."""
    newer: dict[str, object] = {"accounts": {}, "extensions": {}}
    if unknown := fields.keys() & newer.keys():
        raise corrupt("record", f"unknown key {min(unknown)!r}")
    record: RoundRecord = form_of(RoundRecord).read(fields | newer, "record")
    extensions = record.extensions
    processed: dict[str, int] = {}
    figures: dict[str, dict[str, Any]] = {}
    for key, number in record.tokens_processed_by_learner.items():
        learner_id, _, name = key.partition(" ")
        kind, *marks = name.split(" ")
        if key.startswith(_EXTENSIONS_ENTRY):
            text = key.removeprefix(_EXTENSIONS_ENTRY)
            extensions = Extensions.read_json(strict_json(text, _IN_ENTRIES), _IN_ENTRIES)
        elif kind == "marks":
            figures.setdefault(learner_id, {})[kind] = tuple(map(_mark_from, marks))
        elif name in AccountRecord._fields:
            figures.setdefault(learner_id, {})[name] = number
        else:
            processed[key] = number
    accounts = {learner_id: AccountRecord(**own) for learner_id, own in figures.items()}
    return replace(
        record, tokens_processed_by_learner=processed, accounts=accounts, extensions=extensions
    )


def _mark_from(text: str) -> MarkRecord:
    if not _MARK.fullmatch(text):
        raise corrupt(_IN_ENTRIES, f"{text[:80]!r} is no mark")
    local_step, lease_id, position, has_reached = map(int, text.split(","))
    return MarkRecord(local_step, lease_id, position, bool(has_reached))


def _check_consistent(record: RoundRecord) -> None:
    """Refuses a record whose parts contradict each other."""
    check_data(record.data, record.leases)
    if not record.versions:
        raise corrupt("record.versions", "a record needs at least one fragment")
    here = (record.term, record.global_step)
    for fragment, version in enumerate(record.versions):
        if (version.term, version.global_step) > here or version.global_step > record.global_step:
            raise corrupt(f"record.versions[{fragment}]", f"{version} is newer than the record")
    if record.fragment is None:
        return
    if record.fragment >= len(record.versions):
        raise corrupt("record.fragment", f"there are only {len(record.versions)} fragments")
    made = record.versions[record.fragment]
    if (made.term, made.global_step) != here:
        raise corrupt("record.fragment", f"its version {made} was not produced by this round")
