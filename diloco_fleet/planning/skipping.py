"""Computes undisturbed rounds in closed form, without processing their events.

A round is undisturbed if all learners stay connected, and every pulled learner either pushes in
time against the current base or has nothing to push. Learners may stall or be slow. The round's
times then follow from the reports alone, through the server's own `Pace` and `SpanPlanner`, and its
contributions follow from those times. Every assumption is checked for every round. Tests compare
the result with the exact mode.
"""

import hashlib
import itertools
import math
from array import array
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view
from numpy.typing import ArrayLike, NDArray

from decoupled_diloco.errors import Reason
from decoupled_diloco.layout.in_flight import most_retained
from decoupled_diloco.settings import RunSettings
from diloco_fleet.planning.kernel import MESSAGE, STEP, TIMER, Pipe
from diloco_fleet.planning.model import FleetModel
from diloco_fleet.planning.timeline import Floats, Integers, Timeline, on_grid, source
from synchronizer_server.core.pacing import RECENT_STEPS, Pace, sorted_fleet_step_s
from synchronizer_server.core.spans import Span, SpanPlanner
from synchronizer_server.core.weights import MAX_TOKENS

Instant = tuple[float, int]
"""Time in seconds and rank. The kernel orders events by this pair."""

Report = tuple[float, int, float]
"""A report's `Instant`, followed by its learner's new step time, or 0 if that is unchanged."""

_NEVER: Final[Instant] = (math.inf, TIMER)
_REPORTS_AT_ONCE: Final = 200_000

ROUND_COLUMNS: Final = ("published_at", "num_live", "measured_h")
"""Columns of a round. The measured H is -1 for the first merge of a fragment."""

CONTRIBUTION_COLUMNS: Final = (
    "global_step", "base", "local_step", "num_steps", "num_tokens", "staleness",
)  # fmt: skip
"""Columns of a contribution. Its weight follows from its steps and tokens."""

# Tables of the synchronizer's merge decisions, and the statistics derived from them.


@dataclass(frozen=True, slots=True, kw_only=True)
class Merging:
    """The published rounds of a simulation.

    Attributes:
        num_rounds: number of published rounds.
        num_contributions: number of merged pushes.
        num_updates: updates sent, one to every live learner in every round.
        participation: contributors divided by live learners. A stalled learner counts as live.
        measured_h: mean inner steps between two merges of a fragment. None if no fragment was
            merged twice.
        longest_gap_s: longest time without a published round, seconds.
        contributors: histogram of the number of contributors per round.
        staleness: histogram of the global steps between the newest update that a learner had
            applied and the round that merged its contribution. The minimum is 1.
        dropped: number of learners that were pulled but not merged, by reason.
        digest: SHA-256 over all columns of all rounds and contributions.
    """

    num_rounds: int
    num_contributions: int
    num_updates: int
    participation: float
    measured_h: float | None
    longest_gap_s: float
    contributors: dict[int, int]
    staleness: dict[int, int]
    dropped: dict[str, int]
    digest: str


def tally(
    rounds: Floats, contributions: Iterable[Integers], dropped: Mapping[str, int], until_s: float
) -> Merging:
    """Summarizes the tables of rounds and contributions.

    Args:
        rounds: float64 [rounds, ROUND_COLUMNS], starting at global step 1.
        contributions: one int64 [n, CONTRIBUTION_COLUMNS] table per learner.
        dropped: see `Merging`. It is read only after ``contributions`` is exhausted.
        until_s: end of the simulated time.
    """
    digest = hashlib.sha256(rounds.tobytes())
    num_contributors = np.zeros(len(rounds), dtype=np.int64)
    staleness: Counter[int] = Counter()
    for table in contributions:
        digest.update(hashlib.sha256(table.ravel().data).digest())
        num_contributors[table[:, 0] - 1] += 1
        staleness.update(_histogram(table[:, -1]))
    published_at, num_live, measured_h = rounds.T
    measured_h = measured_h[measured_h >= 0]
    return Merging(
        num_rounds=len(rounds),
        num_contributions=int(num_contributors.sum()),
        num_updates=int(num_live.sum()),
        participation=float(num_contributors.sum() / max(num_live.sum(), 1)),
        measured_h=float(measured_h.mean()) if len(measured_h) else None,
        longest_gap_s=float(np.diff(published_at, prepend=0.0, append=until_s).max()),
        contributors=_histogram(num_contributors),
        staleness=dict(sorted(staleness.items())),
        dropped={reason: count for reason, count in sorted(dropped.items()) if count},
        digest=digest.hexdigest(),
    )


def _histogram(values: Integers) -> dict[int, int]:
    return {value: count for value, count in enumerate(np.bincount(values).tolist()) if count}


class DisturbedError(Exception):
    """A round needs the exact mode. The message gives the reason."""


def _require(holds: ArrayLike, otherwise: str) -> None:
    if not np.all(holds):
        raise DisturbedError(otherwise)


def skip_rounds(
    model: FleetModel, run: RunSettings, timelines: Sequence[Timeline]
) -> tuple[Merging, float]:
    """Returns what the exact mode would decide, and when the run ends, seconds.

    Raises:
        DisturbedError: not every round is undisturbed.
    """
    _require(not model.loss, "packets are lost")
    _require(model.failover_every == math.inf, "leaders die")
    _require([x.alive == [(0.0, math.inf)] for x in timelines], "learners come and go")
    _require(2 * model.latency < run.heartbeat_timeout_s, "a first heartbeat may come too late")
    _require([len(x.ends) for x in timelines], "a learner never steps")
    rounds = _Rounds(model, run, _Reports(model, run, timelines))
    is_complete = 0 < run.total_global_steps == rounds.num_published
    until_s = float(rounds.published[-1]) if is_complete else model.duration
    merging = tally(
        rounds.table(timelines), rounds.contributions(timelines), rounds.dropped, until_s
    )
    return merging, until_s


class _Reports:
    """The reports of all learners in order of arrival.

    Attributes:
        pace: the pacing state after all reports consumed so far.
        planned: by rank, a learner's `Span.planned` after each number of its reports.
        spanned: by rank, the global steps of the rounds that pulled a learner without a new step.
    """

    def __init__(self, model: FleetModel, run: RunSettings, timelines: Sequence[Timeline]) -> None:
        ranks = range(STEP, STEP + len(timelines))
        self.pace = Pace(run, run.num_fragments)
        self.planned = {rank: array("H", [1]) for rank in ranks}
        self.spanned = {rank: array("q") for rank in ranks}
        self._planner = SpanPlanner(self.pace)
        self._spans = {rank: Span() for rank in ranks}
        self._is_needed = run.quorum >= len(timelines)
        self._fresh: set[int] = set()
        self._ready: set[int] = set()
        self._stream = itertools.chain.from_iterable(_batches(model, timelines))
        self._next = next(self._stream)
        self._own_s: dict[int, float] = {}
        self._paces_s: dict[int, float] = {}
        self._reported_at: dict[int, float] = {}
        self._median_s: float | None = None

    def take(self, now: Instant, until: Instant, enough: float | None = math.inf) -> Instant:
        """Consumes reports until ``enough`` learners can serve a round, or until ``until``.

        None stands for all learners that have stepped. One of them must be fresh. Returns the time.
        """
        fresh = self._fresh
        ready = self._ready
        at, rank = now
        while not fresh or len(ready) < (len(self._reported_at) if enough is None else enough):
            if self._next > until:
                return max(now, until)
            at, rank, own_s = self._next
            self._next = next(self._stream)
            fresh.add(rank)
            ready.add(rank)
            if own_s:
                self._own_s[rank] = own_s
            self._plan(at, rank)
        return at, rank

    def _plan(self, at: float, rank: int) -> None:
        """Updates the pace and a learner's span with its report, as the roster and the core do."""
        span = self._spans[rank]
        own_s = self._own_s.get(rank)
        if own_s is not None and (pace_s := span.stalls.pace_s(own_s)) != self._paces_s.get(rank):
            self._paces_s[rank] = pace_s
            self._median_s = sorted_fleet_step_s(sorted(self._paces_s.values()))
        if self._median_s != self.pace.step_s and self._median_s is not None:
            self.pace.observe_step(self._median_s)
        last_s = at - self._reported_at.get(rank, at)
        self._reported_at[rank] = at
        self._planner.on_reported(span, own_s, last_s, is_needed=self._is_needed)
        self.planned[rank].append(span.planned)

    def pull(self, global_step: int) -> None:
        """Pulls the learners that can serve a round, and keeps those that can serve the next."""
        self._planner.on_round_pulled()
        for rank in self._ready - self._fresh:
            self.spanned[rank].append(global_step)
        spans = self._spans
        slower = [x for x in self._ready if spans[x].copied > 1 or spans[x].remaining]
        for rank in slower:
            spans[rank].on_pulled(global_step, is_new_step=rank in self._fresh)
        self._ready = {rank for rank in slower if spans[rank].remaining}
        self._fresh.clear()


def _batches(model: FleetModel, timelines: Sequence[Timeline]) -> Iterator[Iterator[Report]]:
    width_s = model.step * _REPORTS_AT_ONCE / len(timelines)
    for number in range(int(model.duration // width_s) + 1):
        parts = []
        for index, timeline in enumerate(timelines):
            low, high = np.searchsorted(timeline.ends, [number * width_s, (number + 1) * width_s])
            ends = timeline.ends[low:high]
            changes = _step_changes(timeline.ends[:high], low)
            parts.append((ends + on_grid(model.latency), np.full(len(ends), STEP + index), changes))
        columns = [np.concatenate(column) for column in zip(*parts, strict=True)]
        order = np.argsort(columns[0], kind="stable")
        yield zip(*(column[order].tolist() for column in columns), strict=True)
    yield iter([(math.inf, STEP, 0.0)])


def _step_changes(ends: Floats, low: int) -> Floats:
    """Returns a learner's step time at each report from ``low`` on, or 0 where it is unchanged."""
    first = max(low - RECENT_STEPS, 0)
    intervals = np.diff(ends[first:])
    own = np.zeros(len(ends) - first)
    for count in range(1, min(RECENT_STEPS, len(own))):
        own[count] = np.median(intervals[:count])
    if len(intervals) >= RECENT_STEPS:
        own[RECENT_STEPS:] = np.median(sliding_window_view(intervals, RECENT_STEPS), axis=1)
    own = own[low - first :]
    return np.where(np.diff(own, prepend=0.0) != 0.0, own, 0.0)


def _instants(model: FleetModel, run: RunSettings, reports: _Reports) -> Floats:
    """Returns [6, rounds]: opened, pulled, the pull's rank, staged, published, delivered."""
    pace = reports.pace
    rows = array("d")
    up, down = (Pipe(model, source(model, "loss")) for _ in range(2))
    up_s, down_s = model.fragment_s(run)
    alone_s = up_s + 2 * up.latency_s
    in_flight: deque[tuple[Instant, float]] = deque()
    now = (0.0, MESSAGE)
    opens_at = 0.0
    for global_step in itertools.islice(itertools.count(1), run.total_global_steps or None):
        has_room = in_flight[-run.overlap][0] if len(in_flight) >= run.overlap else now
        opened = reports.take(now, max((opens_at, TIMER), has_room))
        opens_at = pace.next_opening(opens_at, opened[0])
        now = reports.take(opened, _NEVER, run.quorum)
        if now[0] > model.duration:
            break
        while in_flight and in_flight[0][0] <= now:
            pace.observe_sync(in_flight.popleft()[1])
        if is_startup := global_step == 1 or pace.step_s is None:
            grace_s = pace.startup_grace_s(global_step - 1 - len(in_flight))
        else:
            pace.observe_quorum(now[0] - opened[0])
            grace_s = pace.grace_s()
        now = reports.take(now, (now[0] + grace_s, TIMER), run.num_learners if is_startup else None)
        if now[0] > model.duration:
            break
        reports.pull(global_step)
        staged = up.send(now[0] + up.latency_s, up_s)
        if staged >= now[0] + pace.push_limit_s(None):
            raise DisturbedError("pushes may come too late")
        if run.quorum < run.num_learners and staged > now[0] + pace.on_time_s(alone_s):
            raise DisturbedError("a link may count as slow")
        published = staged + model.commit
        in_flight.append(((published, MESSAGE), published - now[0]))
        rows.extend((opened[0], *now, staged, published, down.send(published, down_s)))
    return np.frombuffer(rows).reshape(-1, 6).T.copy()


class _Rounds:
    """Derives each learner's contributions from the times of all rounds."""

    def __init__(self, model: FleetModel, run: RunSettings, reports: _Reports) -> None:
        instants = _instants(model, run, reports)
        self._model = model
        self._run = run
        self._reports = reports
        self._latency_s = on_grid(model.latency)
        self._opened, self._asked, self._rank, self._staged = instants[:4]
        self.published, self._delivered = instants[4:]
        self.num_published = int(np.searchsorted(self.published, model.duration, side="right"))
        self.dropped: Counter[str] = Counter()

    def table(self, timelines: Sequence[Timeline]) -> Floats:
        """The published rounds, for `tally`."""
        count = self.num_published
        period = self._run.num_fragments
        steps = np.full((count, len(timelines)), -1, dtype=np.int32)
        for index, timeline in enumerate(timelines):
            reported = self._reported(index, timeline)[:count]
            steps[period:, index] = reported[period:] - reported[:-period]
        steps.sort(axis=1)
        live = np.full(count, len(timelines))
        return np.stack([self.published[:count], live, steps[:, len(timelines) // 2]], axis=1)

    def contributions(self, timelines: Sequence[Timeline]) -> Iterator[Integers]:
        """Yields each learner's table for `tally`, then checks the assumptions of `_instants`."""
        up_s, _ = self._model.fragment_s(self._run)
        num_pushes, last_in = np.zeros((2, len(self._asked)))
        for index, timeline in enumerate(timelines):
            table = self._pushes(index, timeline)
            rounds = table[:, 0] - 1
            num_pushes[rounds] += 1
            before_s = np.arange(len(rounds)) * up_s  # a push waits for those before it
            sent = np.maximum.accumulate(self._asked[rounds] - before_s) + before_s + up_s
            last_in[rounds] = np.maximum(last_in[rounds], sent + 2 * self._latency_s)
            yield table[: np.searchsorted(rounds, self.num_published)]
        _require(num_pushes >= self._run.quorum, "a round has to ask a second time")
        _require(abs(last_in - self._staged) < 1e-7, "pushes overtake those of an earlier round")

    def _reported(self, index: int, timeline: Timeline) -> Integers:
        """Returns the learner's last reported local step at each round's pull."""
        arrivals = np.append(timeline.ends + self._latency_s, math.inf)
        earlier = np.searchsorted(arrivals, self._asked)
        just_in = (arrivals[earlier] == self._asked) & (STEP + index <= self._rank)
        return np.asarray(earlier + just_in)

    def _has_copy(
        self, index: int, timeline: Timeline, global_steps: Integers, copied_at: Floats
    ) -> tuple[NDArray[np.bool_], Integers]:
        """Whether the schedule that a learner knew at each of these times included that round.

        It also returns the least span that the schedule had.
        """
        sent_by = copied_at - self._latency_s
        num_opened = np.searchsorted(self._opened, sent_by, side="right").clip(min=1)
        schedules = np.sort(np.concatenate([[-math.inf], self._opened, self.published]))
        sent_at = schedules[np.searchsorted(schedules, sent_by, side="right") - 1]
        arrivals = timeline.ends + self._latency_s
        planned = np.asarray(self._reports.planned[STEP + index])
        # A report in the same instant may come before the schedule or after it.
        before = planned.take(np.searchsorted(arrivals, sent_at), mode="clip")
        after = planned.take(np.searchsorted(arrivals, sent_at, side="right"), mode="clip")
        ahead = global_steps - num_opened
        has_copy = ahead < self._run.overlap + np.minimum(before, after)
        may_have_copy = ahead < self._run.overlap + np.maximum(before, after)
        may_have_copy |= ahead >= self._run.num_fragments
        _require(has_copy == may_have_copy, "a pull may find no copy")
        return np.asarray(has_copy), np.minimum(before, after).astype(np.int64)

    def _previous_pushes(self, rounds: Integers, copied_at: Integers) -> Integers:
        """Returns the local step of the fragment's newest push before each pulled round, or 0."""
        period = self._run.num_fragments
        steps = np.zeros((len(self._asked) // period + 2) * period, dtype=np.int64)
        steps[rounds + period] = copied_at
        return np.asarray(np.maximum.accumulate(steps.reshape(-1, period)).ravel()[rounds])

    def _check_retention(
        self, ends: Floats, rounds: Integers, local_step: Integers, spans: Integers
    ) -> None:
        """Requires that a learner has room to retain each of these pushes until its update."""
        run = self._run
        applied_at = np.searchsorted(ends, self._delivered[rounds]) + 1
        num_retained = np.arange(len(rounds)) - np.searchsorted(applied_at, local_step, "right")
        # A schedule without a collecting round shows a learner one round less.
        further = (np.minimum(spans - 1, run.num_fragments - run.overlap) - 1).clip(min=0)
        _require(num_retained < most_retained(run.overlap) + further, "steps may be overwritten")

    def _pushes(self, index: int, timeline: Timeline) -> Integers:
        model = self._model
        run = self._run
        ends = timeline.ends
        reported = self._reported(index, timeline)
        is_pulled = np.diff(reported, prepend=0) > 0
        is_pulled[np.asarray(self._reports.spanned[STEP + index]) - 1] = True
        rounds = np.flatnonzero(is_pulled)
        local_step = np.searchsorted(ends, self._asked[rounds] + self._latency_s)
        copied_at = ends[local_step - 1]
        base = (rounds + 1 - run.num_fragments).clip(min=0)
        applied_at = np.where(base > 0, np.searchsorted(ends, self._delivered[base - 1]) + 1, 0)
        _require(applied_at <= local_step, "a learner stands on an older base")
        _require(local_step - reported[rounds] <= 2, "pushes are far ahead of reports")
        _require(2 * timeline.samples[0] >= model.batch_size, "counters may be cut")
        tokens = np.append(0, np.cumsum(timeline.samples, dtype=np.int64)) * model.sequence_length
        known = np.searchsorted(self._delivered, copied_at, side="right")
        has_copy, spans = self._has_copy(index, timeline, rounds + 1, copied_at)
        origin = applied_at
        if run.keeps_delayed_steps:
            origin = self._previous_pushes(rounds, local_step * has_copy)
        is_ready = has_copy & (local_step > origin)
        if run.keeps_delayed_steps:
            self._check_retention(ends, rounds[is_ready], local_step[is_ready], spans[is_ready])
        self.dropped[Reason.NOT_READY.value] += int(np.sum(rounds[~is_ready] < self.num_published))
        counters = (local_step - origin, tokens[local_step] - tokens[origin])
        _require(counters[1] <= MAX_TOKENS, "a push claims too many tokens")
        columns = (rounds + 1, base, local_step, *counters, rounds + 1 - known)
        return np.stack([column[is_ready] for column in columns], axis=1)
