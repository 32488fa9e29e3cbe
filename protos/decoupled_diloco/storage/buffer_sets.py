"""A model's persistent buffers as one payload, as it is sent and stored.

Buffers are not merged and are not part of the layout. The run keeps one learner's set at a time.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, Self

import safetensors
import safetensors.torch
import torch

from decoupled_diloco.codecs import Stager, chunk_messages
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.wire import check_count, malformed
from decoupled_diloco.storage.store_format import STORE_FORMAT, seal, unseal
from decoupled_diloco.v1 import buffers_pb2, types_pb2
from decoupled_diloco.values.versions import DIGEST_BYTES, digest_of

MAX_PAYLOAD_BYTES: Final = 256 << 20
"""Largest set, names included."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BufferSet:
    """The persistent buffers of one learner at one moment.

    Attributes:
        global_step: the learner's global step when they were copied.
        payload: safetensors, by the names of the model's ``state_dict``.
        digest: SHA-256 of the payload.
    """

    global_step: int
    payload: bytes = field(repr=False)
    digest: bytes

    @classmethod
    def of(
        cls, tensors: Mapping[str, torch.Tensor], global_step: int, omitted: Sequence[str] = ()
    ) -> Self:
        """Encodes contiguous CPU tensors; ``omitted`` names the buffers that were left out."""
        metadata = {"omitted": json.dumps(list(omitted))} if omitted else None
        payload = safetensors.torch.save(dict(tensors), metadata)
        return cls(global_step=global_step, payload=payload, digest=digest_of(payload))

    def header(self) -> buffers_pb2.BufferHeader:
        """The message that announces it."""
        return buffers_pb2.BufferHeader(
            global_step=self.global_step, payload_bytes=len(self.payload), digest=self.digest
        )

    def messages(self) -> Iterator[buffers_pb2.FetchBuffersResponse]:
        """Its header, then its chunks."""
        yield buffers_pb2.FetchBuffersResponse(header=self.header())
        yield from chunk_messages(buffers_pb2.FetchBuffersResponse, self.payload)

    def decode(self) -> tuple[dict[str, torch.Tensor], tuple[str, ...]]:
        """Returns the tensors by name, and the names of the buffers that were left out.

        Raises:
            DilocoError: MALFORMED.
        """
        try:
            tensors = safetensors.torch.load(self.payload)
            header = json.loads(self.payload[8 : 8 + int.from_bytes(self.payload[:8], "little")])
            omitted = json.loads((header.get("__metadata__") or {}).get("omitted", "[]"))
            return tensors, tuple(map(str, omitted))
        except (
            safetensors.SafetensorError,
            ValueError,
            KeyError,
            TypeError,
            RuntimeError,
        ) as error:
            raise DilocoError(
                Reason.MALFORMED, f"the buffers are not valid safetensors ({str(error)[:200]})"
            ) from error

    def file_parts(self) -> tuple[bytes, bytes]:
        """The contents of its file in a store: a sealed line of JSON, then the payload."""
        facts = {"global_step": self.global_step, "sha256": self.digest.hex()}
        return seal({"format": STORE_FORMAT, **facts}), self.payload

    @classmethod
    def from_file(cls, data: bytes, path: object) -> Self:
        """Reads and checks what `file_parts` wrote to ``path``.

        Raises:
            DilocoError: STORE_CORRUPT, STORE_TOO_NEW.
        """
        line, newline, payload = data.partition(b"\n")
        digest = digest_of(payload)
        try:
            facts = unseal(line + newline)
            if digest.hex() != facts.get("sha256"):
                raise DilocoError(Reason.STORE_CORRUPT, "its SHA-256 differs from the recorded one")
        except DilocoError as error:
            raise DilocoError(
                error.reason,
                f"{path} cannot be used: {error.message}; restore it from a backup, or remove it "
                "to continue without the model's buffers",
                path=path,
            ) from error
        return cls(global_step=facts["global_step"], payload=payload, digest=digest)


class BufferReceiver:
    """Puts a set together from its chunks.

    Raises:
        DilocoError: MALFORMED or OVERSIZED for a header that cannot be right.
    """

    def __init__(self, header: buffers_pb2.BufferHeader) -> None:
        check_count(header.global_step, "the global step of buffers")
        if len(header.digest) != DIGEST_BYTES or not header.payload_bytes:
            raise malformed("buffers without a payload or its SHA-256")
        self._header = header
        self._stager = Stager(header.payload_bytes, header.digest, MAX_PAYLOAD_BYTES)

    def add(self, chunk: types_pb2.Chunk) -> BufferSet | None:
        """Takes the next chunk; returns the set once it is complete and matches its digest.

        Raises:
            DilocoError: MALFORMED, OFFSET_MISMATCH, OVERSIZED, CORRUPT.
        """
        header, data = self._header, chunk.data
        if not data:
            raise malformed("an empty chunk of buffers")
        self._stager.add(chunk.offset_bytes, data)
        if self._stager.num_bytes < header.payload_bytes:
            return None
        payload = bytes(self._stager.finish())
        return BufferSet(global_step=header.global_step, payload=payload, digest=header.digest)


def newly_non_finite(
    tensors: Mapping[str, torch.Tensor], before: Mapping[str, torch.Tensor]
) -> list[str]:
    """Names of the tensors with NaN or infinity in a place where ``before`` has a finite value.

    A mask that has always held ``-inf`` is not among them. For a tensor without a predecessor of
    the same shape, only NaN counts.
    """
    found = []
    for name, tensor in tensors.items():
        if not (tensor.is_floating_point() or tensor.is_complex()):
            continue
        values = _comparable(tensor)
        is_finite = values.isfinite()
        if is_finite.all():
            continue
        old = before.get(name)
        if old is None or old.shape != tensor.shape:
            is_new = values.isnan()
        else:
            is_new = ~is_finite & _comparable(old).isfinite()
        if is_new.any():
            found.append(name)
    return found


def _comparable(tensor: torch.Tensor) -> torch.Tensor:
    """``isfinite`` is not implemented for the 8-bit floats."""
    return tensor.float() if tensor.element_size() == 1 else tensor
