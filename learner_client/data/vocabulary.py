"""The fingerprint of a trainer's tokenizer."""

from __future__ import annotations

import hashlib
import json
from typing import Any

from decoupled_diloco.values.fingerprints import DETECTED_ADDED_TOKENS, DETECTED_TOKENIZER


def tokenizer_fingerprint(tokenizer: object) -> dict[str, str]:
    """Returns digests of the ids of the base vocabulary, and of the added tokens if there are any.

    Correct learners may differ in padding, chat template and the version of the library. An object
    that lists no vocabulary has no digests.

    Args:
        tokenizer: one of ``transformers`` or ``tokenizers``, or a wrapper or processor of one.
    """
    inner: Any = getattr(tokenizer, "tokenizer", tokenizer)
    try:
        size = getattr(inner, "vocab_size", None) or inner.get_vocab_size(with_added_tokens=False)
        pairs = sorted((i, token) for token, i in inner.get_vocab().items())
        parts = {
            DETECTED_TOKENIZER: [pair for pair in pairs if pair[0] < size],
            DETECTED_ADDED_TOKENS: [pair for pair in pairs if pair[0] >= size],
        }
        return {name: _digest(json.dumps(part)) for name, part in parts.items() if part}
    except Exception:  # A script's own class must not fail the join.
        return {}


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:16]
