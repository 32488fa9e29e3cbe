"""Canonical JSON, in which a value has one spelling: sorted keys, no white space and no NaN."""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import groupby
from typing import Final

_ENCODER: Final = json.JSONEncoder(sort_keys=True, separators=(",", ":"), allow_nan=False)


@dataclass(frozen=True, slots=True)
class Encoded:
    """A value whose canonical JSON is already known."""

    text: str


def canonical_json(value: object) -> str:
    """Returns the text of a value. Raises ``ValueError`` for a NaN or an infinity."""
    return value.text if isinstance(value, Encoded) else _ENCODER.encode(value)


def canonical_object(members: Mapping[str, object]) -> str:
    """Like `canonical_json`, for an object of which some members are `Encoded`."""
    texts = []
    for is_encoded, keys in groupby(sorted(members), lambda x: isinstance(members[x], Encoded)):
        if is_encoded:
            texts += [f"{canonical_json(key)}:{canonical_json(members[key])}" for key in keys]
        else:
            texts.append(canonical_json({key: members[key] for key in keys})[1:-1])
    return "{" + ",".join(texts) + "}"
