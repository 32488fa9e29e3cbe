"""Decodes the text files that users write, as any editor saves them."""

from __future__ import annotations

import codecs
from typing import Final

_ENCODINGS: Final = {
    # UTF-32 comes first, because its little-endian mark begins with that of UTF-16.
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}


def encoding_of(head: bytes) -> str:
    """Returns the codec for a file with these first bytes. It removes the byte-order mark."""
    return next((name for mark, name in _ENCODINGS.items() if head.startswith(mark)), "utf-8-sig")
