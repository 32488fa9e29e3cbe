"""Receives a shard's answer to the fetch of a range, on a learner, a relay or the leader."""

from typing import Final

from decoupled_diloco.codecs import Stager, get_codec
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.kernels import Coded
from decoupled_diloco.layout import Range
from decoupled_diloco.rpc.wire import malformed, version_to
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.values.versions import Version

_MAX_DELTAS: Final = 64


def range_request(
    watcher_id: str, fragment: int, shard: int, held: Version | None, result: Version
) -> pb.FetchRangeRequest:
    """Returns the request for the updates that bring a range from ``held`` to ``result``."""
    wanted = pb.RangeRequest(
        shard=shard,
        fragment=fragment,
        held=None if held is None else version_to(held),
        result=version_to(result),
    )
    return pb.FetchRangeRequest(watcher_id=watcher_id, range=wanted)


class RangeUpdate:
    """Collects one or more deltas of a range, or its whole published copy.

    Attributes:
        part: the range.
        is_full: whether it is the whole copy.
        num_bytes: the bytes received so far.
    """

    def __init__(self, part: Range) -> None:
        self.part = part
        self.is_full = False
        self.num_bytes = 0
        self._payloads: list[tuple[pb.UpdateHeader, Stager]] = []

    def take(self, response: pb.WatchResponse) -> None:
        """Adds the next message. Raises DilocoError if it is invalid."""
        kind = response.WhichOneof("kind")
        if kind == "header":
            self._begin(response.header)
        elif kind == "chunk":
            if not self._payloads:
                raise malformed("a chunk came before the header of its range")
            data = response.chunk.data  # every access copies
            _, stager = self._payloads[-1]
            stager.add(response.chunk.offset_bytes, data)
            self.num_bytes += len(data)

    def _begin(self, header: pb.UpdateHeader) -> None:
        is_full = header.kind == pb.UPDATE_KIND_FULL
        encoding = header.encoding
        if self._payloads and (is_full or self.is_full or len(self._payloads) >= _MAX_DELTAS):
            raise malformed("a range came with too many payloads")
        if is_full and encoding.codec != "fp32":
            raise malformed(f"a whole range came in codec {encoding.codec[:40]!r}")
        _, most = get_codec(encoding.codec).payload_bounds(self.part.num_elements)
        stager = Stager(encoding.payload_bytes, encoding.digest, most, adopts=True)
        self._payloads.append((header, stager))
        self.is_full = is_full

    def check_complete(self) -> None:
        """Raises DilocoError TRUNCATED if the stream ended early."""
        if not self._payloads or not all(stager.is_whole for _, stager in self._payloads):
            raise DilocoError(Reason.TRUNCATED, "the stream of a range ended early")

    def payloads(self) -> list[tuple[pb.UpdateHeader, memoryview]]:
        """Returns the headers and the verified payloads in order. Raises DilocoError CORRUPT."""
        return [(header, stager.finish()) for header, stager in self._payloads]

    def vectors(self) -> list[Coded]:
        """Verifies and returns the payloads in order. It may decompress: not for the event loop.

        Raises:
            DilocoError: a payload is invalid.
        """
        size = self.part.num_elements
        return [get_codec(head.encoding.codec).view(data, size) for head, data in self.payloads()]
