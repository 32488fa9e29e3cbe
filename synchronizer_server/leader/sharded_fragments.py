"""Runs the leader's rounds on its shards, and pauses them while a shard is missing.

A commit has two phases. Every shard logs its range of the next version, then the leader writes the
round record, and only then do the shards make that version current. No learner is answered
"accepted" before its push is logged, so a round whose sum is lost simply pulls again.
"""

import asyncio
import copy
import logging
import math
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from decoupled_diloco.codecs import Payload, codec_in_force
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.fault_points import FaultPoint, reach
from decoupled_diloco.layout import Layout
from decoupled_diloco.rpc.wire import malformed, version_to
from decoupled_diloco.storage.snapshots import SnapshotName
from decoupled_diloco.tasks import shield
from decoupled_diloco.telemetry.logs import ChangeLogger
from decoupled_diloco.v1 import shard_pb2 as pb
from decoupled_diloco.v1.synchronizer_pb2 import (
    PUSH_OUTCOME_ACCEPTED,
    FetchRangeRequest,
    PushHeader,
    PushRequest,
    PushResponse,
    WatchResponse,
)
from decoupled_diloco.v1.types_pb2 import Encoding
from decoupled_diloco.values.versions import Version
from synchronizer_server.capacity.flattening import Hub
from synchronizer_server.core import events as ev
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.core.rounds import RoundState
from synchronizer_server.fragments.merger import Merged
from synchronizer_server.fragments.pending_pushes import PendingPush
from synchronizer_server.fragments.updates import FragmentVersion, Update, without_values
from synchronizer_server.leader.fragments import Fragments
from synchronizer_server.leader.laggards import warn_of_laggards
from synchronizer_server.leader.shard_proxy import (
    cut_into,
    relay_fetch,
    relay_range,
    send_range,
    take_measures,
    whole_update,
)
from synchronizer_server.leader.term import LeaderTerm
from synchronizer_server.merge.flattening import may_skip_flattening
from synchronizer_server.rpc.stripes import WatchStripes
from synchronizer_server.runner import completed
from synchronizer_server.shards.group import LOST, RETRY_S, Group, Prepared, Shards
from synchronizer_server.shards.links import RangedPush, ShardLink
from synchronizer_server.shards.snapshots import SnapshotTransfer
from synchronizer_server.store.base import RunDescription
from synchronizer_server.store.cut import Cut
from synchronizer_server.store.snapshot_ranges import SnapshotRanges

logger = logging.getLogger(__name__)

PEERS_RETRY_S: Final = 30.0
"""Seconds until shards that did not reach each other try again."""

_CONNECTING: Final = "connecting to the shards"
_LOGGED: Final = (RoundState.MERGED, RoundState.PERSISTING)


class ShardedFragments(Fragments):
    """The `Fragments` of a synchronizer with shards.

    Attributes:
        group: the connection to the shards; None while they do not all serve.
    """

    def __init__(self, term: LeaderTerm, shards: Shards) -> None:
        super().__init__()
        self._term = term
        self._shards = shards
        self.group: Group | None = None
        self._expected: dict[PendingPush, RangedPush] = {}
        self._validating: dict[PendingPush, asyncio.Task[None]] = {}
        self._relaying = asyncio.Lock()  # only one whole fragment is put together at a time
        self._run: tuple[RunDescription, Layout] | None = None
        self._serving = asyncio.Event()
        self._outcomes: dict[int, asyncio.Future[bool]] = {}
        self._pinned: tuple[Version, ...] = ()
        self._changes = ChangeLogger(logger)
        self._checked: Group | None = None
        self._apart = ""  # why the shards of the checked group do not reach each other

    @property
    def addresses(self) -> Sequence[str]:
        """See `Fragments`."""
        return self._shards.advertised

    @property
    def hub(self) -> Hub:
        """See `Fragments`."""
        infos = [view.info for view in self._shards.views]
        memory = tuple(x.memory_limit_bytes or math.inf for x in infos)
        return Hub(min(x.cores for x in infos), memory, self._apart)

    @property
    def max_parts(self) -> int:
        """See `Fragments`."""
        return min(view.info.max_parts for view in self._shards.views)

    @property
    def is_serving(self) -> bool:
        """See `Fragments`."""
        return self.group is not None

    # -- the connection ---------------------------------------------------------------------------

    def begin(self, description: RunDescription, layout: Layout) -> None:
        """Describes the run to the shards, once its layout is known."""
        self._run = description, layout
        if self.group is not None:
            self._describe(self.group)

    def start(self) -> None:
        """Holds the rounds back until the shards are connected."""
        self._term.handle(ev.ShardsChanged(problem=_CONNECTING))
        self._term.spawn(self._stay_connected())
        for view in self._shards.views:
            subject = f"shard {view.number}"
            view.damage = ""
            view.on_damage = partial(self._term.warnings.set, Reason.STORE_CORRUPT, subject)

    def check_serving(self) -> None:
        """See `Fragments`."""
        self.connected()

    async def _stay_connected(self) -> None:
        """Connects to the shards, again after every loss. Runs until cancelled.

        Raises:
            DilocoError: a shard has lost its store, and this synchronizer has no peers.
        """
        while True:
            try:
                async with self._shards.connect() as group:
                    group.lateness.on_change = partial(warn_of_laggards, self._term)
                    await self._resume(group)
                    error = await shield(group.lost)
            except DilocoError as caught:
                error = caught
            self._pause(error)
            if error.reason in LOST and self._term.replicas is None:
                raise error
            await asyncio.sleep(RETRY_S)

    def close(self) -> None:
        """Ends the wait of every accepted push, at the end of the term."""
        for view in self._shards.views:
            view.on_damage = lambda _: None
        if self.group is not None:
            self.group.on_lost = lambda _: None
            self.group = None
        while self._outcomes:
            self._outcomes.popitem()[1].set_result(False)

    def connected(self) -> Group:
        """Returns the connection to the shards. Raises DilocoError UNAVAILABLE without one."""
        if self.group is None:
            why = self._term.state.shards_problem or _CONNECTING
            raise DilocoError(
                Reason.UNAVAILABLE,
                f"waiting for the synchronizer's shards: {why}",
                num_loaded=self._shards.num_loaded,
            )
        return self.group

    async def serving(self) -> Group:
        """Waits until all shards serve."""
        while self.group is None:
            self._serving.clear()
            await self._serving.wait()
        return self.group

    async def _resume(self, group: Group) -> None:
        if (cut := self._term.cut) is None:
            group.check_unused()
        else:
            self._describe(group)
            await self._commit(group, cut.record)
        if group.lost.done():
            return
        self._describe(group)
        self.group = group
        group.on_lost = self._pause
        self._serving.set()
        self._log_change("", f"all {len(self._shards)} shards serve", logging.INFO)
        self._term.handle(ev.ShardsChanged(problem=""))
        if self._term.replicas is not None:
            self._term.replicas.impaired("shards", is_impaired=False)

    async def _check_peers(self, group: Group) -> None:
        """Finds out whether the shards reach each other, before a group's first round.

        Otherwise each attempt to flatten would end the group, and no round would ever be merged.
        """
        if may_skip_flattening(self._term.settings) and group is not self._checked:
            self._apart = await group.reach_peers()
            self._checked = group
            if self._apart:
                self._term.spawn(self._check_peers_again(group))

    async def _check_peers_again(self, group: Group) -> None:
        with suppress(DilocoError):  # the group has ended, and the next one is checked anew
            while self._apart:
                await asyncio.sleep(PEERS_RETRY_S)
                if not await group.reach_peers() and group is self._checked:
                    self._apart = ""

    def _describe(self, group: Group) -> None:
        if self._run is not None:
            group.describe(*self._run, self._term.settings, self._term.claim.term)

    def _pause(self, error: DilocoError) -> None:
        """Pauses the rounds. Any round that the shards have not logged will pull again."""
        was_serving = self.group is not None
        self.group = None
        is_news = was_serving or self._term.cut is not None or error.reason in LOST
        self._log_change(error.reason, error.message, logging.WARNING if is_news else logging.INFO)
        self._term.handle(ev.ShardsChanged(problem=error.message))
        for round_ in self._term.state.all_rounds:
            is_open = round_.state not in _LOGGED and not round_.rolled_back
            if is_open and (round_.accepted or round_.pending):
                self.num_sums_lost += 1
                self._settle(round_.global_step, is_logged=False)
                self._term.handle(ev.SumLost(global_step=round_.global_step))
        if (replicas := self._term.replicas) is not None:
            replicas.impaired("shards", is_impaired=True)
            if replicas.can_hand_over or error.reason in LOST:
                self.must_step_down.set()

    def _log_change(self, reason: str, detail: str, level: int) -> None:
        if self._changes.log("shards", reason or "serving", detail, level=level):
            self._term.journal.write("shards", reason=str(reason), detail=detail)
            if self._term.tape is not None:
                self._term.tape.note("shards", detail)

    # -- pushes -----------------------------------------------------------------------------------

    def on_pull(self, global_step: int) -> None:
        """See `Fragments`."""
        if global_step not in self._outcomes:
            self._outcomes[global_step] = asyncio.Future()

    async def push_range(
        self, key: ev.PushKey, header: PushHeader, requests: AsyncIterator[PushRequest]
    ) -> PushResponse:
        """Passes it on to its shard; see `Fragments`."""
        link = self._link_to(header.shard)
        if not header.transfer_id:
            return await relay_range(link, header, requests)
        # The shard takes the chunks of a striped range in any order, and knows when it has all.
        has_arrived = False
        stripes = self._term.striped_pushes
        with stripes.merging(key, header, requests, lambda: has_arrived) as merged:
            response = await relay_range(link, header, merged)
            has_arrived = response.outcome == PUSH_OUTCOME_ACCEPTED
        return response

    def _link_to(self, shard: int) -> ShardLink:
        """Returns the link to the shard that a learner names. Raises MALFORMED or UNAVAILABLE."""
        links = self.connected().links
        if shard >= len(links):
            raise malformed(f"a range of shard {shard}; there are {len(links)} shards")
        return links[shard]

    async def stage(
        self,
        transfer: PendingPush,
        encodings: Sequence[Encoding],
        on_progress: Callable[[int], None],
        payloads: Sequence[Payload] = (),
    ) -> None:
        """See `Fragments`. ``payloads`` has the ranges, if the leader is to send them."""
        key = transfer.key
        group = self.connected()
        if transfer.answer.done():
            raise DilocoError(Reason.NOT_ASKED, "the push was left out")
        push = RangedPush(key, group.ranges(key.fragment), group.links, on_progress)
        push.expect(encodings)
        self._expected[transfer] = push
        for part, encoding, payload in zip(push.ranges, encodings, payloads, strict=False):
            await send_range(group.links[part.shard], key, encoding, payload)
        await push.validate()
        if key.global_step:
            take_measures(transfer, push, self._term.merger)

    async def stage_whole(self, transfer: PendingPush, payload: memoryview) -> None:
        """Splits the payload, and sends each shard its range; see `Fragments`."""

        async def split_and_send() -> None:
            ranges = self.connected().ranges(transfer.key.fragment)
            cut = partial(cut_into, ranges, transfer.encoding.codec, payload)
            encodings, payloads = zip(*await self._term.tensors_runner.submit(cut), strict=True)
            await self.stage(transfer, encodings, lambda _: None, payloads)

        # The shards take a range only once, so a learner that resumes waits for the first attempt.
        if transfer not in self._validating:
            self._validating[transfer] = asyncio.create_task(split_and_send())
        await shield(self._validating[transfer])

    async def store_seed(self, transfer: PendingPush) -> None:
        """See `Fragments`."""
        group = self.connected()
        push = self._expected[transfer]
        if push.links is not group.links:
            raise DilocoError(Reason.UNAVAILABLE, "the shards have reconnected; push again")
        stored = group.prepare_seed(push)
        # Even if this call ends first, the leader must know what the shards wrote last.
        stored.add_done_callback(partial(self._on_seed_stored, transfer.key.fragment))
        if await shield(stored) is None:
            raise DilocoError(Reason.UNAVAILABLE, group.lost.result().message)

    def _on_seed_stored(self, fragment: int, stored: asyncio.Future[Prepared | None]) -> None:
        if not stored.cancelled() and (prepared := stored.result()) is not None:
            version = Version(self._term.claim.term, 0, prepared.digest)
            self.seed[fragment] = without_values(version)

    def forget(self, transfer: PendingPush) -> None:
        """See `Fragments`."""
        if (task := self._validating.pop(transfer, None)) is not None:
            # Its stream may be gone, and then nothing else retrieves its error.
            task.add_done_callback(lambda _: task.cancelled() or task.exception())
        if (push := self._expected.pop(transfer, None)) is not None:
            push.forget()

    def add(self, transfer: PendingPush, answer: PushResponse, order: pb.AddRange) -> None:
        """See `Fragments`."""
        assert transfer.key.global_step in self._outcomes, "the round has pulled"
        self.connected().add(self._expected[transfer], order)
        self.forget(transfer)
        transfer.settle(answer)

    def is_kept(self, global_step: int) -> asyncio.Future[bool]:
        """Completes once the shards have logged a round's current sum, or have lost it."""
        return self._outcomes.get(global_step) or completed(True)

    def _settle(self, global_step: int, *, is_logged: bool) -> None:
        if (outcome := self._outcomes.pop(global_step, None)) is not None:
            outcome.set_result(is_logged)

    # -- commits ----------------------------------------------------------------------------------

    async def merge(self, order: pb.PrepareRange) -> Merged | None:
        """Runs the first phase. Returns None if the connection that held the sum has ended."""
        group = self.group
        if group is None or (merged := await self._prepare(group, order)) is None:
            return None
        self._settle(order.global_step, is_logged=True)
        return merged

    async def prepare_roll_back(self, fragment: int, target: Version) -> None:
        """See `Fragments`."""
        await self.connected().check(fragment, target)

    async def roll_back(self, global_step: int, fragment: int, target: Version) -> Merged:
        """Runs the first phase of a rollback, as soon as the shards serve."""
        self._settle(global_step, is_logged=False)
        order = pb.PrepareRange(
            global_step=global_step, fragment=fragment, roll_back_to=version_to(target)
        )
        while (merged := await self._prepare(await self.serving(), order)) is None:
            pass
        return merged

    async def _prepare(self, group: Group, order: pb.PrepareRange) -> Merged | None:
        prepared = await group.prepare(order)
        fragment = order.fragment
        if prepared is None or group is not self.group:
            return None  # the group has ended, which paused the rounds
        version = Version(self._term.claim.term, order.global_step, prepared.digest)
        state = without_values(version)
        if prepared.is_whole or order.HasField("roll_back_to"):
            update = Update.full(fragment, version, state.published)
        else:
            update = Update(
                fragment=fragment,
                base=self._term.updates.version(fragment),
                result=version,
                codec=codec_in_force(self._term.settings.codec_down, order.codec),
                num_elements=group.ranges(fragment)[-1].stop,
                payload=b"",
                sharded_bytes=prepared.update_bytes,
            )
        return Merged(state=state, update=update)

    async def commit(self, record: RoundRecord, *, lacks_standby: bool) -> None:
        """Runs the second phase. The round may be published once this returns."""
        while True:
            group = await self.serving()
            try:
                await self._commit(group, record, lacks_standby=lacks_standby)
            except DilocoError as error:
                group.fail(error)
            else:
                group.lateness.on_round(self._term.state.pace.round_s())
                return

    async def _commit(
        self, group: Group, record: RoundRecord, *, lacks_standby: bool = False
    ) -> None:
        replicas = self._term.replicas
        log_limit = 0 if replicas is None else replicas.leader.log_limit(record.global_step)
        await group.commit(
            record.versions, self._pinned, lacks_standby=lacks_standby, log_limit=log_limit
        )
        await self._check_peers(group)

    # -- readers ----------------------------------------------------------------------------------

    async def updates_for(self, fragment: int, held: Version | None) -> Sequence[Update]:
        """See `Fragments`. Returns none, after a pause, if a shard is missing or has moved on."""
        try:
            async with self._relaying:
                return [await whole_update(self._term, self.connected(), fragment, held)]
        except DilocoError:
            await asyncio.sleep(RETRY_S)
            return []

    def fetch_range(
        self, fetch: FetchRangeRequest, stripes: WatchStripes
    ) -> AsyncGenerator[WatchResponse]:
        """Passes it on to its shard; see `Fragments`."""
        link = self._link_to(fetch.range.shard)
        passed_on = copy.deepcopy(fetch)  # A newer shard may understand its unknown fields.
        passed_on.ClearField("transfer_id")  # The caller's stripes end here.
        return stripes.spread(WatchResponse, relay_fetch(link, passed_on))

    async def keep_only(self, versions: Collection[FragmentVersion]) -> None:
        """See `Fragments`."""
        await self.connected().keep_only(versions)

    def pin(self, cut: Cut, on_copied: Callable[[], None]) -> asyncio.Task[None]:
        """See `Fragments`. The shards keep the versions until they have written them."""
        self._pinned = cut.record.versions
        return asyncio.create_task(self._save(cut, on_copied))

    async def _save(self, cut: Cut, on_copied: Callable[[], None]) -> None:
        uploads = self._term.uploads
        record = cut.record
        name = SnapshotName(record.term, record.global_step)
        runner = self._term.snapshot_runner
        try:
            if (folder := self._shards.snapshots) is None:
                raise DilocoError(Reason.SNAPSHOT_FAILED, "the shards have no folder for snapshots")
            await runner.submit(partial(self._term.store.pin, cut))
            reach(FaultPoint.MID_SNAPSHOT)
            if uploads is not None:
                await uploads.claim(name, record.run_id)
                runner = uploads.runner
            snapshot = SnapshotRanges(folder / str(name), cut.num_shards)
            group = self.connected()
            await SnapshotTransfer(group, snapshot, record.versions, runner, on_copied).save()
        finally:
            if self._pinned is record.versions:
                self._pinned = ()
