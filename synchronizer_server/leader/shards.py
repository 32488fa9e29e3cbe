"""Runs the leader's rounds on its shards, and pauses them while a shard is missing.

A commit has two phases. Every shard logs its range of the next version, then the leader writes the
round record, and only then do the shards make that version current. No learner is answered
"accepted" before its push is logged, so a round whose sum is lost simply pulls again.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from decoupled_diloco.codecs import codec_in_force
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Layout
from decoupled_diloco.outer import ShardedState
from decoupled_diloco.rpc.wire import version_to
from decoupled_diloco.storage.fragment_log import FragmentLog
from decoupled_diloco.telemetry.logs import ChangeLogger
from decoupled_diloco.v1 import shard_pb2 as pb
from decoupled_diloco.values.versions import Version
from synchronizer_server.core import effects as fx
from synchronizer_server.core import events as ev
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.core.rounds import RoundState
from synchronizer_server.fragments.merger import Merged
from synchronizer_server.fragments.pending_pushes import PendingPush
from synchronizer_server.fragments.updates import Update
from synchronizer_server.leader.dependencies import Dependencies
from synchronizer_server.shards.group import LOST, RETRY_S, Group, RangedPush, Shards
from synchronizer_server.store.base import RunDescription
from synchronizer_server.store.logs import Cut

logger = logging.getLogger(__name__)

_CONNECTING: Final = "connecting to the shards"
_LOGGED: Final = (RoundState.MERGED, RoundState.PERSISTING)


class ShardCoordinator:
    """The leader's use of its shards during one term.

    Args:
        deps: the engine's components.
        shards: the shards.
        handle: feeds an event to the core.

    Attributes:
        group: the connection to the shards; None while they do not all serve.
        pushes: the pushes that the shards expect.
        update_bytes: by fragment, the size of its newest update.
        must_step_down: set when the standby should lead instead, or this replica cannot.
        num_sums_lost: rounds whose pushes had to be collected again.
        relaying: held while a whole fragment passes through the leader, which bounds its memory.
    """

    def __init__(
        self, deps: Dependencies, shards: Shards, handle: Callable[[ev.Event], object]
    ) -> None:
        self._deps, self.shards, self._handle = deps, shards, handle
        self.group: Group | None = None
        self.pushes: dict[PendingPush, RangedPush] = {}
        self.update_bytes: dict[int, int] = {}
        self.must_step_down = asyncio.Event()
        self.num_sums_lost = 0
        self.relaying = asyncio.Lock()
        self._run: tuple[RunDescription, Layout] | None = None
        self._serving = asyncio.Event()
        self._outcomes: dict[int, asyncio.Future[bool]] = {}
        self._pinned: tuple[Version, ...] = ()
        self._gathering: asyncio.Task[None] | None = None
        self._changes = ChangeLogger(logger)

    # -- the connection ---------------------------------------------------------------------------

    def begin(self, description: RunDescription, layout: Layout) -> None:
        """Describes the run to the shards, once its layout is known."""
        self._run = description, layout
        if self.group is not None:
            self._describe(self.group)

    def start(self) -> None:
        """Holds the rounds back until `run` has connected."""
        self._handle(ev.ShardsChanged(problem=_CONNECTING))

    async def run(self) -> None:
        """Connects to the shards, again after every loss. Runs until cancelled.

        Raises:
            DilocoError: a shard has lost its store, and this synchronizer has no peers.
        """
        while True:
            try:
                async with self.shards.connect() as group:
                    await self._resume(group)
                    error = await asyncio.shield(group.lost)
            except DilocoError as caught:
                error = caught
            self._pause(error)
            if error.reason in LOST and self._deps.replicas is None:
                raise error
            await asyncio.sleep(RETRY_S)

    def close(self) -> None:
        """Ends the wait of every accepted push, at the end of the term."""
        self.unpin()
        if self.group is not None:
            self.group.on_lost, self.group = lambda _: None, None
        while self._outcomes:
            self._outcomes.popitem()[1].set_result(False)

    def connected(self) -> Group:
        """Returns the connection to the shards. Raises DilocoError UNAVAILABLE without one."""
        if self.group is None:
            why = self._deps.core.state.shards_problem or _CONNECTING
            raise DilocoError(Reason.UNAVAILABLE, f"waiting for the synchronizer's shards: {why}")
        return self.group

    async def serving(self) -> Group:
        """Waits until all shards serve."""
        while self.group is None:
            self._serving.clear()
            await self._serving.wait()
        return self.group

    async def _resume(self, group: Group) -> None:
        if (cut := self._deps.committer.cut) is None:
            group.check_unused()
        else:
            self._describe(group)
            await group.commit(cut.record.versions, self._pinned)
        if group.lost.done():
            return
        self._describe(group)
        self.group, group.on_lost = group, self._pause
        self._serving.set()
        self._log_change("", f"all {len(self.shards)} shards serve", logging.INFO)
        self._handle(ev.ShardsChanged(problem=""))
        if self._deps.replicas is not None:
            self._deps.replicas.barrier.shards_changed(are_serving=True)

    def _describe(self, group: Group) -> None:
        if self._run is not None:
            group.describe(*self._run, self._deps.settings, self._deps.claim.term)

    def _pause(self, error: DilocoError) -> None:
        """Stops pulling, and has every round that is not logged collect its pushes again."""
        was_serving, self.group = self.group is not None, None
        is_news = was_serving or self._deps.committer.cut is not None or error.reason in LOST
        self._log_change(error.reason, error.message, logging.WARNING if is_news else logging.INFO)
        self._handle(ev.ShardsChanged(problem=error.message))
        for round_ in list(self._deps.core.state.rounds):
            is_open = round_.state not in _LOGGED and not round_.rolled_back
            if is_open and (round_.accepted or round_.pending):
                self.num_sums_lost += 1
                self._settle(round_.global_step, is_logged=False)
                self._handle(ev.SumLost(global_step=round_.global_step))
        if (replicas := self._deps.replicas) is not None:
            replicas.barrier.shards_changed(are_serving=False)
            if replicas.can_hand_over or error.reason in LOST:
                self.must_step_down.set()

    def _log_change(self, reason: str, detail: str, level: int) -> None:
        if self._changes.log("shards", reason or "serving", detail, level=level):
            self._deps.journal.write("shards", reason=str(reason), detail=detail)
            if self._deps.tape is not None:
                self._deps.tape.note("shards", detail)

    # -- pushes -----------------------------------------------------------------------------------

    def on_pull(self, global_step: int) -> list[str]:
        """Notes that a round pulls, and returns the addresses for its pushes."""
        if global_step not in self._outcomes:
            self._outcomes[global_step] = asyncio.Future()
        return self.shards.advertised

    def outcome(self, global_step: int) -> asyncio.Future[bool] | None:
        """Returns whether a round's current sum gets logged; None if the round has none."""
        return self._outcomes.get(global_step)

    def forget(self, transfer: PendingPush) -> None:
        """Frees a push that is left out."""
        if (push := self.pushes.pop(transfer, None)) is not None and self.group is not None:
            self.group.forget(push)

    def add(self, transfer: PendingPush, weight: float, base: Version | None, age: int) -> None:
        """Adds an accepted push to its round. ``base`` is its base if that is not the newest."""
        key, order = transfer.key, pb.AddRange(weight=weight, age=age)
        if base is not None:
            newest = self._deps.committer.updates.newest_update(key.fragment)
            assert newest is not None, "the fragment has an older version"
            order.base.CopyFrom(version_to(self._deps.core.state.lineage.own(key.fragment, base)))
            order.base_is_previous = newest.base is not None and newest.base.digest == base.digest
        self.connected().add(self.pushes.pop(transfer), key.global_step, order)

    def _settle(self, global_step: int, *, is_logged: bool) -> None:
        if (outcome := self._outcomes.pop(global_step, None)) is not None:
            outcome.set_result(is_logged)

    # -- commits ----------------------------------------------------------------------------------

    async def merge(
        self,
        group: Group | None,
        effect: fx.MergeRound,
        chosen: str,
        *,
        compress: bool,
        damping: float,
    ) -> Merged | None:
        """Runs the first phase on the group that holds the sum. Returns None if that is lost."""
        order = pb.PrepareRange(
            global_step=effect.global_step,
            fragment=effect.fragment,
            codec=chosen,
            compress=compress,
            damping=damping,
        )
        if group is None or (version := await self._prepare(group, order)) is None:
            return None
        self._settle(effect.global_step, is_logged=True)
        update = Update(
            fragment=effect.fragment,
            base=self._deps.committer.updates.version(effect.fragment),
            result=version,
            codec=codec_in_force(self._deps.settings.codec_down, chosen),
            num_elements=group.ranges(effect.fragment)[-1].stop,
            payload=b"",
        )
        return Merged(state=ShardedState.of(version, len(self.shards)), update=update)

    async def roll_back(self, global_step: int, fragment: int, target: Version) -> Merged:
        """Runs the first phase of a rollback, as soon as the shards serve."""
        self._settle(global_step, is_logged=False)
        order = pb.PrepareRange(
            global_step=global_step, fragment=fragment, roll_back_to=version_to(target)
        )
        while (version := await self._prepare(await self.serving(), order)) is None:
            pass
        state = ShardedState.of(version, len(self.shards))
        return Merged(state=state, update=Update.full(fragment, version, state.published))

    async def _prepare(self, group: Group, order: pb.PrepareRange) -> Version | None:
        prepared = await group.prepare(order)
        if prepared is None or group is not self.group:
            return None  # the group has ended, which paused the rounds
        self.update_bytes[order.fragment] = prepared.update_bytes
        return Version(self._deps.claim.term, order.global_step, prepared.digest)

    async def commit(self, record: RoundRecord) -> None:
        """Runs the second phase. The round may be published once this returns."""
        while True:
            group = await self.serving()
            try:
                await group.commit(record.versions, self._pinned)
            except DilocoError as error:
                group.fail(error)
            else:
                return

    # -- snapshots --------------------------------------------------------------------------------

    def pin(self, cut: Cut) -> asyncio.Task[None]:
        """Starts to copy a cut from the shards into its snapshot, one fragment at a time."""
        self._pinned, self._gathering = cut.record.versions, asyncio.create_task(self._gather(cut))
        return self._gathering

    def unpin(self) -> None:
        """Stops copying a snapshot that has failed."""
        if self._gathering is not None:
            self._gathering.cancel()

    async def _gather(self, cut: Cut) -> None:
        committer, record = self._deps.committer, cut.record
        store, runner = committer.store, committer.snapshot_runner

        async def copy(fragment: int, version: Version) -> FragmentLog:
            state = await self.connected().read_state(fragment, version, runner)
            return await runner.submit(lambda: store.pin_state(record, fragment, state))

        try:
            await runner.submit(lambda: store.pin(cut))
            logs = [await copy(*item) for item in enumerate(record.versions)]
            await runner.submit(lambda: store.pin_logs(record, logs))
        finally:
            if self._pinned is record.versions:
                self._pinned = ()
