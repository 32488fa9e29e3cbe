"""The roster: which learners exist, which are live, and which are fresh.

Each join grants a new incarnation, with a new `Learner` that replaces the id's previous one. The
roster never forgets an id. An incarnation moves through these states:

- JOINED until it opens its report stream, and LIVE from then on. Rounds count only live learners.
- DISCONNECTED when the stream breaks, or GONE after a heartbeat timeout of silence. A new stream
  makes it live again, unless it has lost its data leases meanwhile.
- LEFT when it says goodbye, or DRAINED if an operator had asked it to. Only a join follows these.

A new leader restores the learners from the last record. Those that were alive until the failover
are EXPECTED, and its first round waits for them. Each must join again, because an incarnation
belongs to one term.

Heartbeats keep a learner live, but only step reports make it *fresh*, which means that it has
stepped since its last pull. A learner that has nothing left to train *rests*. Rounds then pull it
without a new step until its work is in every fragment, which is its *last sync*.

All times come from the synchronizer's monotonic clock.
"""

import bisect
import dataclasses
from collections import deque
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

from decoupled_diloco.errors import Reason
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core.events import LearnerJoined, StepReported
from synchronizer_server.core.pacing import RECENT_STEPS, sorted_fleet_step_s
from synchronizer_server.core.spans import Span

_RATE_SMOOTHING: Final = 0.2
_RECENT_LOSSES: Final = 15

_THROUGHPUT_DECAY: Final = 1.0 - 1.0 / 50
"""The throughput covers about 50 reports, so that it includes several pauses of a data loader."""

_BACKLOG_SHARE: Final = 0.25
"""A report is part of a backlog if the time since the previous report is less than this share of
the time that its steps took."""

MOST_STEPS_AHEAD: Final = 2**24
"""How far a reported local step may jump ahead and still be trusted.

Reports are lost when a stream breaks, and a process may have trained alone for days.
"""


class LearnerState(StrEnum):
    """The membership state of a learner."""

    EXPECTED = "expected"
    JOINED = "joined"
    LIVE = "live"
    DISCONNECTED = "disconnected"
    GONE = "gone"
    LEFT = "left"
    DRAINED = "drained"

    @property
    def is_present(self) -> bool:
        """True if it trains, or is about to."""
        return self in {LearnerState.EXPECTED, LearnerState.JOINED, LearnerState.LIVE}

    @property
    def has_left(self) -> bool:
        """True if it left cleanly. This incarnation sends nothing more and is not awaited."""
        return self in {LearnerState.LEFT, LearnerState.DRAINED}


@dataclass(slots=True)
class Rest:
    """A learner's pause after ``local_step``, with the fragments that it has yet to push."""

    local_step: int
    owed: set[int]
    num_fragments: int


@dataclass(slots=True, kw_only=True)
class Learner:
    """The synchronizer's view of one learner.

    Attributes:
        incarnation: its newest incarnation.
        shard: its data shard.
        state: its membership state.
        last_seen_at: time of its last message, seconds.
        local_step: last reported local step.
        asked_step: local step at its last pull; it is fresh above that step.
        span: the rounds that one of its steps serves.
        rest: None unless it rests.
        rested_step: its local step at its last rest; -1 before the first.
        reported_at: when the last report of this stream came, seconds.
        intervals: durations of its last inner steps as seen here, seconds.
        step_s: their median; None before the first.
        pace_s: the step time that it contributes to the fleet's pace; see `Stalls.pace_s`.
        last_step_s: the newest interval; 0 after the first report of a stream.
        stepped: True once it has reported a step in this incarnation.
        is_new_process: False if its process had trained before this incarnation.
        is_late: True if its process first joined after the run was complete.
        known_global_steps: global step of the version it has applied, by fragment.
        loss: last reported training loss, nats per token.
        recent_losses: the last few of them.
        recent_tokens: the tokens of its recent reports, of which older ones count less.
        recent_s: the time that those tokens took, seconds.
        transfer_s: usual time from a pull to the staged push, seconds; None before the first.
        last_reason: reason code of its last push that was not accepted.
        lease_lost: True once its data was reclaimed; this incarnation can no longer contribute.
        most_tokens_per_step: the highest value that it ever reported.
        merged_steps: by fragment, its local step at its last contribution.
        counters_cut: True while its pushes claim implausible counters.
        quarantine: why it is quarantined; empty if it is not.
        drain: the operator's reason for draining it; empty if there is none. It persists until the
            learner has left, so a process that crashes and restarts is asked again.
        records_parts: True if it writes a checkpoint for each snapshot.
        rests_at_budget: True if it can hold a last sync once the run's budget is spent.
        protocol: negotiated protocol version; 0 until it has joined this leader.
        site: the datacenter that it states to be in; empty if it states none.
    """

    learner_id: str
    incarnation: Incarnation
    shard: int
    last_seen_at: float
    state: LearnerState = LearnerState.JOINED
    local_step: int = 0
    asked_step: int = 0
    span: Span = field(default_factory=Span)
    rest: Rest | None = None
    rested_step: int = -1
    reported_at: float | None = None
    intervals: deque[float] = field(default_factory=lambda: deque(maxlen=RECENT_STEPS))
    step_s: float | None = None
    pace_s: float | None = None
    last_step_s: float = 0.0
    stepped: bool = False
    is_new_process: bool = False
    is_late: bool = False
    known_global_steps: tuple[int, ...] = ()
    loss: float | None = None
    recent_losses: deque[float] = field(default_factory=lambda: deque(maxlen=_RECENT_LOSSES))
    recent_tokens: float = 0.0
    recent_s: float = 0.0
    transfer_s: float | None = None
    num_accepted: int = 0
    num_dropped: int = 0
    num_refused: int = 0
    last_reason: str = ""
    lease_lost: bool = False
    most_tokens_per_step: float = 0.0
    merged_steps: dict[int, int] = field(default_factory=dict)
    counters_cut: bool = False
    quarantine: str = ""
    drain: str = ""
    records_parts: bool = True
    rests_at_budget: bool = False
    protocol: int = 0
    site: str = ""

    @property
    def identity(self) -> tuple[str, Incarnation]:
        """Its id and incarnation, with which events and effects begin."""
        return self.learner_id, self.incarnation

    @property
    def live(self) -> bool:
        """True while its report stream is open and its heartbeats arrive in time."""
        return self.state is LearnerState.LIVE

    @property
    def has_never_stepped(self) -> bool:
        """True until its process has reported a first step, to this leader or an earlier one."""
        return self.is_new_process and not self.stepped

    @property
    def takes_part(self) -> bool:
        """True while it is live and not quarantined."""
        return self.live and not self.quarantine

    @property
    def fresh(self) -> bool:
        """True if it has stepped since its last pull."""
        return self.local_step > self.asked_step and self.takes_part

    @property
    def tokens_per_second(self) -> float:
        """Its recent throughput, including pauses and any pause that is still going on."""
        if self.step_s is None:
            return 0.0
        silent_s = 0.0 if self.reported_at is None else self.last_seen_at - self.reported_at
        return self.recent_tokens / (self.recent_s + max(silent_s - self.step_s, 0.0))

    def can_serve(self, global_step: int) -> bool:
        """Whether a new step, its last step's span or its last sync covers this round."""
        if self.rest is not None:
            return global_step % self.rest.num_fragments in self.rest.owed
        return self.local_step > self.asked_step or global_step in self.span.remaining

    def owes(self, fragment: int) -> bool:
        """Whether it rests with steps that no accepted push of a fragment has."""
        if self.rest is None or fragment not in self.rest.owed:
            return False
        # It lists a fragment until the answer to its push arrives.
        return self.merged_steps.get(fragment, 0) < self.rest.local_step

    @property
    def has_paused(self) -> bool:
        """Whether it has delivered its last sync, and taken no step since."""
        owed = () if self.rest is None else self.rest.owed
        return self.live and self.local_step <= self.rested_step and not any(map(self.owes, owed))

    def observe_transfer(self, seconds: float) -> None:
        """Updates the usual transfer time with one push."""
        usual_s = seconds if self.transfer_s is None else self.transfer_s
        self.transfer_s = usual_s + _RATE_SMOOTHING * (seconds - usual_s)


class Roster:
    """All learners that were ever granted an incarnation, by id.

    Attributes:
        departed: those that rounds do not visit; see `departures`. Each change makes a new tuple.
    """

    def __init__(self) -> None:
        self.departed: tuple[Learner, ...] = ()
        self._learners: dict[str, Learner] = {}
        self._recent: dict[str, Learner] = {}
        self._live: list[Learner] | None = None
        self._has_expected = False
        self._taking_part: list[Learner] | None = None
        self._steps_s: list[float] | None = None
        self._num_around: int | None = None
        self._least_rate: float | None = None

    def __iter__(self) -> Iterator[Learner]:
        return iter(self._learners.values())

    def __getitem__(self, learner_id: str) -> Learner:
        """Returns a learner that has joined at some time. The roster forgets none."""
        return self._learners[learner_id]

    def __len__(self) -> int:
        return len(self._learners)

    def recent(self) -> Collection[Learner]:
        """All learners but the departed."""
        return self._recent.values()

    def depart(self, learners: Sequence[Learner]) -> None:
        """Counts some recent learners as departed."""
        self.departed += tuple(self._recent.pop(x.learner_id) for x in learners)

    def recall(self, learner_id: str) -> None:
        """Counts a known learner as recent. Call it with any change to what a record says of it."""
        if learner_id not in self._recent:
            self.departed = tuple(x for x in self.departed if x.learner_id != learner_id)
            self._recent[learner_id] = self._learners[learner_id]

    def find(self, learner_id: str) -> Learner | None:
        """Returns the learner, whatever its incarnation."""
        return self._learners.get(learner_id)

    def current(self, learner_id: str, incarnation: Incarnation) -> Learner | None:
        """Returns the learner if that is its newest incarnation; None when unknown or fenced."""
        learner = self._learners.get(learner_id)
        return learner if learner is not None and learner.incarnation == incarnation else None

    def why_not_current(
        self, learner_id: str, incarnation: Incarnation, term: int
    ) -> tuple[Reason, str] | None:
        """Returns why this incarnation may not act now, or None if it may.

        FENCED means that a later incarnation has joined and the process must stop. STALE_TERM and
        UNKNOWN_LEARNER mean that it should rejoin. LEASE_LOST means that it should discard its
        unmerged work and rejoin.
        """
        known = self._learners.get(learner_id)
        # A later incarnation than ours was granted by a leader that died before recording it.
        if known is None or known.incarnation < incarnation:
            return Reason.UNKNOWN_LEARNER, f"{learner_id[:40]} has not joined; join again"
        if known.incarnation > incarnation:
            return Reason.FENCED, (
                f"{learner_id} has rejoined as incarnation {known.incarnation}; this one "
                f"({incarnation}) is fenced and must stop"
            )
        if incarnation.term != term:
            return Reason.STALE_TERM, (
                f"incarnation {incarnation} predates the current term {term}; join again"
            )
        if known.lease_lost:
            return Reason.LEASE_LOST, (
                f"{learner_id} was silent for too long or held too much unmerged data, so its "
                "data was reassigned; discard unmerged work and join again"
            )
        return None

    def next_incarnation(self, learner_id: str, term: int, taken: int = 0) -> Incarnation:
        """Returns the incarnation to grant to this learner next, with a number above ``taken``.

        The result does not change until the learner joins. A late or repeated write to the
        membership store therefore always names the incarnation that this leader grants.
        """
        learner = self._learners.get(learner_id)
        number = learner.incarnation.number if learner is not None else 0
        return Incarnation(term, 1 + max(number, taken))

    def num_around(self) -> int:
        """The number of learners that have neither left nor timed out."""
        if self._num_around is None:
            away = sum(x.state.has_left or x.state is LearnerState.GONE for x in self)
            self._num_around = len(self) - away
        return self._num_around

    def live(self) -> Sequence[Learner]:
        """Live learners, by id."""
        if self._live is None:
            self._live = sorted((x for x in self.recent() if x.live), key=lambda x: x.learner_id)
        return self._live

    def taking_part(self) -> Sequence[Learner]:
        """Live learners outside quarantine, by id. Rounds pull and wait for these."""
        if self._taking_part is None:
            self._taking_part = [x for x in self.live() if x.takes_part]
            self._steps_s = self._least_rate = None
        return self._taking_part

    def move(self, learner: Learner, state: LearnerState) -> None:
        """Changes a learner's state."""
        self.recall(learner.learner_id)
        learner.state = state
        self._live = self._taking_part = self._num_around = None

    def leave_out(self, learner: Learner, reason: str) -> None:
        """Quarantines a learner, or releases it if the reason is empty."""
        learner.quarantine = reason
        self._taking_part = None

    def add(self, learner: Learner) -> None:
        """Adds a learner, or replaces its earlier incarnation, which must be recent."""
        self._learners[learner.learner_id] = self._recent[learner.learner_id] = learner
        self._has_expected |= learner.state is LearnerState.EXPECTED
        self._live = self._taking_part = self._num_around = None

    def join(self, event: LearnerJoined, now: float) -> Learner:
        """Registers a new incarnation, which fences every earlier one.

        Local steps continue across incarnations. The new one becomes fresh at its first step.
        """
        before = self._learners.get(event.learner_id)
        learner = Learner(
            learner_id=event.learner_id,
            incarnation=event.incarnation,
            shard=event.shard,
            last_seen_at=now,
            records_parts=event.records_parts,
            rests_at_budget=event.rests_at_budget,
            protocol=event.protocol,
            site=event.site,
            is_new_process=event.previous is None or before is None or not before.local_step,
        )
        if before is not None:
            self.recall(event.learner_id)
            # A process that was drained while it was cut off must still be told to leave.
            is_same_process = event.previous is not None and event.previous >= before.incarnation
            if before.state is not LearnerState.DRAINED or is_same_process:
                learner.drain = before.drain
            learner.local_step = learner.asked_step = before.local_step
            learner.transfer_s = before.transfer_s
            learner.num_accepted = before.num_accepted
            learner.num_dropped = before.num_dropped
            learner.num_refused = before.num_refused
            learner.last_reason = before.last_reason
            learner.most_tokens_per_step = before.most_tokens_per_step
            learner.merged_steps = before.merged_steps
            learner.counters_cut = before.counters_cut
            learner.quarantine = before.quarantine
        self.add(learner)
        return learner

    def opened(self, learner: Learner, now: float) -> None:
        """Marks a learner live because its report stream opened."""
        self.move(learner, LearnerState.LIVE)
        learner.last_seen_at = now
        learner.reported_at = None
        learner.last_step_s = 0.0

    def reported(self, learner: Learner, event: StepReported, now: float) -> StepReported | None:
        """Records a report. Returns it with any correction, or None if it is not newer.

        A local step too far ahead is replaced by the known step plus the reported step count.
        Otherwise the next Join would return a step from which the learner could not continue.
        """
        learner.last_seen_at = now
        if event.local_step <= 0 or event.num_steps <= 0:
            return None
        if not learner.live:
            self.recall(learner.learner_id)
        if event.local_step > learner.local_step + MOST_STEPS_AHEAD:
            steps = min(event.num_steps, MOST_STEPS_AHEAD)
            event = dataclasses.replace(event, local_step=learner.local_step + steps)
        if not learner.stepped:
            # The user may have loaded an older checkpoint. An incarnation's first step counts.
            learner.asked_step = min(learner.asked_step, event.local_step - 1)
        elif event.local_step <= learner.local_step:
            return None  # A new stream repeats a report that the broken one had delivered.
        # The first report of a stream has no interval, because the gap includes the outage.
        if learner.reported_at is not None:
            interval = _duration_of(event, now - learner.reported_at, learner.step_s)
            learner.last_step_s = interval / event.num_steps
            learner.intervals.append(learner.last_step_s)
            recent = sorted(learner.intervals)
            middle = len(learner.intervals) // 2
            learner.step_s = (recent[middle] + recent[~middle]) / 2
            if (pace_s := learner.span.stalls.pace_s(learner.step_s)) != learner.pace_s:
                self._set_pace(learner, pace_s)
            learner.recent_tokens = _THROUGHPUT_DECAY * learner.recent_tokens + event.num_tokens
            learner.recent_s = _THROUGHPUT_DECAY * learner.recent_s + interval
        learner.reported_at = now
        learner.stepped = True
        if learner.rest is not None and event.local_step > learner.rest.local_step:
            learner.rest = None
        learner.local_step = event.local_step
        if (per_step := event.num_tokens / event.num_steps) > learner.most_tokens_per_step:
            learner.most_tokens_per_step = per_step
            self._least_rate = None
        if event.known_global_steps:
            learner.known_global_steps = event.known_global_steps
        if event.loss is not None:
            learner.loss = event.loss
            learner.recent_losses.append(event.loss)
        return event

    def _set_pace(self, learner: Learner, pace_s: float) -> None:
        """Keeps the step times sorted. Sorting on every report would cost M^2 per step."""
        if self._taking_part is not None and self._steps_s is not None and learner.takes_part:
            if learner.pace_s is not None:
                del self._steps_s[bisect.bisect_left(self._steps_s, learner.pace_s)]
            bisect.insort(self._steps_s, pace_s)
        learner.pace_s = pace_s

    def expected(self) -> list[Learner]:
        """Learners that were live under the previous leader and have not rejoined yet."""
        learners = self.recent() if self._has_expected else ()
        return [x for x in learners if x.state is LearnerState.EXPECTED]

    def _here(self) -> Sequence[Learner]:
        return [*self.live(), *self.expected()] if self._has_expected else self.live()

    def silent(self, now: float, timeout_s: float) -> list[Learner]:
        """Live and expected learners that have been silent for at least ``timeout_s``."""
        return [x for x in self._here() if now >= x.last_seen_at + timeout_s]

    def silent_at(self, timeout_s: float) -> float | None:
        """When the next learner times out, seconds; None if none is live or expected."""
        here = self._here()
        return min([x.last_seen_at for x in here]) + timeout_s if here else None

    def least_tokens_per_step(self) -> float:
        """The lowest `Learner.most_tokens_per_step` among the participating learners."""
        learners = self.taking_part()
        if self._least_rate is None:
            self._least_rate = min((x.most_tokens_per_step for x in learners), default=0.0)
        return self._least_rate

    def median_step_s(self) -> float | None:
        """`sorted_fleet_step_s` of the learners that take part."""
        learners = self.taking_part()
        if self._steps_s is None:
            self._steps_s = sorted([x.pace_s for x in learners if x.pace_s is not None])
        return sorted_fleet_step_s(self._steps_s)


def _duration_of(report: StepReported, elapsed_s: float, usual_step_s: float | None) -> float:
    """Returns the seconds that a report's steps took, given the time since the previous report.

    After a pause of the leader or of a link, a backlog of reports arrives at once. Their spacing
    would shrink the pace and the grace window to nothing, and rounds would leave healthy learners
    out. The learner's own timing replaces that spacing, but can never raise its usual step time.
    """
    if usual_step_s is not None and elapsed_s < _BACKLOG_SHARE * report.num_steps * report.step_s:
        elapsed_s = max(elapsed_s, report.num_steps * min(report.step_s, usual_step_s))
    return max(elapsed_s, 1e-9)
