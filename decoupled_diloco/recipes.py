"""The named sets of defaults for merging and for the traffic."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

FAST: Final = "fast"
CLASSIC: Final = "classic"

RECIPES: Final[Mapping[str, Mapping[str, object]]] = {
    FAST: {
        "outer_optimizer": "isoloco-wide",
        "outer_learning_rate": 0.4,
        "outer_momentum": 0.7,
        "sync_interval": 12,
        "num_fragments": 12,
        "codec_up": "int4",
        "codec_down": "int4",
    },
    CLASSIC: {},
}
"""By recipe, the values that take the place of the defaults of `RunSettings`."""
