"""Cuts an encoded vector into parts of whole slabs, and joins such parts.

Codecs work block by block, and a slab holds whole blocks. Joining the parts that were encoded
separately therefore gives the same scales and codes as encoding the whole vector.
"""

from collections.abc import Sequence
from typing import Final

import numpy as np

from decoupled_diloco import kernels, memory
from decoupled_diloco.codecs.base import Codec, Payload
from decoupled_diloco.kernels import Coded

MAX_PARTS: Final = 1024
"""Limit on the parts of one payload."""


def cut_payload(codec: Codec, vector: Coded, *, compress: bool = False) -> Payload:
    """Returns the payload of a vector that `Coded.within` has cut from a longer one."""
    if len(vector.buffers.scales):
        return _joined(codec, [vector], compress=compress)
    return codec.pack(vector.buffers.codes, len(vector), compress=compress)


def join_payloads(
    codec: Codec, parts: Sequence[tuple[Payload, int]], *, compress: bool = False
) -> Payload:
    """Returns the payload of consecutive parts, each given with its number of elements.

    A single part is returned as it is.

    Raises:
        DilocoError: as `Codec.view`.
    """
    if len(parts) == 1:
        return parts[0][0]
    return _joined(codec, [codec.view(*part) for part in parts], compress=compress)


def _joined(codec: Codec, vectors: Sequence[Coded], *, compress: bool) -> Payload:
    size = sum(map(len, vectors))
    plain = memory.empty(codec.format.num_bytes(size), np.uint8).data
    at = 0
    for data in (*(x.buffers.scales for x in vectors), *(x.buffers.codes for x in vectors)):
        kernels.copy(data, plain[at : at + len(data)])
        at += len(data)
    return codec.pack(plain, size, compress=compress)
