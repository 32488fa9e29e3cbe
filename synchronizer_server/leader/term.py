"""The state that all parts of a leader share during one term, and their way to the core."""

import asyncio
import logging
import math
from abc import ABC, abstractmethod
from collections.abc import Coroutine
from dataclasses import dataclass, field
from functools import cached_property

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Layout
from decoupled_diloco.rpc.claims import Claim
from decoupled_diloco.rpc.wire import incarnation_from
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.tasks import is_set_within
from decoupled_diloco.telemetry.journal import Journal
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1.buffers_pb2 import BufferOffer
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core import effects as fx
from synchronizer_server.core import events as ev
from synchronizer_server.core.data.records import WentBack
from synchronizer_server.core.roster import Learner
from synchronizer_server.core.synchronizer import SynchronizerCore
from synchronizer_server.fragments.auto_codecs import AutoCodecs
from synchronizer_server.fragments.merger import Merger
from synchronizer_server.fragments.updates import UpdateHistory
from synchronizer_server.leader.dependencies import AwakeClock, Resources
from synchronizer_server.leader.fragments import Fragments
from synchronizer_server.leader.streams import ReportStream
from synchronizer_server.replication.replicas import Replicas
from synchronizer_server.rpc.limits import StreamLimits
from synchronizer_server.rpc.stripes import StripedPushes
from synchronizer_server.runner import Runner
from synchronizer_server.stats.run_warnings import RunWarnings
from synchronizer_server.stats.timings import Baseline, Timings
from synchronizer_server.stats.totals import Totals
from synchronizer_server.store.cut import Cut
from synchronizer_server.tape.recording import TapeSession

logger = logging.getLogger(__name__)

_OfLearner = pb.ReportHello | pb.RecoverHello | pb.LeaseDataRequest | pb.LeaveRequest | BufferOffer


@dataclass(kw_only=True, eq=False)
class LeaderTerm(Resources, ABC):
    """The part of an `Engine` that its components use. It belongs to one event loop.

    Attributes:
        clock: skips the pauses of this process.
        max_staged_bytes: bound on all pushes in flight.
        max_peer_bytes: bound on one learner's pushes in flight, and on the updates being sent to
            it.
        claim: this process's leadership claim for the term.
        replicas: the standbys and the commit barrier; None without peers.
        layout: layout of the run; None until the first learner joins.
        went_back: the run's last restore of a snapshot, if any.
        tape: records the tape (the event log for replay); None if recording is off.
        updates: the published versions and their retained updates.
        published: the event that watchers wait on; set and replaced at every publication.
        cut: the newest record that was persisted in this term; None before the seed.
        failure: the error that stopped this engine, if any.
    """

    core: SynchronizerCore
    clock: AwakeClock
    snapshot_runner: Runner
    digest_runner: Runner
    journal: Journal
    max_staged_bytes: int
    max_peer_bytes: int
    claim: Claim
    replicas: Replicas | None
    layout: Layout | None
    went_back: WentBack | None
    tape: TapeSession | None = None
    fragments: Fragments = field(init=False)

    def __post_init__(self) -> None:
        self.snapshot_runner = self.snapshot_runner or self.store_runner
        self.digest_runner = self.digest_runner or self.tensors_runner
        self.state = state = self.core.state
        self.warnings = RunWarnings(self.journal, self.clock, lambda: state.committed)
        self.totals = Totals()
        self.timings = Timings(Baseline.of(state))
        self.codecs = AutoCodecs(state)
        self.updates = UpdateHistory(self.settings.retained_updates)
        self.published = asyncio.Event()
        self.cut: Cut | None = None
        self.streams: dict[str, ReportStream] = {}
        self.limits = StreamLimits(self.refusals, state.roster.num_around)
        self.striped_pushes = StripedPushes()
        self.failure: BaseException | None = None
        self.fatal = asyncio.Event()
        self.closed = False
        self._tasks: set[asyncio.Task[object]] = set()
        self._timer = asyncio.Event()
        self._timer_at = math.inf

    @property
    def settings(self) -> RunSettings:
        """The run's settings. The first join settles the last of them."""
        return self.state.settings

    @property
    def addresses(self) -> tuple[str, ...]:
        """The addresses of all synchronizers, this one first; empty without peers."""
        return () if self.replicas is None else self.replicas.election.addresses

    @cached_property
    def merger(self) -> Merger:
        """Sums and merges rounds. Raises DilocoError STARTING until the layout is fixed."""
        if self.layout is None:
            raise DilocoError(Reason.STARTING, "no learner has joined with a model yet; try again")
        return Merger(self.layout, self.settings, self.state.term)

    def wake_watchers(self) -> None:
        """Wakes every watcher to check for new versions."""
        self.published.set()
        self.published = asyncio.Event()

    # -- events in, effects out ------------------------------------------------------------------

    def handle(self, event: ev.Event) -> list[fx.Effect]:
        """Feeds an event to the core, carries out the effects and returns them.

        An exception may leave the core inconsistent, so it stops the engine even if the caller
        catches it.
        """
        try:
            effects = self.core.handle(event, self.clock())
            if (tape := self.tape) is not None and (effects or tape.is_full):
                tape.observe(event, effects)
            for effect in effects:
                self._carry_out(effect)
        except Exception as error:
            self._fail(error)
            raise
        # The timer sleeps until the deadline that it last saw, so only an earlier one must wake it.
        if self.core.next_deadline < self._timer_at:
            self._timer.set()
        return effects

    @abstractmethod
    def _carry_out(self, effect: fx.Effect) -> None: ...

    async def run_timer(self) -> None:
        """Ticks the core at each of its deadlines. Runs until cancelled."""
        while True:
            at = self._timer_at = self.core.next_deadline
            self._timer.clear()
            delay = None if at == math.inf else max(at - self.clock(), 0.0)
            is_woken = await is_set_within(self._timer, delay)
            if not is_woken and self.core.next_deadline <= at:  # else the deadline has moved
                self.handle(ev.Tick())

    def spawn(self, work: Coroutine[object, object, object]) -> asyncio.Task[object]:
        """Starts a background task. An exception in it stops the engine."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._finished)
        return task

    def _finished(self, task: asyncio.Task[object]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._fail(error)

    def _fail(self, error: BaseException) -> None:
        if self.failure is None:
            ours = None if isinstance(error, DilocoError) else error
            logger.critical("the synchronizer cannot continue: %s", error, exc_info=ours)
            self.failure = error
            self.fatal.set()

    # -- learners --------------------------------------------------------------------------------

    def require_run(self, run_id: str) -> None:
        """Raises DilocoError RUN_MISMATCH if the caller names a run, and it is another one."""
        if run_id not in ("", ours := self.settings.run_id):
            why = f"this synchronizer serves run {ours!r}, not {run_id[:80]!r}; check the address"
            raise DilocoError(Reason.RUN_MISMATCH, why)

    def require_current(self, learner_id: str, incarnation: Incarnation) -> Learner:
        """Returns the learner if this is its newest incarnation.

        Raises:
            DilocoError: FENCED if a later incarnation has joined, and the caller must stop;
                STALE_TERM or UNKNOWN_LEARNER if the caller must join again.
        """
        roster = self.state.roster
        if refusal := roster.why_not_current(learner_id, incarnation, self.state.term):
            raise DilocoError(*refusal)
        return roster[learner_id]

    def sender_of(self, message: _OfLearner) -> Learner:
        """Returns the learner that a message names. Raises as `require_current`, or MALFORMED."""
        return self.require_current(message.learner_id, incarnation_from(message.incarnation))

    def send(self, stream: ReportStream, message: pb.ReportResponse) -> None:
        """Queues a message on a report stream."""
        if not stream.send(message):
            # Deferred, so that the core does not get an event in the middle of its effects.
            asyncio.get_running_loop().call_soon(self.stream_ended, stream)

    def send_to(
        self, learner_id: str, incarnation: Incarnation, message: pb.ReportResponse
    ) -> None:
        """Sends a message to one incarnation of a learner, if it is connected."""
        stream = self.streams.get(learner_id)
        if stream is not None and stream.incarnation == incarnation:
            self.send(stream, message)

    def send_all(self, message: pb.ReportResponse) -> None:
        """Sends a message to every connected learner."""
        for stream in list(self.streams.values()):
            self.send(stream, message)

    def stream_ended(self, stream: ReportStream) -> None:
        """Notifies the core that a report stream ended, unless it was replaced or ended before."""
        # A learner that reconnects may open its new stream before the old one's end is noticed.
        if self.streams.get(stream.learner_id) is stream:
            del self.streams[stream.learner_id]
            if not self.closed:
                self.handle(ev.StreamClosed(stream.learner_id, stream.incarnation))
