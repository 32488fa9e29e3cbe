"""Models by name: dense text, mixture of experts, vision."""

import difflib
from dataclasses import dataclass, replace
from typing import Final

from decoupled_diloco.errors import Reason, UsageError


@dataclass(frozen=True, slots=True, kw_only=True)
class Preset:
    """A size of the transformer, without vocabulary and sequence length.

    Attributes:
        num_layers: transformer blocks.
        hidden_size: width of the residual stream, D.
        num_heads: attention heads; ``hidden_size / num_heads`` is even.
        intermediate_size: width inside the SwiGLU, or inside each expert.
        num_experts: per block, E; 0 for a dense model.
        experts_per_token: k of the top-k routing, 2 to E: the weights of the chosen experts sum to
            1, so that with one the router would learn nothing from the task.
        patches_per_side: patches along each side of an image, or 0 for text.
    """

    num_layers: int
    hidden_size: int
    num_heads: int
    intermediate_size: int
    num_experts: int = 0
    experts_per_token: int = 0
    patches_per_side: int = 0


_DENSE: Final = {
    "micro": Preset(num_layers=2, hidden_size=32, num_heads=2, intermediate_size=64),
    "tiny": Preset(num_layers=4, hidden_size=96, num_heads=3, intermediate_size=256),
    "mini": Preset(num_layers=6, hidden_size=160, num_heads=5, intermediate_size=448),
    "small": Preset(num_layers=8, hidden_size=320, num_heads=5, intermediate_size=864),
    "medium": Preset(num_layers=10, hidden_size=512, num_heads=8, intermediate_size=1344),
    "large": Preset(num_layers=14, hidden_size=768, num_heads=12, intermediate_size=2048),
}
"""About 30k, 0.5M, 2M, 10M, 30M and 100M parameters, with bytes as tokens."""


def _with_experts(size: str, num_experts: int) -> Preset:
    """Routes to two half-width experts, so a token uses as many parameters as when dense."""
    dense = _DENSE[size]
    width = dense.intermediate_size // 2
    return replace(dense, intermediate_size=width, num_experts=num_experts, experts_per_token=2)


PRESETS: Final[dict[str, Preset]] = {
    **_DENSE,
    "moe-micro": _with_experts("micro", 4),
    "moe-tiny": _with_experts("tiny", 4),
    "moe-small": _with_experts("small", 8),
    "moe-large": _with_experts("large", 8),
    "vit-micro": replace(_DENSE["micro"], patches_per_side=4),
    "vit-tiny": replace(_DENSE["tiny"], patches_per_side=4),
    "vit-small": replace(_DENSE["small"], patches_per_side=8),
}
"""docs/models.md has their sizes."""


def preset_named(name: str) -> Preset:
    """Returns the preset of that name.

    Raises:
        UsageError: CONFIG_INVALID, with the nearest name.
    """
    preset = PRESETS.get(name)
    if preset is None:
        near = difflib.get_close_matches(name, PRESETS, n=1)
        hint = f"; did you mean '{near[0]}'?" if near else ""
        raise UsageError(
            Reason.CONFIG_INVALID,
            f"there is no model preset '{name}': choose one of {', '.join(PRESETS)}{hint}",
        )
    return preset
