"""The arguments and results of a store's methods, and the rules that they must obey."""

from collections.abc import Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.storage.fragment_files import LogEntry
from decoupled_diloco.storage.run_identity import UID_KEY
from decoupled_diloco.storage.snapshots import SnapshotName
from decoupled_diloco.values.versions import Incarnation, Version
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.store.record_json import record_to_json

RunDescription = dict[str, object]
"""A run's uid, tensor specifications and settings, as JSON values."""

Entries = Mapping[int, LogEntry]
"""By fragment, the step that leads from the stored version to the new one."""

NO_ENTRIES: Final[Entries] = MappingProxyType({})


@dataclass(frozen=True, slots=True, kw_only=True)
class Manifest:
    """Describes a snapshot. It is written last, and marks the snapshot as complete.

    Attributes:
        name: its cut.
        group: group of fragments.
        versions: the cut's versions, abbreviated for display. The record has them in full.
        participants: incarnation of every learner whose checkpoint it includes.
        left_out: why the other learners that were live at the cut are not in it.
        discarded_by: the lines of the run (see `line_of`) in which a restore has discarded this
            snapshot. The manifest's file never changes, so marker files next to it store this.
        is_permanent: whether it is never pruned, because it was requested or ends a run. The others
            are *periodic*, and have a marker file too.
    """

    name: SnapshotName
    run_id: str
    group: int
    versions: tuple[str, ...]
    participants: Mapping[str, Incarnation]
    left_out: Mapping[str, str]
    discarded_by: frozenset[int] = frozenset()
    is_permanent: bool = False

    def is_discarded(self, line: int | None = None) -> bool:
        """Whether a restore in ``line`` or an earlier line discarded it; None means any line."""
        return any(line is None or other <= line for other in self.discarded_by)

    @property
    def is_final(self) -> bool:
        """Whether no learner was training at the cut, as at the end of a run."""
        return not (self.participants or self.left_out)


def is_seeded_again(kept: RunDescription, given: RunDescription, global_step: int) -> bool:
    """Whether the store holds only a seed, and the two descriptions differ at most in the uid.

    A leader can die with a seed that no standby has received. Its successor then draws another uid,
    and the store may adopt that, because it has no training to lose.
    """
    return global_step == 0 and {**kept, UID_KEY: ""} == {**given, UID_KEY: ""}


def check_begin(
    term: int, record: RoundRecord | None, *, tip: RoundRecord | None, highest_term: int
) -> None:
    """Checks the arguments of ``begin_term`` against the newest record ``tip``.

    Raises:
        DilocoError: ``STALE_TERM``.
    """
    assert term >= 1, "terms count from 1"
    lowest = max(highest_term, 1 if tip is None else tip.term + 1)
    if term < lowest:
        raise DilocoError(
            Reason.STALE_TERM,
            f"term {term} cannot begin: the store has seen later terms; use {lowest} or higher",
            term=term,
        )
    assert (record is None) == (tip is None), "a store with rounds is taken over, a fresh one not"
    if record is not None and tip is not None:
        assert record.term == term, "the record belongs to the new term"
        assert record.fragment is None, "a take-over merges no fragment"
        assert record.global_step == tip.global_step, "a take-over goes on at the loaded t"


def check_commit(
    record: RoundRecord,
    fragments: Mapping[int, FragmentState],
    *,
    term: int | None,
    tip: RoundRecord | None,
    holds_fragments: bool,
) -> None:
    """Checks the arguments of ``commit`` against the current term and the newest record.

    Raises:
        DilocoError: ``STALE_TERM``.
    """
    if record.term != term:
        raise DilocoError(
            Reason.STALE_TERM,
            f"round {record.global_step} of term {record.term} cannot be kept: "
            f"the current term is {term}",
            term=record.term,
        )
    if tip is None:
        assert record.fragment is None, "the seed is no round"
        changed = set(range(len(record.versions)))
    else:
        assert (record.run_id, record.group) == (tip.run_id, tip.group), "a record of another run"
        assert (record.term, record.global_step) > (tip.term, tip.global_step), "t goes up"
        changed = set() if record.fragment is None else {record.fragment}
        kept = [p for p in range(len(tip.versions)) if p not in changed]
        assert len(record.versions) == len(tip.versions), "the number of fragments is fixed"
        assert all(record.versions[p] == tip.versions[p] for p in kept), "other versions stay"
    assert set(fragments) == (changed if holds_fragments else set()), "it has what it changes"
    for version in (record.versions[p] for p in changed):
        assert (version.term, version.global_step) == (record.term, record.global_step)
    for fragment, tensors in fragments.items():
        assert tensors.problem() is None, f"fragment {fragment}: {tensors.problem()}"
        assert tensors.is_version(record.versions[fragment]), f"fragment {fragment}: another digest"


def check_install(
    record: RoundRecord,
    fragments: Mapping[int, FragmentState],
    *,
    tip: RoundRecord | None,
    highest_term: int,
    holds_fragments: bool,
) -> dict[int, FragmentState] | None:
    """Checks the arguments of ``install`` against the newest record ``tip``.

    Returns:
        The fragments to write; None where the store holds the record, or a later one, already.

    Raises:
        DilocoError: ``STALE_TERM``; ``STORE_CORRUPT``, naming what differs.
    """
    if record.term < highest_term:
        raise DilocoError(
            Reason.STALE_TERM,
            f"round {record.global_step} of term {record.term} cannot be kept: the store knows "
            f"term {highest_term}",
            term=record.term,
        )
    held: dict[int, Version] = {}
    if tip is not None:
        _check_same_run(record, tip)
        if record.term == tip.term and record.global_step <= tip.global_step:
            is_same_step = record.global_step == tip.global_step
            if is_same_step and record_to_json(record) != record_to_json(tip):
                raise _unfit(record, "the store holds another record of the same term and t")
            return None
        held = dict(enumerate(tip.versions))
    changed = {}
    for fragment, version in enumerate(record.versions if holds_fragments else ()):
        if version == held.get(fragment):
            continue
        if fragment not in fragments:
            raise _unfit(
                record,
                f"fragment {fragment} has version {version}, the store {held.get(fragment)}, and "
                "its tensors did not come with it",
            )
        tensors = fragments[fragment]
        if (problem := tensors.problem()) is not None:
            raise _unfit(record, f"fragment {fragment}: {problem}")
        if not tensors.is_version(version):
            raise _unfit(record, f"the published copy of fragment {fragment} is not {version}")
        changed[fragment] = tensors
    return changed


def _check_same_run(record: RoundRecord, tip: RoundRecord) -> None:
    for name in ("run_id", "group", "layout_fingerprint"):
        ours = getattr(tip, name)
        theirs = getattr(record, name)
        if ours != theirs:
            raise _unfit(record, f"its {name} is {theirs!r}, the store's {ours!r}")
    if len(record.versions) != len(tip.versions):
        raise _unfit(
            record, f"it has {len(record.versions)} fragments, the store {len(tip.versions)}"
        )


def _unfit(record: RoundRecord, what: str) -> DilocoError:
    return DilocoError(
        Reason.STORE_CORRUPT,
        f"round {record.global_step} of term {record.term} does not fit this store: {what}; "
        "if this persists, start this standby with an empty store",
        term=record.term,
        global_step=record.global_step,
    )
