"""Names and limits that peers of earlier releases impose on messages.

Release 0.1.0 also offers no chunk size, and knows neither XXH3 digests nor the strategy ``auto``.
"""

from __future__ import annotations

from typing import Final

from decoupled_diloco.codecs import Codec, get_codec
from decoupled_diloco.kernels import Format, Kind
from decoupled_diloco.v1.types_pb2 import UpdateName

EMPTY_FETCH: Final = UpdateName()
"""The ``fetch`` of a ``WatchRequest`` for any operation that release 0.1.0 lacks.

A hub without that operation treats the call as the fetch of an unknown update, and sends nothing.
It would otherwise send the whole model.
"""

MAX_PLAIN_TENSORS: Final = 20_000
"""The most tensors that releases before 0.3.0 accept. They cannot read packed lists."""

RELAYS_SINCE: Final = "0.4.0"
"""The first release whose synchronizers and shards serve relays."""


def basic_name(name: str) -> str:
    """Returns the name under which release 0.1.0 decodes a codec's payloads.

    A codec that keeps its name is *basic*.
    int2 differs from ``int4+zstd`` only in how the sender chooses the scales.
    """
    kind, block = get_codec(name).format
    return Codec(Format(Kind.INT4, block), is_packed=True).name if kind is Kind.INT2 else name
