"""The resources that an engine is built from, and its clock."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from decoupled_diloco.codecs import MAX_PARTS
from decoupled_diloco.layout import Layout
from decoupled_diloco.rpc.channel import ChannelOpener, open_channel
from decoupled_diloco.security.credentials import PLAINTEXT, Security
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.telemetry.journal import Observer
from synchronizer_server.leader.first_layout import RoomCheck
from synchronizer_server.leader.snapshot_uploads import SnapshotUploads
from synchronizer_server.membership.base import Membership
from synchronizer_server.rpc.refusals import Refusals
from synchronizer_server.runner import Runner
from synchronizer_server.shards.group import Shards
from synchronizer_server.store.disk import DiskStore
from synchronizer_server.tape.recording import TapeOptions

_TICK_S: Final = 0.25
_LONGEST_GAP_S: Final = 2 * _TICK_S
_SHORTEST_REPORTED_S: Final = 2.0
"""Shorter pauses are common on a busy machine."""


class _Tick(NamedTuple):
    loop_time: float
    paused_s: float

    def paused_by(self, loop_time: float) -> float:
        return self.paused_s + max(loop_time - self.loop_time - _LONGEST_GAP_S, 0.0)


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
            now -= self._tick.paused_by(self._loop_time())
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
            self._tick = _Tick(now, self._tick.paused_by(now))
            if late_s >= _SHORTEST_REPORTED_S:
                on_pause(late_s)


@dataclass(kw_only=True, eq=False)
class Resources:
    """The external resources of a synchronizer. Scripted fleets supply their own.

    Attributes:
        membership: tracks which learners are alive.
        snapshot_runner: copies snapshots; by default the store's runner.
        digest_runner: hashes fragments for watchers; by default the tensors' runner.
        clock: monotonic seconds.
        journal_path: file to write events to; None for no file.
        on_event: called with every journal event.
        security: how connections to other synchronizers are protected.
        shards: the processes that hold the fragments; None if this one does.
        max_parts: the most parts in which this process takes one push.
        scratch: the folder of the copies that are kept for readers; None keeps them in memory.
        uploads: sends snapshots to object storage; None if they stay on disk.
        scrub: checks the store's files and repairs them from memory; None if it has no files.
        num_loaded: counts the fragments and ranges that the store and the shards have loaded.
        store_hang: describes a job of the store's runner that hangs; empty if none does.
        tape_options: how the tape is recorded; None for no tape.
        record_settings: writes the run's settings into the store. Called once the store has
            loaded, so that a damaged one is left as it is.
        on_other_settings: called with the settings of a leader that this standby cannot follow.
            It may raise to end the server.
        check_capacity: raises DilocoError if a new run's model does not fit. It may block.
        has_room: see `first_layout`; None unless the first join may replace the recipe's H and P.
        check_snapshots: raises DilocoError if a new run cannot use the folder of snapshots.
        opener: opens the gRPC channels to other synchronizers.
        rng: draws the term of a forced promotion.
        collect_garbage: frees what a past term or stream holds in reference cycles. That can be a
            copy of the model, in too few objects to trigger the garbage collector.
    """

    store: DiskStore
    membership: Membership
    tensors_runner: Runner
    store_runner: Runner
    snapshot_runner: Runner | None = None
    digest_runner: Runner | None = None
    clock: Callable[[], float]
    journal_path: Path | None = None
    on_event: Observer | None = None
    security: Security = PLAINTEXT
    refusals: Refusals = field(default_factory=Refusals)
    shards: Shards | None = None
    max_parts: int = MAX_PARTS
    scratch: Path | None = None
    uploads: SnapshotUploads | None = None
    scrub: Callable[[], Awaitable[None]] | None = None
    num_loaded: Callable[[], int] = lambda: 0
    store_hang: Callable[[], str] = lambda: ""
    tape_options: TapeOptions | None = None
    record_settings: Callable[[], None] = lambda: None
    on_other_settings: Callable[[RunSettings], None] | None = None
    check_capacity: Callable[[Layout, RunSettings], None] = lambda _layout, _settings: None
    has_room: RoomCheck | None = None
    check_snapshots: Callable[[], Awaitable[None]] | None = None
    opener: ChannelOpener = open_channel
    rng: random.Random = field(default_factory=random.SystemRandom)
    collect_garbage: Callable[[], object] = lambda: None
