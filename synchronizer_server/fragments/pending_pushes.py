"""Pushes under way: staged bytes and answers, by key."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from decoupled_diloco.codecs import Stager
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from synchronizer_server.core.events import PushKey
from synchronizer_server.fragments.tensors import Staged


@dataclass(slots=True, eq=False)
class PendingPush:
    """One push, over all the streams that carry it.

    Attributes:
        key: its name.
        encoding: what its header claims.
        stager: bytes received, in wire format; None before the core agreed.
        vector: the same bytes, validated; None before it is whole.
        streams: counts the streams that carried it; only the newest may add bytes.
        number: its name between leader and owner; 0 where the leader sums it.
        is_whole: between those two, whether its payload is dealt with: no more bytes count.
        answer: the response, once there is one.
    """

    key: PushKey
    encoding: types_pb2.Encoding
    stager: Stager | None = None
    vector: Staged | None = None
    streams: int = 0
    number: int = 0
    is_whole: bool = False
    answer: asyncio.Future[pb.PushResponse] = field(
        default_factory=lambda: asyncio.get_running_loop().create_future()
    )

    def settle(self, response: pb.PushResponse) -> None:
        """Answers it; the first answer stands."""
        if not self.answer.done():
            self.answer.set_result(response)
        self.stager = self.vector = None


class PendingPushes:
    """Tickets by key. What is staged is bounded, in total and of each learner: admission by bytes.

    Args:
        max_staged_bytes: bound over all pushes.
        max_peer_bytes: bound over the pushes of one learner.
    """

    def __init__(self, max_staged_bytes: int, max_peer_bytes: int) -> None:
        self._max_staged_bytes = max_staged_bytes
        self._max_peer_bytes = max_peer_bytes
        self._pending_pushes: dict[PushKey, PendingPush] = {}
        self._own_bytes: Counter[str] = Counter()
        self._staged_bytes = 0

    def __iter__(self) -> Iterator[PendingPush]:
        return iter(list(self._pending_pushes.values()))

    def find(self, key: PushKey) -> PendingPush | None:
        """The ticket of a key, if it is under way."""
        return self._pending_pushes.get(key)

    def take(self, key: PushKey, encoding: types_pb2.Encoding) -> PendingPush:
        """The ticket of a key; a new one where none is under way."""
        if key not in self._pending_pushes:
            self._pending_pushes[key] = PendingPush(key, encoding)
        return self._pending_pushes[key]

    def stage(self, transfer: PendingPush, stager: Stager) -> None:
        """Gives a ticket its buffer, whose bytes count until it is dropped."""
        assert self.find(transfer.key) is transfer, "under way"
        transfer.stager = stager
        self._count(transfer.key.learner_id, transfer.encoding.payload_bytes)

    def drop(self, key: PushKey) -> PendingPush | None:
        """Removes a ticket; it is settled after that."""
        transfer = self._pending_pushes.pop(key, None)
        if transfer is not None and transfer.stager is not None:
            self._count(key.learner_id, -transfer.encoding.payload_bytes)
        return transfer

    @contextmanager
    def set_aside(self, learner_id: str, num_bytes: int) -> Iterator[None]:
        """Counts the bytes of a seed, which has no ticket, while it is under way."""
        self._count(learner_id, num_bytes)
        try:
            yield
        finally:
            self._count(learner_id, -num_bytes)

    def _count(self, learner_id: str, num_bytes: int) -> None:
        self._staged_bytes += num_bytes
        self._own_bytes[learner_id] += num_bytes
        if not self._own_bytes[learner_id]:
            del self._own_bytes[learner_id]

    @property
    def staged_bytes(self) -> int:
        """Bytes set aside for pushes under way."""
        return self._staged_bytes

    def has_room(self, learner_id: str, num_bytes: int) -> bool:
        """Whether a push of this size may be staged now; one above a bound goes alone."""
        return all(
            not staged or staged + num_bytes <= most
            for staged, most in (
                (self.staged_bytes, self._max_staged_bytes),
                (self._own_bytes[learner_id], self._max_peer_bytes),
            )
        )
