"""Digests by which learners are compared: named fingerprints, and a process's opening."""

from collections.abc import Mapping
from typing import Final, NamedTuple

from decoupled_diloco.errors import invalid

FINGERPRINTS_KEY: Final = "fingerprints"
"""Their key in a run's description."""

DETECTED_TOKENIZER: Final = "detected_tokenizer"
"""The name that integrations state by themselves. No script has asked for it, so it only warns."""

DETECTED_ADDED_TOKENS: Final = "detected_added_tokens"
"""Likewise. It has its own field in a join, and does not count towards the limit."""

_MAX_COUNT: Final = 16
_MAX_CHARACTERS: Final = 256


class Opening(NamedTuple):
    """Identifies the first batches that one process trained on.

    Attributes:
        digest: equal only if the batches and their order were equal.
        local_step: the learner's local step when the process began.
        recurs: whether one of these batches came again, as in a later epoch.
    """

    digest: int
    local_step: int
    recurs: bool = False


def check_fingerprints(fingerprints: object) -> dict[str, str]:
    """Returns a copy of valid fingerprints. Raises UsageError CONFIG_INVALID for any others."""
    if (
        isinstance(fingerprints, Mapping)
        and len(fingerprints.keys() - {DETECTED_ADDED_TOKENS}) <= _MAX_COUNT
    ):
        texts = (*fingerprints.keys(), *fingerprints.values())
        if all(map(_is_short_text, texts)) and "" not in fingerprints:
            return dict(fingerprints)
    raise invalid(
        f"fingerprints must map at most {_MAX_COUNT} names to printable texts of at most "
        f'{_MAX_CHARACTERS} characters, as in {{"tokenizer": "gpt2"}}; pass the hex digest of '
        "anything else"
    )


def _is_short_text(value: object) -> bool:
    return isinstance(value, str) and len(value) <= _MAX_CHARACTERS and value.isprintable()
