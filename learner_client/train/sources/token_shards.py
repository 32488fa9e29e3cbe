"""Reads token shards of NumPy, llm.c, Megatron and datatrove, and nanoGPT's bare ids."""

import io
import math
import posixpath
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from decoupled_diloco.errors import UsageError
from learner_client.train.sources.streams import DataFile, IncompleteFileError, OnBytes, unreadable

MAX_VOCAB_SIZE: Final = 1 << 24
AUTO: Final = "auto"
TOKEN_DTYPES: Final = (AUTO, "uint8", "uint16", "int16", "uint32", "int32", "uint64", "int64")
BLOCK_TOKENS: Final = 1 << 18
"""Ids that are read together. An indexed corpus stores a digest of each such block."""

Ids = npt.NDArray[np.integer[Any]]

_NPY_MAGIC: Final = b"\x93NUMPY"
_LLMC_HEADER_BYTES: Final = 1024
_LLMC_DTYPES: Final = {20240520: "<u2", 20240801: "<u4"}
"""By the magic number of llm.c's GPT-2 and Llama 3 shards."""
_LLMC_BENCHMARK: Final = 20240522
_LARGEST_USUAL_ID: Final = 1 << 20
_LOWEST_PADDING: Final = -100
_MEGATRON_MAGIC: Final = b"MMIDIDX\0\0"
_MEGATRON_HEADER: Final = struct.Struct("<9sQBQQ")
"""Magic, version, code of the type, sequences and documents."""
_MEGATRON_DTYPES: Final = {1: "<u1", 2: "<i1", 3: "<i2", 4: "<i4", 5: "<i8", 8: "<u2"}


@dataclass(frozen=True, slots=True)
class ShardLayout:
    """Where the ids of a shard are.

    Attributes:
        offset: bytes before the first id.
        num_tokens: the count in the header or index, or None without either.
    """

    dtype: np.dtype[Any]
    offset: int = 0
    num_tokens: int | None = None


def index_name(file: DataFile) -> str:
    """Returns the name that the index of a shard has, with datatrove or else with Megatron."""
    name = posixpath.basename(file.name)
    stem = name[: name.lower().rindex(file.suffix)]
    return stem + (".ds.index" if file.suffix == ".ds" else ".idx")


def is_index(file: DataFile) -> bool:
    """Whether a file is an index of datatrove or Megatron."""
    return file.name.endswith(".ds.index") or file.head().startswith(_MEGATRON_MAGIC)


def index_of(file: DataFile) -> DataFile | None:
    """Returns the index beside a shard, if it has one."""
    return file.sibling(index_name(file)) if file.suffix in {".bin", ".ds"} else None


def layout_of(file: DataFile, token_dtype: str = AUTO) -> ShardLayout:
    """Takes the layout from the header, the index, ``token_dtype`` or the values, in that order.

    Raises:
        UsageError: DATA_BINARY if the file is incomplete, does not hold token ids, or leaves their
            width uncertain.
    """
    head = file.head()
    if head.startswith(b"LITPKDS"):
        raise unreadable(file.name, "is a packed dataset of LitGPT; save its ids as .npy")
    if head.startswith(_NPY_MAGIC):
        return _npy_layout(file, head)
    magic = int.from_bytes(head[:4], "little") if len(head) >= _LLMC_HEADER_BYTES else 0
    if magic == _LLMC_BENCHMARK:
        raise unreadable(file.name, "is a benchmark of llm.c, not training data; leave it out")
    if magic in _LLMC_DTYPES:
        (num_tokens,) = struct.unpack_from("<I", head, 8)
        return ShardLayout(np.dtype(_LLMC_DTYPES[magic]), _LLMC_HEADER_BYTES, num_tokens)
    index = index_of(file)
    if index and file.suffix == ".bin":
        return _megatron_layout(index)
    if not head:
        raise IncompleteFileError(file.name, "it is empty", "download it again, or remove it")
    is_given = token_dtype != AUTO
    dtype = np.dtype(token_dtype).newbyteorder("<") if is_given else _evident_dtype(file, head)
    # The size does not give the width of datatrove's ids: half a uint32 shard would pass as uint16.
    return ShardLayout(dtype, 0, _datatrove_length(index) if index else None)


def _megatron_layout(index: DataFile) -> ShardLayout:
    """Reads an index of int32 lengths and int64 byte offsets. Its last sequence ends the shard."""
    start = _MEGATRON_HEADER.size
    try:
        magic, version, code, count, _ = _MEGATRON_HEADER.unpack(index.read_range(0, start))
        if (magic, version) != (_MEGATRON_MAGIC, 1) or code not in _MEGATRON_DTYPES:
            raise unreadable(
                index.name, "is not a Megatron index of token ids; remove it and give --token-dtype"
            )
        dtype = np.dtype(_MEGATRON_DTYPES[code])
        if not count:
            return ShardLayout(dtype, 0, 0)
        (length,) = struct.unpack("<i", index.read_range(start + 4 * count - 4, 4))
        (offset,) = struct.unpack("<q", index.read_range(start + 12 * count - 8, 8))
    except struct.error as error:
        raise IncompleteFileError(index.name, "it is cut off") from error
    return ShardLayout(dtype, 0, offset // dtype.itemsize + length)


def _datatrove_length(index: DataFile) -> int:
    """Reads an index that holds the end of each document, in tokens, as uint64."""
    if not index.size or index.size % 8:
        raise IncompleteFileError(index.name, "it is cut off")
    return int.from_bytes(index.read_range(index.size - 8, 8), "little")


def _evident_dtype(file: DataFile, head: bytes) -> np.dtype[Any]:
    """Returns the only type under which the first bytes look like token ids."""
    pairs = np.frombuffer(head, "<u2", len(head) // 2)
    if not pairs.any():
        raise unknown_width(file, "it begins with zeros, like an incomplete download")
    # Read with too wide a type, two or four ids combine into a number that no vocabulary reaches.
    # Ids that are all below 16 do not, but neither do they leave every second place zero.
    if len(head) >= 8 and (pairs.max() >= 16 or not pairs[1::2].any()):
        for dtype in map(np.dtype, ("<i8", "<i4")):
            ids = np.frombuffer(head, dtype, len(head) // dtype.itemsize)
            if ids.min() >= _LOWEST_PADDING and ids.max() < _LARGEST_USUAL_ID:
                return dtype
        if np.mean(pairs[1::2] < 16) > 0.75 and np.mean(pairs[::2] < 16) < 0.4 and len(ids) > 64:
            raise unknown_width(file, "it looks like 32-bit ids behind an unknown header")
    if _looks_like_bytes(pairs[pairs != 0]):  # Padding is alike in both bytes.
        raise unknown_width(file, "it looks like 8-bit values")
    return np.dtype("<u2")


def _looks_like_bytes(pairs: Ids) -> bool:
    """Whether the low and high bytes have one uneven distribution, which those of ids have not."""
    low, high = (np.bincount(x, minlength=256) for x in (pairs & 255, pairs >> 8))
    both = low + high
    chi_square = ((low - high) ** 2 / np.maximum(both, 1)).sum()
    is_uneven = (both * (both - 1)).sum() > both.sum() ** 2 / 128
    return bool(len(pairs) >= 128 and is_uneven and chi_square < 1.5 * np.count_nonzero(both) + 10)


def unknown_width(file: DataFile, why: str) -> UsageError:
    """Returns the error for bare ids whose type cannot be told."""
    remedy = "if it holds nothing but token ids, give their type with --token-dtype"
    return unreadable(file.name, f"has ids of an uncertain width: {why}; {remedy}")


def _npy_layout(file: DataFile, head: bytes) -> ShardLayout:
    stream = io.BytesIO(head)
    npy = np.lib.format
    try:
        is_short = npy.read_magic(stream) == (1, 0)
        read_header = npy.read_array_header_1_0 if is_short else npy.read_array_header_2_0
        shape, is_column_major, dtype = read_header(stream)
    except ValueError as error:
        raise unreadable(file.name, f"has a damaged header ({error}); write it again") from error
    if dtype.kind not in "iu":
        raise unreadable(file.name, f"holds {dtype} values; save token ids as integers")
    if is_column_major and len(shape) > 1:
        raise unreadable(file.name, "is in Fortran order; save numpy.ascontiguousarray of it")
    return ShardLayout(dtype, stream.tell(), math.prod(shape))


def read_ids(file: DataFile, layout: ShardLayout, on_bytes: OnBytes | None = None) -> Iterator[Ids]:
    """Yields the ids of a shard in blocks of `BLOCK_TOKENS`. A matrix is read row by row.

    Raises:
        UsageError: DATA_BINARY for a length that contradicts the layout; and as `DataFile.open`.
    """
    width = layout.dtype.itemsize
    num_tokens = 0
    with file.open(on_bytes) as stream:
        stream.read(layout.offset)
        while chunk := stream.read(BLOCK_TOKENS * width):
            if len(chunk) % width:
                raise IncompleteFileError(file.name, f"it ends inside a {layout.dtype.name} id")
            ids = np.frombuffer(chunk, layout.dtype)
            num_tokens += len(ids)
            yield ids
    if layout.num_tokens not in {None, num_tokens}:
        witness = "header" if layout.offset else "index"
        raise IncompleteFileError(
            file.name, f"it holds {num_tokens} tokens where its {witness} says {layout.num_tokens}"
        )
