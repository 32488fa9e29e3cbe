"""Compiles a tape into a script: the actions of a replay, in dependency order.

This needs no tensors, so a tape that cannot be replayed is refused before any training. A process
advances only when a round or another process needs its state. Steps that never reached a merge are
not trained.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import NamedTuple

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.v1 import types_pb2
from decoupled_diloco.v1.tape_pb2 import TapeContribution, TapeRecord, TapeRound, TapeTerm
from decoupled_diloco.v1.trace_pb2 import Begin, TraceEntry
from diloco_fleet.replay.traces import Known, ProcessId, put_together, saved_trace


class Name(NamedTuple):
    """A version of a fragment, without its digest."""

    fragment: int
    term: int
    global_step: int


def name_of(fragment: int, term: int, global_step: int) -> Name:
    """Names a version. The seed has the same name in every term."""
    return Name(fragment, term if global_step else 0, global_step)


class Kind(StrEnum):
    """The kind of a copy: an outer gradient, the inner state, or the whole state."""

    PUSH = "push"
    INNER = "inner"
    WHOLE = "whole"


class Copy(NamedTuple):
    """Copy state from a process, and keep it until it is needed.

    Attributes:
        number: for a push, its fragment; for a whole state, the number of earlier trace entries.
        after: for a push that follows an update at its own step, the trace entries up to that one.
    """

    process_id: ProcessId
    kind: Kind
    local_step: int
    number: int = 0
    after: int = 0


class Train(NamedTuple):
    """Train ``num_steps`` inner steps; ``global_step`` is that of the newest update."""

    process_id: ProcessId
    num_steps: int
    global_step: int


class Follow(NamedTuple):
    """Apply a trace entry, with the version or state that it needs."""

    process_id: ProcessId
    entry: TraceEntry
    brings: Name | Copy | None


class Merge(NamedTuple):
    """Merge a round.

    Attributes:
        before: the version that it builds on or rolls back to.
        pushes: each contribution's outer gradient, and its base if it is rebased.
    """

    term: TapeTerm
    round: TapeRound
    before: Name
    pushes: list[tuple[Copy, Name | None]]


Action = Copy | Train | Follow | Merge


def needs_of(action: Action) -> list[Name | Copy | ProcessId]:
    """The versions, copies and processes that an action uses."""
    if isinstance(action, Merge):
        return [action.before, *(x for push in action.pushes for x in push if x is not None)]
    if isinstance(action, Follow) and action.brings is not None:
        return [action.brings, action.process_id]
    return [action.process_id]


@dataclass(slots=True)
class Script:
    """The actions of a replay.

    Attributes:
        synthetic: True for a synthetic tape, whose digests are placeholders.
        actions: in order.
        digests: the recorded digest of every version.
        final: version of every fragment at the end.
        is_closed: whether the last term on the tape records a completion or a stop.
    """

    synthetic: bool
    actions: list[Action] = field(default_factory=list)
    digests: dict[Name, bytes] = field(default_factory=dict)
    final: list[Name] = field(default_factory=list)
    is_closed: bool = False

    @property
    def num_steps(self) -> int:
        """Inner steps of all learners."""
        return sum(x.num_steps for x in self.actions if isinstance(x, Train))

    @property
    def global_step(self) -> int:
        """Global step at the end."""
        return max((x.global_step for x in self.final), default=0)


@dataclass(slots=True)
class _Cursor:
    """The progress of one process through its trace.

    Attributes:
        due: copies still to make, in reverse order.
        held: version applied of each fragment.
        pushed: by fragment, the local steps of the pushes that were copied since its last update.
        newest: highest (term, global step) applied: the clock of its learning rate.
    """

    local_step: int
    due: list[Copy]
    held: list[Name]
    newest: tuple[int, int]
    num_entries: int = 1
    pushed: dict[int, set[int]] = field(default_factory=dict)


def script_of(tape: Iterable[TapeRecord], until: int | None = None) -> Script:
    """The script of a tape, or of its beginning up to the first round of global step ``until``.

    Raises:
        DilocoError: NOT_REPLAYABLE, naming the missing data and the last replayable step; any error
            from reading the tape.
    """
    records = []
    stretches = []
    is_over = False
    is_closed = False
    for record in tape:
        kind = record.WhichOneof("kind")
        is_closed = (is_closed and kind != "term") or record.note.kind in {"complete", "stop"}
        if kind == "trace":
            stretches.append((record.trace.learner_id, record.trace.trace))
        elif kind in {"term", "seed", "round"} and not is_over:
            records.append(record)
            is_over = kind == "round" and record.round.global_step == until
    return replace(_Writer(records, put_together(stretches)).write(), is_closed=is_closed)


def _keeping_updates(traces: dict[ProcessId, Known]) -> dict[tuple[ProcessId, int, Name], int]:
    """Returns the entries up to each update that kept steps, by process, local step and version."""
    return {
        (process_id, x.local_step, Name(x.apply.fragment, x.apply.term, x.apply.global_step)): count
        for process_id, known in traces.items()
        for count, x in enumerate(known.entries, start=1)
        if x.apply.pushed_step or x.apply.keeps_all
    }


def _subtracted_copies(process_id: ProcessId, known: Known) -> Iterator[Copy]:
    """Yields the pushes on which a process's updates build. Some are in no round."""
    last_updates: dict[int, tuple[int, int]] = {}
    for count, entry in enumerate(known.entries, start=1):
        if entry.HasField("apply"):
            fragment = entry.apply.fragment
            updated_at, after = last_updates.get(fragment, (0, 0))
            if step := entry.apply.pushed_step:
                yield Copy(process_id, Kind.PUSH, step, fragment, after * (updated_at == step))
            last_updates[fragment] = entry.local_step, count


def _origin_of(process_id: ProcessId, begin: Begin) -> Copy | None:
    if begin.HasField("saved"):
        saved = saved_trace(begin.saved)
        saver = ProcessId(process_id.learner_id, saved.process)
        return Copy(saver, Kind.WHOLE, saved.local_step, saved.first + len(saved.entries))
    if begin.donor_id:
        return Copy(ProcessId(begin.donor_id, begin.donor_process), Kind.INNER, begin.donor_step)
    return None


def _moment(copy: Copy) -> tuple[int, int]:
    """Sort key of a copy. Other entries at the same step do not affect a push or inner state."""
    return copy.local_step, copy.number if copy.kind is Kind.WHOLE else copy.after


class _Writer:
    def __init__(self, records: list[TapeRecord], traces: dict[ProcessId, Known]) -> None:
        self._records = records
        self._traces = traces
        self._script = Script(synthetic=records[0].term.synthetic)
        self._cursors: dict[ProcessId, _Cursor] = {}
        self._held_at: dict[Copy, list[Name]] = {}
        self._origins: dict[ProcessId, Copy] = {}
        self._wanted: defaultdict[ProcessId, set[Copy]] = defaultdict(set)
        self._keeping = _keeping_updates(traces)
        copies = [self._push_of(x.round, item) for x in records for item in x.round.contributions]
        while copies:
            copy = copies.pop()
            process_id = copy.process_id
            known = traces.get(process_id, Known())
            if process_id not in self._wanted and known.entries:
                if origin := _origin_of(process_id, known.entries[0].begin):
                    self._origins[process_id] = origin
                    copies.append(origin)
                self._wanted[process_id].update(_subtracted_copies(process_id, known))
            self._wanted[process_id].add(copy)

    def write(self) -> Script:
        term = self._records[0].term
        for record in self._records:
            if record.HasField("term"):
                term = record.term
                self._adopt_versions(term, term.versions)
            elif record.HasField("seed"):
                self._adopt_versions(term, record.seed.versions)
            else:
                self._round(term, record.round)
        if not self._script.final:
            raise self._refusal("the run has no parameters yet")
        return self._script

    def _push_of(self, round_: TapeRound, item: TapeContribution) -> Copy:
        process_id = ProcessId(item.learner_id, item.process)
        base = name_of(round_.fragment, item.base_term, item.base_step)
        after = self._keeping.get((process_id, item.local_step, base), 0)
        return Copy(process_id, Kind.PUSH, item.local_step, round_.fragment, after)

    def _refusal(self, why: str) -> DilocoError:
        step = self._script.global_step
        advice = "give the tapes of all synchronizers of the run"
        if self._script.synthetic:
            advice = "simulate it again"
        return DilocoError(
            Reason.NOT_REPLAYABLE,
            f"the tape cannot be replayed beyond global step {step}: {why}; {advice}"
            + (f", or replay with --until {step}" if step else ""),
            global_step=step,
        )

    def _made(self, name: Name, by: str) -> Name:
        if name not in self._script.digests:
            of = f"round {name.global_step} in term {name.term}" if name.global_step else "the seed"
            raise self._refusal(
                f"{by} needs fragment {name.fragment} of {of}, which is not on the tape"
            )
        return name

    def _adopt_versions(self, term: TapeTerm, versions: Sequence[types_pb2.Version]) -> None:
        script = self._script
        if not versions:
            return
        if script.final and len(versions) != len(script.final):
            raise self._refusal(f"term {term.term} has another number of fragments")
        names = [name_of(p, x.term, x.global_step) for p, x in enumerate(versions)]
        if not any(name.global_step for name in names):
            script.digests.update(zip(names, (x.digest for x in versions), strict=True))
        script.final = [self._made(name, f"term {term.term}") for name in names]

    def _round(self, term: TapeTerm, round_: TapeRound) -> None:
        script = self._script
        fragment = round_.fragment
        by = f"round {round_.global_step}"
        if round_.global_step != script.global_step + 1 or fragment >= len(script.final):
            raise self._refusal(f"the rounds before {by} in term {term.term} are not on the tape")
        before = script.final[fragment]
        pushes = []
        if round_.HasField("rolled_back_to"):
            target = round_.rolled_back_to
            before = self._made(name_of(fragment, target.term, target.global_step), by)
        elif not round_.contributions:
            raise self._refusal(f"{by} has no contribution")
        for item in round_.contributions:
            copy = self._push_of(round_, item)
            base = name_of(fragment, item.base_term, item.base_step)
            self._provide(copy)
            if self._held_at[copy] != [base] or not 0 <= item.weight < float("inf"):
                raise self._refusal(f"the push of {copy.process_id} in {by} contradicts its trace")
            pushes.append((copy, base if item.rebased else None))
        script.actions.append(Merge(term, round_, before, pushes))
        script.final[fragment] = name_of(fragment, term.term, round_.global_step)
        script.digests[script.final[fragment]] = round_.digest

    def _provide(self, wanted: Copy) -> None:
        """Schedules a copy, after the copies from which its process was recovered."""
        chain = [wanted]
        while (
            process_id := chain[-1].process_id
        ) not in self._cursors and process_id in self._origins:
            if self._origins[process_id] in chain:
                raise self._refusal(f"{process_id} claims to have recovered from itself")
            chain.append(self._origins[process_id])
        for copy in reversed(chain):
            cursor = self._cursors.get(copy.process_id) or self._begin(copy.process_id)
            while copy not in self._held_at:
                self._reach(cursor, cursor.due.pop())

    def _begin(self, process_id: ProcessId) -> _Cursor:
        if not process_id.process:
            raise self._refusal(f"{process_id.learner_id} ran an older version that sent no trace")
        entries = self._traces.get(process_id, Known()).entries
        if not entries or not entries[0].HasField("begin"):
            raise self._refusal(f"how {process_id} began is not on the tape")
        origin = self._origins.get(process_id)
        held = [Name(p, 0, 0) for p in range(len(self._script.final))]
        if origin is not None and origin.kind is Kind.WHOLE:
            held = list(self._held_at[origin])
        due = sorted(self._wanted[process_id], key=lambda x: (_moment(x), x), reverse=True)
        newest = max((x.term, x.global_step) for x in held)
        self._cursors[process_id] = _Cursor(entries[0].local_step, due, held, newest)
        self._script.actions.append(Follow(process_id, entries[0], origin))
        return self._cursors[process_id]

    def _reach(self, cursor: _Cursor, copy: Copy) -> None:
        process_id = copy.process_id
        known = self._traces[copy.process_id]
        if copy.local_step > known.local_step and not self._script.synthetic:
            raise self._refusal(
                f"the trace of {process_id} ends at local step {known.local_step}, and "
                f"{copy.local_step} is needed"
            )
        while cursor.num_entries < len(known.entries):
            entry = known.entries[cursor.num_entries]
            if (entry.local_step, cursor.num_entries) >= _moment(copy):
                break
            self._train(process_id, cursor, entry.local_step)
            self._follow(process_id, cursor, entry)
        self._train(process_id, cursor, copy.local_step)
        self._script.actions.append(copy)
        if copy.kind is Kind.PUSH:
            cursor.pushed.setdefault(copy.number, set()).add(copy.local_step)
            self._held_at[copy] = cursor.held[copy.number : copy.number + 1]
        else:
            self._held_at[copy] = cursor.held[:]

    def _train(self, process_id: ProcessId, cursor: _Cursor, local_step: int) -> None:
        if local_step < cursor.local_step:
            raise self._refusal(f"{process_id} goes back to local step {local_step}")
        if num_steps := local_step - cursor.local_step:
            self._script.actions.append(Train(process_id, num_steps, cursor.newest[1]))
            cursor.local_step = local_step

    def _follow(self, process_id: ProcessId, cursor: _Cursor, entry: TraceEntry) -> None:
        cursor.num_entries += 1
        kind = entry.WhichOneof("kind")
        name = None
        if kind == "apply":
            applied = entry.apply
            name = name_of(applied.fragment, applied.term, applied.global_step)
            self._made(name, str(process_id))
            if applied.pushed_step not in {0, *cursor.pushed.pop(name.fragment, ())}:
                raise self._refusal(
                    f"{process_id} builds on its push of local step {applied.pushed_step}, which "
                    "it has not made"
                )
            cursor.held[name.fragment] = name
            cursor.newest = max(cursor.newest, (name.term, name.global_step))
        elif kind == "renumber":
            cursor.local_step = entry.renumber
            return
        elif kind in {None, "begin"} or (kind == "batch_share" and not 0 < entry.batch_share <= 1):
            raise self._refusal(
                f"what {process_id} did at local step {entry.local_step} is unknown here"
            )
        self._script.actions.append(Follow(process_id, entry, name))
