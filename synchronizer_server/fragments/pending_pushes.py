"""Tracks the pushes in flight, with their staged bytes and their answers."""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from decoupled_diloco.codecs import Stager
from decoupled_diloco.kernels import Doubles, Vector
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from synchronizer_server.core.events import Event, PushKey
from synchronizer_server.fragments.merger import ValidatedGradient


@dataclass(slots=True, eq=False)
class PendingPush:
    """One push, which may span several streams if it is resumed.

    Attributes:
        key: identifies the push.
        encoding: the encoding that its header announces.
        report: receives the events about this push. For a learner's push, they go to the core.
        stager: the received bytes in wire format; None until the core admits the push.
        vector: the validated payload; None until it is complete.
        norms: the norms of its units once it is validated, fp64 [units].
        norm: its L2 norm likewise.
        sample: its sampled elements likewise.
        frozen: indices of the pieces that its header states to be frozen.
        room: completes when its bytes are reserved; None until it asks for room.
        streams: counts the streams that carried it; only the newest may add bytes.
        num_holders: the processes over which its bytes are spread.
        is_announced: whether its ranges are expected on streams of their own.
        is_whole: whether the payload is complete.
        answer: the response, once there is one.
    """

    key: PushKey
    encoding: types_pb2.Encoding
    report: Callable[[Event], object] = lambda _: None
    stager: Stager | None = None
    vector: ValidatedGradient | None = None
    norms: Doubles | None = None
    norm: float = 0.0
    sample: Vector | None = None
    frozen: frozenset[int] = frozenset()
    room: asyncio.Future[None] | None = None
    streams: int = 0
    num_holders: int = 1
    is_announced: bool = False
    is_whole: bool = False
    answer: asyncio.Future[pb.PushResponse] = field(default_factory=asyncio.Future)

    @property
    def room_bytes(self) -> int:
        """The staging room that it takes in each process that holds it."""
        return self.encoding.payload_bytes // self.num_holders

    def settle(self, response: pb.PushResponse) -> None:
        """Answers the push and frees its payload. The first answer is kept."""
        if not self.answer.done():
            self.answer.set_result(response)
        self.stager = self.vector = None


class PendingPushes:
    """The pushes in flight by key, with bounds on staged bytes in total and per learner.

    Pushes that do not fit wait for room in the order of their arrival.

    Args:
        max_staged_bytes: bound over all pushes.
        max_peer_bytes: bound over the pushes of one learner.
    """

    def __init__(self, max_staged_bytes: int, max_peer_bytes: int) -> None:
        self._max_staged_bytes = max_staged_bytes
        self._max_peer_bytes = max_peer_bytes
        self._pending_pushes: dict[PushKey, PendingPush] = {}
        self._waiting: dict[PendingPush, asyncio.Future[None]] = {}
        self._own_bytes: Counter[str] = Counter()
        self.staged_bytes = 0
        """Bytes reserved for pushes in flight."""

    def __iter__(self) -> Iterator[PendingPush]:
        return iter(list(self._pending_pushes.values()))

    def find(self, key: PushKey) -> PendingPush | None:
        """Returns the push with this key, if it is in flight."""
        return self._pending_pushes.get(key)

    def take(
        self,
        key: PushKey,
        encoding: types_pb2.Encoding,
        report: Callable[[Event], object] = lambda _: None,
    ) -> PendingPush:
        """Returns the push with this key, creating it if necessary."""
        if key not in self._pending_pushes:
            self._pending_pushes[key] = PendingPush(key, encoding, report)
        return self._pending_pushes[key]

    def reserve(self, transfer: PendingPush) -> asyncio.Future[None]:
        """Queues a push for room, once. Returns `PendingPush.room`, which may be complete already.

        The push keeps its place if its stream breaks. Its bytes count until it is dropped.
        """
        assert self.find(transfer.key) is transfer, "the push is in flight"
        if transfer.room is None:
            transfer.room = self._waiting[transfer] = asyncio.Future()
            self._admit()
        return transfer.room

    def drop(self, key: PushKey) -> PendingPush | None:
        """Removes a push and passes its room on. The caller settles it afterwards."""
        transfer = self._pending_pushes.pop(key, None)
        if transfer is not None and transfer.room is not None:
            if self._waiting.pop(transfer, None) is None:
                self._count(key.learner_id, -transfer.room_bytes)
            self._admit()
        return transfer

    def _admit(self) -> None:
        admitted = []
        for transfer in self._waiting:
            name = transfer.key.learner_id
            if not _fits(self._own_bytes[name], transfer.room_bytes, self._max_peer_bytes):
                continue  # it waits for its learner's other pushes, which need delay no one else
            if not _fits(self.staged_bytes, transfer.room_bytes, self._max_staged_bytes):
                break  # smaller pushes must not overtake it for ever
            self._count(name, transfer.room_bytes)
            admitted.append(transfer)
        for transfer in admitted:
            self._waiting.pop(transfer).set_result(None)

    @contextmanager
    def set_aside(self, learner_id: str, num_bytes: int) -> Iterator[None]:
        """Counts the bytes of a seed, which never waits for room, while it is in flight."""
        self._count(learner_id, num_bytes)
        try:
            yield
        finally:
            self._count(learner_id, -num_bytes)
            self._admit()

    def _count(self, learner_id: str, num_bytes: int) -> None:
        self.staged_bytes += num_bytes
        self._own_bytes[learner_id] += num_bytes
        if not self._own_bytes[learner_id]:
            del self._own_bytes[learner_id]

    def has_room(self, learner_id: str, num_bytes: int) -> bool:
        """Whether a push of this size fits now. One that exceeds a bound is admitted alone."""
        fits_own = _fits(self._own_bytes[learner_id], num_bytes, self._max_peer_bytes)
        return fits_own and _fits(self.staged_bytes, num_bytes, self._max_staged_bytes)


def _fits(staged_bytes: int, num_bytes: int, most_bytes: int) -> bool:
    return not staged_bytes or staged_bytes + num_bytes <= most_bytes
