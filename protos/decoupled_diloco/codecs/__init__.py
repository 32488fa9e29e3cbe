"""Codecs, which convert a fragment's vector to bytes on the wire and back."""

from __future__ import annotations

from decoupled_diloco.codecs.base import (
    AUTO,
    AUTO_CODECS,
    Codec,
    Payload,
    check_codecs,
    codec_in_force,
    codec_names,
    get_codec,
)
from decoupled_diloco.codecs.chunks import (
    CHUNK_BYTES,
    Stager,
    chunk_message,
    chunk_messages,
    iter_chunks,
    payload_digest,
)

__all__ = [
    "AUTO",
    "AUTO_CODECS",
    "CHUNK_BYTES",
    "Codec",
    "Payload",
    "Stager",
    "check_codecs",
    "chunk_message",
    "chunk_messages",
    "codec_in_force",
    "codec_names",
    "get_codec",
    "iter_chunks",
    "payload_digest",
]
