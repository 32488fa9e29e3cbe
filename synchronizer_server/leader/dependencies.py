"""The components that an engine is built from."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from decoupled_diloco.codecs import MAX_PARTS
from decoupled_diloco.rpc.claims import Claim
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.telemetry.journal import Journal
from synchronizer_server.core.synchronizer import SynchronizerCore
from synchronizer_server.fragments.commits import Committer
from synchronizer_server.leader.snapshot_uploads import SnapshotUploads
from synchronizer_server.membership.base import Membership
from synchronizer_server.replication.replicas import Replicas
from synchronizer_server.rpc.refusals import Refusals
from synchronizer_server.runner import Runner
from synchronizer_server.shards.group import Shards
from synchronizer_server.stats.run_warnings import RunWarnings
from synchronizer_server.tape.recording import TapeSession

_TICK_S: Final = 0.25
_LONGEST_GAP_S: Final = 2 * _TICK_S
_SHORTEST_REPORTED_S: Final = 2.0
"""Shorter pauses are common on a busy machine."""


class _Tick(NamedTuple):
    loop_time: float
    paused_s: float


class AwakeClock:
    """Monotonic seconds, without the time in which the event loop did not run.

    A leader that was paused, as in the migration of a virtual machine, finds heartbeats and pushes
    unread in its sockets. This clock skips the pause, so no deadline expires, and no learner loses
    its round or its data leases because of it. The leader lease must use the real clock.

    Args:
        clock: monotonic seconds.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._loop_time: Callable[[], float] = clock
        self._tick: _Tick | None = None
        self._latest = clock()

    def __call__(self) -> float:
        """Returns the time, seconds. Any thread may call it."""
        now = self._clock()
        if self._tick is not None:
            now -= self._paused_s(self._tick, self._loop_time())
        # The two clocks are read at slightly different moments.
        self._latest = max(self._latest, now)
        return self._latest

    async def run(self, on_pause: Callable[[float], None]) -> None:
        """Detects pauses until it is cancelled. The clock skips no time before this is called.

        Args:
            on_pause: is called after each long pause, with its seconds.
        """
        self._loop_time = asyncio.get_running_loop().time
        self._tick = _Tick(self._loop_time(), 0.0)
        while True:
            await asyncio.sleep(_TICK_S)
            now = self._loop_time()
            late_s = now - self._tick.loop_time - _TICK_S
            self._tick = _Tick(now, self._paused_s(self._tick, now))
            if late_s >= _SHORTEST_REPORTED_S:
                on_pause(late_s)

    @staticmethod
    def _paused_s(tick: _Tick, loop_time: float) -> float:
        return tick.paused_s + max(loop_time - tick.loop_time - _LONGEST_GAP_S, 0.0)


@dataclass(slots=True, kw_only=True)
class Dependencies:
    """The components of an engine, passed in so that tests can replace them.

    Attributes:
        settings: settings of the run.
        core: the state machine.
        membership: records the live learners and their incarnations.
        committer: persists and publishes.
        tensors_runner: runs tensor work.
        clock: monotonic seconds.
        journal: event log for reports.
        max_staged_bytes: bound on all pushes in flight.
        max_peer_bytes: bound on one learner's pushes in flight, and on the updates being sent to
            it.
        refusals: records refused calls.
        claim: this process's leadership claim for the term.
        replicas: the standbys and the commit barrier; None without peers.
        shards: the processes that hold the fragments; None if this one does.
        max_parts: the most parts in which this process takes one push.
        scratch: the folder of the copies that are kept for readers; None keeps them in memory.
        uploads: sends snapshots to object storage; None if they stay on disk.
        scrub: checks and repairs the store; None if it cannot be damaged.
        store_hang: describes a job of the store's runner that hangs; empty if none does.
        on_claim: receives a leadership claim and returns whether it is signed; None without peers.
        addresses: addresses of all synchronizers, this one first; empty without peers.
        tape: records the tape (the event log for replay); None if recording is off.
        warnings: the run's warnings in this term.
    """

    settings: RunSettings
    core: SynchronizerCore
    membership: Membership
    committer: Committer
    tensors_runner: Runner
    clock: Callable[[], float]
    journal: Journal
    max_staged_bytes: int
    max_peer_bytes: int
    refusals: Refusals
    claim: Claim
    replicas: Replicas | None = None
    shards: Shards | None = None
    max_parts: int = MAX_PARTS
    scratch: Path | None = None
    uploads: SnapshotUploads | None = None
    scrub: Callable[[], Awaitable[None]] | None = None
    store_hang: Callable[[], str] = lambda: ""
    on_claim: Callable[[Claim], bool] | None = None
    addresses: tuple[str, ...] = ()
    tape: TapeSession | None = None
    warnings: RunWarnings = field(init=False)

    def __post_init__(self) -> None:
        state = self.core.state
        self.warnings = RunWarnings(self.journal, self.clock, lambda: state.committed)
