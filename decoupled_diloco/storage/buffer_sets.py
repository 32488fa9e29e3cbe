"""A model's persistent buffers as one payload, as it is sent, averaged and stored.

Buffers are not part of the layout. The run keeps one set at a time. Its metadata also describes the
model for exports, because that may change while the run's own description cannot.
"""

import dataclasses
import json
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Self

import numpy as np
import safetensors
from numpy.typing import NDArray

from decoupled_diloco.codecs import Stager, chunk_messages
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.wire import check_count, malformed
from decoupled_diloco.storage.store_format import STORE_FORMAT, seal, unseal
from decoupled_diloco.v1 import buffers_pb2, types_pb2
from decoupled_diloco.values.versions import DIGEST_BYTES, digest_of

MAX_PAYLOAD_BYTES: Final = 256 << 20
"""Largest set, names included."""

FloatArrays = Mapping[str, NDArray[Any]]
"""By name, the buffers that can hold NaN or infinity."""


_DTYPES: Final = {
    "BOOL": "u1", "U8": "u1", "I8": "i1", "U16": "<u2", "I16": "<i2", "U32": "<u4", "I32": "<i4",
    "U64": "<u8", "I64": "<i8", "F16": "<f2", "F32": "<f4", "F64": "<f8", "C64": "<c8",
}  # fmt: skip
_NAN_BYTES: Final = {
    "F8_E4M3": (0x7F, 0xFF),
    "F8_E4M3FNUZ": (0x80,),
    "F8_E5M2FNUZ": (0x80,),
    "F8_E8M0": (0xFF,),
}
"""The codes for NaN of the 8-bit floats that have no infinity."""

_AVERAGED: Final = {"F16": "<f2", "BF16": "<u2", "F32": "<f4", "F64": "<f8"}


class BufferMean:
    """The weighted mean of the floating-point buffers that sets name as merged.

    Unlike an outer step, a mean never leaves the range of its inputs, so counts and variances stay
    positive. Equal values keep their bits.

    Args:
        first: a valid set. It decides which buffers are averaged, and gives all others.
    """

    def __init__(self, first: BufferSet) -> None:
        self._first = first
        self._specs = _averaged_specs(first)
        self._means: dict[str, NDArray[Any]] = {}
        self._weights: dict[str, int] = {}

    def add(self, buffers: BufferSet, weight: int) -> None:
        """Adds a valid set with a positive weight. Buffers unlike the first set's are skipped."""
        arrays = buffers.float_arrays()
        for name, spec in _averaged_specs(buffers).items():
            known = self._specs.get(name, {})
            if any(known.get(key) != spec[key] for key in ("dtype", "shape")):
                continue
            values = arrays[name].astype(np.promote_types(arrays[name].dtype, np.float32))
            mean = self._means.get(name, values)
            self._weights[name] = total = self._weights.get(name, 0) + weight
            with np.errstate(invalid="ignore", over="ignore"):
                moved = mean + (values - mean) * values.dtype.type(weight / total)
            # A mask keeps its infinities.
            self._means[name] = np.where(np.isfinite(moved) & (values != mean), moved, mean)

    def result(self) -> BufferSet:
        """Returns the first set with the means in place of its merged buffers."""
        payload = bytearray(self._first.payload)
        start = self._first.data_offset
        for name, mean in self._means.items():
            spec = self._specs[name]
            begin, end = spec["data_offsets"]
            values = _to_bfloat16(mean) if spec["dtype"] == "BF16" else mean
            payload[start + begin : start + end] = values.astype(_AVERAGED[spec["dtype"]]).tobytes()
        data = bytes(payload)
        return dataclasses.replace(self._first, payload=data, digest=digest_of(data))


def _averaged_specs(buffers: BufferSet) -> dict[str, dict[str, Any]]:
    specs = buffers.specs()
    found = {name: specs[name] for name in buffers.merged() if name in specs}
    return {name: spec for name, spec in found.items() if spec["dtype"] in _AVERAGED}


def _to_bfloat16(values: NDArray[Any]) -> NDArray[Any]:
    """Returns the upper halves of fp32 values, rounded to the nearest and in a tie to even."""
    bits = values.reshape(-1).view(np.uint32).astype(np.uint64)
    return np.right_shift(bits + 0x7FFF + ((bits >> 16) & 1), 16).astype(np.uint16)


@dataclass(frozen=True, slots=True, kw_only=True)
class BufferSet:
    """The persistent buffers of a model at one moment.

    Attributes:
        global_step: the learner's global step when they were copied.
        payload: safetensors, by the names of the model's ``state_dict``.
        digest: SHA-256 of the payload.
        constants: the CRC-32 of the names of those that have the script's values; None if unknown.
    """

    global_step: int
    payload: bytes = field(repr=False)
    digest: bytes
    constants: frozenset[int] | None = None

    def header(self) -> buffers_pb2.BufferHeader:
        """The message that announces it."""
        header = buffers_pb2.BufferHeader(
            global_step=self.global_step, payload_bytes=len(self.payload), digest=self.digest
        )
        if self.constants is not None:
            header.constants.CopyFrom(buffers_pb2.ConstantBuffers(name_checksums=self.constants))
        return header

    def messages(self) -> Iterator[buffers_pb2.FetchBuffersResponse]:
        """Its header, then its chunks."""
        yield buffers_pb2.FetchBuffersResponse(header=self.header())
        yield from chunk_messages(buffers_pb2.FetchBuffersResponse, self.payload)

    @property
    def data_offset(self) -> int:
        """Position in the payload at which the tensors begin."""
        return 8 + int.from_bytes(self.payload[:8], "little")

    def specs(self) -> dict[str, dict[str, Any]]:
        """Returns ``dtype``, ``shape`` and ``data_offsets`` by name. The payload must be valid."""
        header = json.loads(self.payload[8 : self.data_offset])
        return {name: spec for name, spec in header.items() if name != "__metadata__"}

    def omitted(self) -> tuple[str, ...]:
        """Returns the names of the buffers that were left out.

        Raises:
            DilocoError: MALFORMED.
        """
        return self._listed("omitted")

    def merged(self) -> tuple[str, ...]:
        """Returns the names of the buffers that are merged. Raises as `omitted`."""
        return self._listed("merged")

    def export_names(self) -> str:
        """Returns the learner's `ExportNames` as JSON; empty without any. Raises as `omitted`."""
        return self._metadata("export", "", str)

    def _listed(self, key: str) -> tuple[str, ...]:
        return self._metadata(key, "[]", lambda text: tuple(map(str, json.loads(text))))

    def _metadata[Value](self, key: str, default: str, parse: Callable[[str], Value]) -> Value:
        try:
            header = json.loads(self.payload[8 : self.data_offset])
            return parse((header.get("__metadata__") or {}).get(key, default))
        except (ValueError, TypeError, AttributeError, RecursionError) as error:
            raise not_safetensors(error) from error

    def float_arrays(self) -> FloatArrays:
        """Validates the payload without PyTorch, and returns its input for `newly_non_finite`.

        Raises:
            DilocoError: MALFORMED.
        """
        self.omitted()
        self.merged()
        try:
            tensors = safetensors.deserialize(self.payload)  # type: ignore[no-untyped-call]
            arrays = {
                name: _array_of(tensor["dtype"], tensor["data"]).reshape(tensor["shape"])
                for name, tensor in tensors
            }
        except (safetensors.SafetensorError, ValueError, KeyError, OverflowError) as error:
            raise not_safetensors(error) from error
        return {name: array for name, array in arrays.items() if array.dtype.kind in "fc"}

    def file_parts(self) -> tuple[bytes, bytes]:
        """The contents of its file in a store: a sealed line of JSON, then the payload."""
        facts = {"global_step": self.global_step, "sha256": self.digest.hex()}
        known = {} if self.constants is None else {"constants": sorted(self.constants)}
        return seal({"format": STORE_FORMAT, **facts, **known}), self.payload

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
        constants = frozenset(facts["constants"]) if "constants" in facts else None
        return cls(
            global_step=facts["global_step"], payload=payload, digest=digest, constants=constants
        )


def constants_in(header: buffers_pb2.BufferHeader) -> frozenset[int] | None:
    """Returns the `BufferSet.constants` that a header announces."""
    return frozenset(header.constants.name_checksums) if header.HasField("constants") else None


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
        header = self._header
        if not (data := chunk.data):
            raise malformed("an empty chunk of buffers")
        self._stager.add(chunk.offset_bytes, data)
        if not self._stager.is_whole:
            return None
        return BufferSet(
            global_step=header.global_step,
            payload=bytes(self._stager.finish()),
            digest=header.digest,
            constants=constants_in(header),
        )


def not_safetensors(error: Exception) -> DilocoError:
    """Returns the error for a payload that cannot be decoded."""
    return DilocoError(
        Reason.MALFORMED, f"the buffers are not valid safetensors ({str(error)[:200]})"
    )


def _array_of(dtype: str, data: bytes) -> NDArray[Any]:
    """Returns an array that has NaN and infinity where the tensor has them."""
    if dtype in _NAN_BYTES:
        is_nan = np.isin(np.frombuffer(data, dtype="u1"), _NAN_BYTES[dtype])
        return np.where(is_nan, np.float16("nan"), np.float16(0))
    if dtype == "F8_E5M2":  # the upper half of an fp16
        return np.frombuffer(np.frombuffer(data, dtype="u1").astype("<u2") << 8, dtype="<f2")
    if dtype == "BF16":  # the upper half of an fp32
        return np.frombuffer(np.frombuffer(data, dtype="<u2").astype("<u4") << 16, dtype="<f4")
    return np.frombuffer(data, dtype=_DTYPES[dtype])


def newly_non_finite(arrays: FloatArrays, before: FloatArrays) -> list[str]:
    """Names of the buffers with NaN or infinity in a place where ``before`` has a finite value.

    A mask that has always held ``-inf`` is not among them. For a buffer without a predecessor of
    the same shape, only NaN counts.
    """
    found = []
    for name, values in arrays.items():
        is_finite = np.isfinite(values)
        if is_finite.all():
            continue
        old = before.get(name)
        is_alike = old is not None and old.shape == values.shape
        if (~is_finite & np.isfinite(before[name]) if is_alike else np.isnan(values)).any():
            found.append(name)
    return found
