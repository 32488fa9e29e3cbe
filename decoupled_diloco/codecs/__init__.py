"""Codecs, which convert a fragment's vector to bytes on the wire and back."""

from decoupled_diloco.codecs.base import (
    AUTO,
    AUTO_CODECS,
    MAX_PARTS,
    Codec,
    Payload,
    check_codecs,
    codec_in_force,
    codec_names,
    cut_payload,
    get_codec,
    join_payloads,
)
from decoupled_diloco.codecs.chunks import (
    CHUNK_BYTES,
    MAX_CHUNK_BYTES,
    Stager,
    agreed_chunk_bytes,
    chunk_message,
    chunk_messages,
    iter_chunks,
    payload_digest,
)
