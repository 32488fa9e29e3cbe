"""Inner state as a stream of safetensors bytes. Neither end holds a serialized copy."""

import hashlib
import itertools
from collections import deque
from collections.abc import AsyncIterator, Iterator, Mapping
from typing import Final, Protocol

import torch
import xxhash

from decoupled_diloco.codecs import CHUNK_BYTES
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.wire import INNER_STATE_CODEC
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from learner_client.core.progress import ProgressMeter
from learner_client.model import safetensors_io
from learner_client.model.safetensors_io import NotedTensors, make_lazy, metadata_for, notes_of
from learner_client.transport.runtime import Runtime

_HASHED_AT_ONCE_BYTES: Final = 32 << 20
_TAKEN_AT_ONCE: Final = 4


class Incoming(Protocol):
    """Receives the payload of one donation, a state of ``num_bytes``."""

    num_bytes: int

    async def take(self, offset: int, data: bytes, runtime: Runtime, /) -> None:
        """Consumes the next chunk. Raises DilocoError."""

    def finish(self) -> NotedTensors:
        """Returns this rank's tensors if all is intact. It may block. Raises DilocoError."""


class OutgoingTensors:
    """Sends a captured state straight from its tensors, and frees each tensor once it is sent.

    Args:
        state: CPU tensors that do not change any more.

    Attributes:
        num_bytes: size of the payload.
        lanes: describes the data that travels in lanes; None if the payload is the whole state.
    """

    lanes: pb.Lanes | None = None

    def __init__(self, state: Mapping[str, torch.Tensor]) -> None:
        metadata = metadata_for(notes_of(state))
        self._views = deque(safetensors_io.iter_slices(make_lazy(state), metadata, CHUNK_BYTES))
        self.num_bytes = sum(map(len, self._views))

    async def describe(self, runtime: Runtime, meter: ProgressMeter, /) -> types_pb2.Encoding:
        """Returns the payload's size and XXH3-128."""
        digest = xxhash.xxh3_128()
        views = self.slices()

        def hash_some() -> bool:
            num_bytes = 0
            while num_bytes < _HASHED_AT_ONCE_BYTES and (view := next(views, None)) is not None:
                digest.update(view)
                num_bytes += len(view)
            return num_bytes > 0

        # Short jobs let pushes and updates use the threads in between.
        while await runtime.offload(hash_some):
            meter.advance()
        return types_pb2.Encoding(
            codec=INNER_STATE_CODEC, payload_bytes=self.num_bytes, digest=digest.digest()
        )

    def slices(self) -> Iterator[memoryview]:
        """Yields the payload without releasing it. It may block."""
        return iter(list(self._views))

    async def chunks(self, runtime: Runtime) -> AsyncIterator[bytes]:
        """Yields the payload once, as `take_chunks`, without blocking the event loop."""
        chunks = self.take_chunks()
        while some := await runtime.offload(lambda: list(itertools.islice(chunks, _TAKEN_AT_ONCE))):
            for chunk in some:
                yield chunk

    def take_chunks(self) -> Iterator[bytes]:
        """Yields the payload once, in chunks of at most ``CHUNK_BYTES``. It may block."""
        while views := self._views:
            taken = []
            room = CHUNK_BYTES
            while views and len(views[0]) <= room:
                taken.append(views.popleft())
                room -= len(taken[-1])
            yield b"".join(taken)

    def discard(self) -> None:
        """Releases what has not been sent."""
        self._views = deque()  # Another thread may still be reading from the old deque.


class IncomingTensors:
    """Receives a payload into the tensors that it describes.

    Args:
        encoding: what the donor's header claims.
        max_bytes: the largest payload that is accepted.
        allocate: provides other memory for the tensors; see ``safetensors_io.Reader``.

    Attributes:
        is_verified: whether the chunks are verified already, so that the payload needs no digest.

    Raises:
        DilocoError: ``CODEC_MISMATCH`` or ``OVERSIZED``.
    """

    def __init__(
        self,
        encoding: types_pb2.Encoding,
        max_bytes: int,
        allocate: safetensors_io.Allocate | None = None,
    ) -> None:
        if encoding.codec != INNER_STATE_CODEC:
            raise DilocoError(
                Reason.CODEC_MISMATCH,
                f"inner state is encoded as {encoding.codec[:40]!r}, not {INNER_STATE_CODEC}",
            )
        if encoding.payload_bytes > max_bytes:
            raise oversized(encoding.payload_bytes, max_bytes)
        self.num_bytes = encoding.payload_bytes
        self._digest = encoding.digest
        xxh3 = xxhash.xxh3_128()
        # A donor of release 0.8.0 announces a SHA-256.
        self._hash = xxh3 if len(self._digest) == xxh3.digest_size else hashlib.sha256()
        self._reader = safetensors_io.Reader(encoding.payload_bytes, allocate)
        self._position = 0
        self.is_verified = False

    async def take(self, offset: int, data: bytes, runtime: Runtime) -> None:
        """Runs `add` off the event loop."""
        await runtime.offload(lambda: self.add(offset, data))

    def add(self, offset: int, data: bytes | memoryview) -> None:
        """Hashes the next chunk, and writes it into the tensors.

        Raises:
            DilocoError: ``OFFSET_MISMATCH``, ``OVERSIZED`` or ``CORRUPT``.
        """
        if offset != self._position:
            raise DilocoError(
                Reason.OFFSET_MISMATCH,
                f"a chunk of inner state starts at byte {offset}, not {self._position}",
            )
        if offset + len(data) > self.num_bytes:
            raise DilocoError(
                Reason.OVERSIZED,
                f"the inner state exceeds the announced {self.num_bytes} bytes",
            )
        if not self.is_verified:
            self._hash.update(data)
        self._position += len(data)
        self._reader.feed(data)

    def finish(self) -> NotedTensors:
        """Returns the tensors if the payload is complete and matches its digest.

        Raises:
            DilocoError: ``TRUNCATED`` or ``CORRUPT``.
        """
        if self._position < self.num_bytes:
            raise DilocoError(
                Reason.TRUNCATED,
                f"inner state ends at byte {self._position} of {self.num_bytes}",
            )
        if not self.is_verified and self._hash.digest() != self._digest:
            raise DilocoError(
                Reason.CORRUPT, f"inner state of {self._position} bytes does not match its digest"
            )
        return self._reader.finish()


def oversized(num_bytes: int, max_bytes: int) -> DilocoError:
    """Returns the error for a state that is larger than the model can have."""
    return DilocoError(Reason.OVERSIZED, f"{num_bytes} bytes of inner state, at most {max_bytes}")
