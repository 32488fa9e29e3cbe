"""Reads pre-tokenized shards: ``.npy``, llm.c's ``.bin``, and bare ids as nanoGPT writes them."""

from __future__ import annotations

import io
import math
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from learner_client.train.sources.streams import DataFile, IncompleteFileError, OnBytes, unreadable

MAX_VOCAB_SIZE: Final = 1 << 24

_NPY_MAGIC: Final = b"\x93NUMPY"
_LLMC_HEADER_BYTES: Final = 1024
_LLMC_DTYPES: Final = {20240520: "<u2", 20240801: "<u4"}
"""By the magic number of llm.c's GPT-2 and Llama 3 shards."""
_LLMC_BENCHMARK: Final = 20240522
_LARGEST_USUAL_ID: Final = 1 << 20
_CHUNK_TOKENS: Final = 1 << 20


@dataclass(frozen=True, slots=True)
class ShardLayout:
    """Where the ids of a shard are.

    Attributes:
        dtype: type of an id.
        offset: bytes before the first id.
        num_tokens: the count in the header, or None without a header.
    """

    dtype: np.dtype[Any]
    offset: int = 0
    num_tokens: int | None = None


def has_header(head: bytes) -> bool:
    """Whether a file begins with the header of NumPy or llm.c."""
    return head.startswith(_NPY_MAGIC) or _llmc_magic(head) in {*_LLMC_DTYPES, _LLMC_BENCHMARK}


def _llmc_magic(head: bytes) -> int:
    return int.from_bytes(head[:4], "little") if len(head) >= _LLMC_HEADER_BYTES else 0


def layout_of(file: DataFile) -> ShardLayout:
    """Reads the header of a shard, or infers the width of its ids.

    Raises:
        UsageError: DATA_BINARY if the file does not hold token ids.
    """
    head = file.head()
    if head.startswith(_NPY_MAGIC):
        return _npy_layout(file, head)
    magic = _llmc_magic(head)
    if magic == _LLMC_BENCHMARK:
        raise unreadable(file.name, "is a benchmark of llm.c, not training data; leave it out")
    if magic in _LLMC_DTYPES:
        (num_tokens,) = struct.unpack_from("<I", head, 8)
        return ShardLayout(np.dtype(_LLMC_DTYPES[magic]), _LLMC_HEADER_BYTES, num_tokens)
    # Read with too wide a type, two or four ids combine into a number that no vocabulary reaches.
    # That does not hold if all ids are below 16, so such a shard counts as nanoGPT's uint16.
    if len(head) % 4 == 0 and np.frombuffer(head, "<u2").max(initial=0) >= 16:
        for dtype in map(np.dtype, ("<u8", "<u4")):
            fits = len(head) % dtype.itemsize == 0
            if fits and np.frombuffer(head, dtype).max() < _LARGEST_USUAL_ID:
                return ShardLayout(dtype)
    return ShardLayout(np.dtype("<u2"))


def _npy_layout(file: DataFile, head: bytes) -> ShardLayout:
    stream, npy = io.BytesIO(head), np.lib.format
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


def read_ids(
    file: DataFile, vocab_size: int, on_bytes: OnBytes | None = None
) -> Iterator[npt.NDArray[np.integer[Any]]]:
    """Yields the ids of a shard in chunks. The rows of a matrix follow each other.

    Raises:
        UsageError: DATA_BINARY for an id outside the vocabulary, or a length that contradicts the
            header; and as `layout_of`.
    """
    layout = layout_of(file)
    width, num_tokens = layout.dtype.itemsize, 0
    with file.open(on_bytes) as stream:
        stream.read(layout.offset)
        while chunk := stream.read(_CHUNK_TOKENS * width):
            if len(chunk) % width:
                raise IncompleteFileError(file.name, f"it ends inside a {layout.dtype.name} id")
            ids = np.frombuffer(chunk, layout.dtype)
            lowest, highest = int(ids.min()), int(ids.max())
            if lowest < 0 or highest >= vocab_size:
                raise unreadable(
                    file.name,
                    f"holds the token id {lowest if lowest < 0 else highest}, outside 0 to "
                    f"{vocab_size - 1}; give the --tokenizer that wrote it",
                )
            num_tokens += len(ids)
            yield ids
    if layout.num_tokens not in {None, num_tokens}:
        raise IncompleteFileError(
            file.name, f"it holds {num_tokens} tokens where its header says {layout.num_tokens}"
        )
