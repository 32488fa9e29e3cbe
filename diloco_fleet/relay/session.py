"""A relay's end of the control stream to one leader, and its transfers to and from that hub."""

import asyncio
from collections import defaultdict
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from dataclasses import dataclass
from functools import partial

from decoupled_diloco.codecs import Payload
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import MAX_SHARDS, Layout, Range, Share
from decoupled_diloco.rpc.range_updates import range_request
from decoupled_diloco.rpc.wire import malformed, version_from
from decoupled_diloco.security.identity import relay_id
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.tasks import shield
from decoupled_diloco.v1 import shard_pb2, types_pb2
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.values.versions import Version
from learner_client.sync.push_messages import RangePayload, encode
from learner_client.sync.routes import Routes
from learner_client.sync.uplink import Uplink, Upload
from synchronizer_server.fragments.arrivals import Inbox
from synchronizer_server.fragments.merger import Merger
from synchronizer_server.fragments.updates import Update
from synchronizer_server.runner import Runner
from synchronizer_server.shards.control_stream import Obeying
from synchronizer_server.shards.description import read_run
from synchronizer_server.shards.session import BEATS_PER_TIMEOUT, not_connected


@dataclass(eq=False)
class Session(Obeying):
    """One control stream. The pushes and sums that the relay holds end with it.

    Attributes:
        hello: introduces the relay.
        routes: reach the leader and its shards.
        runner: runs tensor work.
        measure: returns what the relay reports about its process.
        on_assignment: called when ``assignment`` has changed.
        settings: those of the run's settings that a relay needs; the defaults at first.
        layout: the run's layout, once it is described.
        assignment: the ranges that the leader has assigned; None before that.
        ended: completes with the error that ended the stream.
    """

    hello: pb.RelayHello
    routes: Routes
    runner: Runner
    measure: Callable[[], shard_pb2.ShardInfo]
    on_assignment: Callable[[Session], None]

    def __post_init__(self) -> None:
        super().__init__()
        self.settings = RunSettings()
        self.layout: Layout | None = None
        self.assignment: shard_pb2.RelayPlace | None = None
        self.ended: asyncio.Future[Exception] = asyncio.Future()
        self._inboxes: dict[int, Inbox] = {}
        self._sums: dict[int, asyncio.Future[None]] = {}
        self._uplinks: defaultdict[int, Uplink] = defaultdict(Uplink)
        self._num_fetched = 0

    # -- the stream -------------------------------------------------------------------------------

    async def messages(self) -> AsyncGenerator[pb.RelayRequest]:
        """Yields the hello, then results and heartbeats until the session ends."""
        yield pb.RelayRequest(hello=self.hello)
        while not isinstance(response := await self._outbox.get(), Exception):
            yield pb.RelayRequest(result=response)

    async def serve(self, commands: AsyncIterator[shard_pb2.ControlRequest]) -> None:
        """Carries out commands until they fail or the leader falls silent, and raises why."""
        self._spawn(self._read(commands))
        self._spawn(self._beat())
        try:
            raise await shield(self.ended)
        finally:
            self._end(not_connected())
            await asyncio.gather(*self._tasks, return_exceptions=True)

    def _end(self, error: Exception) -> None:
        super()._end(error)
        self._close_inboxes()
        if not self.ended.done():
            self.ended.set_result(error)

    def _close_inboxes(self) -> None:
        while self._inboxes:
            self._inboxes.popitem()[1].close()

    async def _beat(self) -> None:
        while True:
            await asyncio.sleep(self.settings.heartbeat_interval_s / BEATS_PER_TIMEOUT)
            limit_s = self.settings.heartbeat_timeout_s
            if asyncio.get_running_loop().time() > self._last_seen_at + limit_s:
                raise DilocoError(Reason.UNAVAILABLE, f"the leader was silent for {limit_s:g} s")
            beat = shard_pb2.ControlResponse(info=self._info())
            for inbox in self._inboxes.values():
                beat.staged_bytes.update(inbox.staged_bytes())
            self._outbox.put_nowait(beat)

    def _info(self) -> shard_pb2.ShardInfo:
        info = self.measure()
        info.bytes_copied = self._num_fetched
        return info

    # -- commands ---------------------------------------------------------------------------------

    async def _describe(self, run: shard_pb2.ShardRun, description: str) -> None:
        read = partial(read_run, description, run.settings_json)
        self.layout, self.settings = await self.runner.submit(read)
        self.assignment = None
        self._close_inboxes()

    def _obey(self, request: shard_pb2.ControlRequest) -> None:
        number = request.number
        match request.WhichOneof("kind"):
            case "place" if self.layout and len(request.place.shard_addresses) <= MAX_SHARDS:
                self.assignment = request.place
                self.on_assignment(self)
                self._outbox.put_nowait(shard_pb2.ControlResponse(number=number, info=self._info()))
            case "expect":
                inbox = self.inbox(request.expect.shard)
                self._answer(number, inbox.expect(number, request.expect))
            case "sum":
                self._sum(number, request.sum)
            case "forget":
                for inbox in self._inboxes.values():
                    inbox.forget(request.forget)
                if request.forget in self._sums:
                    self._sums.pop(request.forget).cancel()
            case kind:
                raise malformed(f"an unexpected {kind} command")

    def share(self, shard: int) -> tuple[Layout, Share]:
        """Returns the layout and a shard's part of it. Raises DilocoError UNAVAILABLE."""
        if self.layout is None or self.assignment is None or self.ended.done():
            raise not_connected()
        share = Share(shard, len(self.assignment.shard_addresses) or 1)
        if shard >= share.num_shards:
            raise DilocoError(Reason.UNAVAILABLE, f"the hub has no shard {shard}")
        return self.layout, share

    def inbox(self, shard: int) -> Inbox:
        """Returns what receives one shard's ranges. Raises as `share`.

        That need not be in ``assignment``, because pushes in flight outlast a change of it.
        """
        layout, share = self.share(shard)
        if shard not in self._inboxes:
            merger = Merger(layout, self.settings, 0, share)
            self._inboxes[shard] = Inbox(merger, self.settings, self.runner)
        return self._inboxes[shard]

    # -- sums -------------------------------------------------------------------------------------

    def _sum(self, number: int, order: shard_pb2.SumRanges) -> None:
        inbox = self.inbox(order.name.shard)
        fragment = order.name.fragment
        pushes = [inbox.valid(x.push) for x in order.pushes]
        if not pushes or any(x.key.fragment != fragment for x, _ in pushes):
            raise malformed("the leader asked for a sum of nothing, or of different fragments")

        def compute() -> tuple[types_pb2.Encoding, Payload]:
            norms = [inbox.merger.norms_from(fragment, x.squares.values) for x in order.pushes]
            weights = [x.weight for x in order.pushes]
            total = inbox.merger.site_sum(fragment, [x for _, x in pushes], weights, norms)
            return encode(total, pushes[0][0].encoding.codec, compress=order.compress)

        self._sums[number] = self._spawn(self._send(number, order.name, compute))

    async def _send(
        self,
        number: int,
        name: shard_pb2.ExpectRange,
        compute: Callable[[], tuple[types_pb2.Encoding, Payload]],
    ) -> None:
        encoding, payload = await self.runner.submit(compute)
        self._outbox.put_nowait(shard_pb2.ControlResponse(number=number, encoding=encoding))
        header = pb.PushHeader(
            learner_id=name.learner_id,
            incarnation=name.incarnation,
            global_step=name.global_step,
            fragment=name.fragment,
        )
        assert self.assignment is not None, "the leader has sent pushes"
        shards = self.assignment.shard_addresses or [""]
        async with self._uplinks[name.shard].turn(upload := Upload()):
            part = RangePayload(
                name.shard, shards[name.shard], encoding, payload, num_shards=len(shards)
            )
            await self.routes.upload(header, part, upload)

    # -- updates ----------------------------------------------------------------------------------

    async def fetch(
        self, fragment: int, part: Range, held: Version | None, result: Version
    ) -> list[Update]:
        """Gets from the hub what leads from one version of a range to another.

        Raises:
            DilocoError: STALE_BASE if the hub has moved on; or the answer is invalid.
        """
        assert self.assignment is not None, "`share` has given the range"
        request = range_request(relay_id(self.hello.site), fragment, part.shard, held, result)
        request.incarnation.number = request.incarnation.term = 1  # An observer would have none.
        announced = pb.UpdateHeader(shard_addresses=self.assignment.shard_addresses)
        if (fetched := await self.routes.fetch(announced, request, [part])) is None:
            raise DilocoError(Reason.STALE_BASE, f"the leader has a later version than {result}")
        self._num_fetched += fetched[0].num_bytes
        return [
            Update(
                fragment=fragment,
                base=None if fetched[0].is_full else version_from(header.base),
                result=version_from(header.result),
                codec=header.encoding.codec,
                num_elements=part.num_elements,
                payload=payload,
                known_digest=header.encoding.digest,
                range_digest=header.range_digest,
            )
            for header, payload in fetched[0].payloads()
        ]
