"""A hand-made watcher that checks every update it gets."""

import asyncio
import contextlib

import grpc
import grpc.aio
import torch

from decoupled_diloco.codecs import get_codec, payload_digest
from decoupled_diloco.errors import DilocoError
from decoupled_diloco.rpc.channel import error_from_rpc
from decoupled_diloco.rpc.wire import version_to
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from decoupled_diloco.values.versions import Version, copy_digest
from tests.support.synchronizer.fake_learner import LoopbackLeader


class FakeWatcher:
    """Applies updates as a learner does, and checks every digest on the way."""

    def __init__(self, fleet: LoopbackLeader, **request: object) -> None:
        self.held: dict[int, tuple[Version, torch.Tensor]] = {}
        self.kinds: list[tuple[int, int]] = []
        self.caught_up: list[types_pb2.Clock] = []
        self.error: DilocoError | None = None
        self._fleet = fleet
        self._request = {"watcher_id": "watcher"} | request
        self._task: asyncio.Task[None] | None = None

    def start(self, held: dict[int, tuple[Version, torch.Tensor]] | None = None) -> FakeWatcher:
        self.held = dict(held or {})
        self.call = self._fleet.stub.Watch(self.request())
        self._task = asyncio.ensure_future(self._run())
        return self

    def request(self) -> pb.WatchRequest:
        messages = [
            types_pb2.FragmentVersion(fragment=i, version=version_to(v))
            for i, (v, _) in self.held.items()
        ]
        return pb.WatchRequest(**self._request, held=messages)

    async def _run(self) -> None:
        try:
            header, payload = None, b""
            async for message in self.call:
                match message.WhichOneof("kind"):
                    case "header":
                        header, payload = message.header, b""
                    case "chunk":
                        assert message.chunk.offset_bytes == len(payload)
                        payload += message.chunk.data
                    case "caught_up":
                        self.caught_up.append(message.caught_up.clock)
                if header is not None and len(payload) == header.encoding.payload_bytes:
                    self._apply(header, payload)
                    header = None
        except grpc.aio.AioRpcError as error:
            self.error = error_from_rpc(error)

    def _apply(self, header: pb.UpdateHeader, payload: bytes) -> None:
        encoding = header.encoding
        assert encoding.digest == payload_digest(payload)
        vector = torch.from_numpy(get_codec(encoding.codec).decode(payload, encoding.num_elements))
        if header.kind == pb.UPDATE_KIND_DELTA:
            version, copy = self.held[header.fragment]
            assert header.base.digest == version.digest
            vector = copy + vector
        result = header.result
        assert copy_digest(memoryview(vector.numpy().tobytes())) == result.digest
        version = Version(result.term, result.global_step, result.digest)
        self.held[header.fragment] = version, vector
        self.kinds.append((header.fragment, header.kind))

    def follows(self) -> bool:
        """Whether it holds what is published, bit for bit."""
        ours = {i: (v.digest, t.numpy().tobytes()) for i, (v, t) in self.held.items()}
        published = {i: (v.digest, data) for i, (v, data) in self._fleet.published().items()}
        return bool(published) and ours == published

    async def stop(self) -> None:
        self.call.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await self._task
