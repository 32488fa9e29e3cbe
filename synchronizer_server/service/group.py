"""The service of an owner (a fragment server): it handles only the payloads of Push and Watch."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import NoReturn

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.fault_points import FaultPoint, reach
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import synchronizer_pb2_grpc as rpc
from synchronizer_server.fragments.staging import most_pushes, read_header
from synchronizer_server.owners.group import Group
from synchronizer_server.rpc.answers import Context, answer, answers, refuse
from synchronizer_server.rpc.limits import StreamLimits
from synchronizer_server.rpc.refusals import Refusals


class GroupService(rpc.SynchronizerServiceServicer):
    """Serves a group of fragments.

    Args:
        refusals: records refused calls.

    Attributes:
        group: the fragments that are served; None while the owner has no leader.
    """

    def __init__(self, refusals: Refusals) -> None:
        self.group: Group | None = None
        self._limits = StreamLimits(refusals)
        self._limits.num_learners = lambda: self.group.settings.num_learners if self.group else 0

    async def Push(
        self, request_iterator: AsyncIterator[pb.PushRequest], context: Context
    ) -> pb.PushResponse:
        """Receives the payload of a push."""
        return await answer(context, self._push(request_iterator))

    async def Watch(
        self, request: pb.WatchRequest, context: Context
    ) -> AsyncIterator[pb.WatchResponse]:
        """Sends the payload of an update."""
        async for message in answers(context, self._fetch(request)):
            yield message

    async def _push(self, requests: AsyncIterator[pb.PushRequest]) -> pb.PushResponse:
        key, header = await read_header(self._limits, requests)
        group = self._served()
        with self._limits.hold("push", key.learner_id, most_pushes(group.settings.overlap)):
            return await group.push(key, header, requests)

    async def _fetch(self, request: pb.WatchRequest) -> AsyncIterator[pb.WatchResponse]:
        if not request.HasField("fetch"):
            raise _not_leading()
        chunks = self._served().chunks_of(request.fetch)
        yield pb.WatchResponse()  # proves liveness; on a slow link it arrives before any chunk
        for number, message in enumerate(chunks):
            if number == len(chunks) // 2:
                reach(FaultPoint.MID_WATCH)
            yield message

    def _served(self) -> Group:
        if self.group is None:
            raise DilocoError(Reason.UNAVAILABLE, "this owner is not connected to a leader")
        return self.group

    async def _elsewhere(self, request: object, context: Context) -> NoReturn:
        await refuse(context, _not_leading())

    async def _stream_elsewhere(
        self, request_iterator: object, context: Context
    ) -> AsyncIterator[NoReturn]:
        yield await self._elsewhere(request_iterator, context)

    Join = LeaseData = Leave = _elsewhere
    Report = Recover = _stream_elsewhere
    # Only the name of the first argument differs, and gRPC passes it by position.
    OfferBuffers = _elsewhere  # type: ignore[assignment]
    FetchBuffers = _stream_elsewhere  # type: ignore[assignment]


def _not_leading() -> DilocoError:
    why = "this process only owns fragments; give the addresses of leader and standby"
    return DilocoError(Reason.NOT_LEADING, why)
