"""The shipped trainer's models by name, and its settings, which the synchronizer serves."""

import dataclasses
import difflib
import json
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import msgspec

from decoupled_diloco.config.fields import Group, check_limits, choice, setting
from decoupled_diloco.config.tables import from_table
from decoupled_diloco.errors import conflict, invalid
from learner_client.train.tokenizer import BYTES

MAX_BAD_FRACTION: Final = 0.01
"""The share of a source's records that may be unreadable, by default."""

_OMITTED_AT_DEFAULT: Final = (
    "model",
    "init_from",
    "inner_optimizer",
    "muon_momentum",
    "load_balancing_weight",
)
"""A standby compares the JSON text with its leader's, so it must stay as 0.8.0 writes it."""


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
    if name not in PRESETS:
        near = difflib.get_close_matches(name, PRESETS, n=1)
        hint = f"; did you mean '{near[0]}'?" if near else ""
        raise invalid(
            f"there is no model preset '{name}': choose one of {', '.join(PRESETS)}{hint}"
        )
    return PRESETS[name]


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainSettings:
    """Training settings that all learners of a run share. The defaults suit a few CPU cores.

    Raises:
        UsageError: CONFIG_INVALID for an invalid value, CONFIG_CONFLICT for conflicting values.
    """

    preset: str = choice("tiny", f"model: {', '.join(PRESETS)}", Group.TRAINER)
    model: str = setting(
        "",
        "Hugging Face architecture to train instead of a preset: a name on the Hugging Face hub, "
        "a folder or a config.json",
        Group.TRAINER,
    )
    init_from: str = setting(
        "",
        "Hugging Face model whose weights the run starts from; the default of model",
        Group.TRAINER,
    )
    sequence_length: int = setting(
        128, "tokens per sequence; ignored for images", Group.TRAINER, bounds=(2, 1 << 20)
    )
    batch_size: int = setting(
        6, "sequences, or images, per inner step", Group.TRAINER, bounds=(1, 1 << 20)
    )
    inner_optimizer: str = choice(
        "adamw",
        "muon applies to the matrices of the blocks, and leaves the rest to AdamW",
        Group.TRAINER,
        of=("adamw", "muon"),
    )
    learning_rate: float = setting(
        3e-3,
        "peak inner learning rate; its default is 6e-4 with model, and 1e-4 with init_from",
        Group.TRAINER,
        bounds=(0.0, 10.0),
    )
    warmup_steps: int = setting(40, "global steps of linear warm-up", bounds=(0, 1 << 40))
    min_learning_rate_ratio: float = setting(
        0.05, "learning rate at the end, as a share of the peak", bounds=(0.0, 1.0)
    )
    weight_decay: float = setting(0.1, "decoupled, for matrices", bounds=(0.0, 10.0))
    beta1: float = setting(0.9, "AdamW's first beta", bounds=(0.0, 0.9999))
    beta2: float = setting(0.95, "AdamW's second beta", bounds=(0.0, 0.999999))
    muon_momentum: float = setting(0.95, "Muon's momentum", bounds=(0.0, 0.9999))
    gradient_clip: float = setting(
        1.0, "largest norm of an inner gradient; 0 for no clipping", bounds=(0.0, 1e6)
    )
    load_balancing_weight: float = setting(
        0.01, "weight of the auxiliary loss of a mixture of experts", bounds=(0.0, 10.0)
    )
    precision: str = choice(
        "fp32", "bf16 is autocast over fp32 parameters", Group.TRAINER, of=("fp32", "bf16")
    )
    seed: int = setting(
        0, "seed of the weights and the data order", Group.TRAINER, bounds=(0, (1 << 63) - 1)
    )
    tokenizer: str = setting(
        BYTES,
        "bytes, or a Hugging Face tokenizer: a name on the Hugging Face hub, a folder or a "
        "tokenizer.json; a Hugging Face model defaults to its own",
        Group.TRAINER,
    )
    total_global_steps: int = setting(
        800,
        "length of the schedule; a run with total_tokens spreads it over its tokens",
        bounds=(1, 1 << 40),
    )
    num_shards: int = setting(
        4, "planned learners; each trains on a data shard of its own", bounds=(1, 1 << 20)
    )
    corpus_hash: str = setting("", "hash of the run's corpus; empty until it is written")

    def __post_init__(self) -> None:
        preset_named(self.preset)
        check_limits(self)
        if self.learning_rate == 0.0:
            raise invalid("learning_rate is 0.0; it must be a number above 0")
        if not self.tokenizer:
            wanted = f"'{BYTES}', a name on the Hugging Face hub or a path"
            raise invalid(f"tokenizer is ''; it must be {wanted}")
        if self.architecture and self.preset != TrainSettings().preset:
            raise conflict(
                f"preset {self.preset} and {self.architecture} are both given; choose one"
            )
        if self.warmup_steps >= self.total_global_steps:
            raise conflict(
                f"warmup_steps {self.warmup_steps} must be below total_global_steps "
                f"{self.total_global_steps}: shorten the warm-up or lengthen the run"
            )

    @property
    def architecture(self) -> str:
        """The source of the Hugging Face configuration; empty for a preset."""
        return self.model or self.init_from

    @property
    def own_tokenizer(self) -> str:
        """The source of the tokenizer that comes with the Hugging Face model."""
        source = self.init_from or self.model
        return str(Path(source).parent) if source.endswith(".json") else source

    def implied_defaults(self) -> dict[str, object]:
        """Returns the defaults that a Hugging Face model changes.

        The presets' learning rate would make a larger model diverge, and erase pre-trained weights.
        """
        if not self.architecture:
            return {}
        return {"tokenizer": self.own_tokenizer, "learning_rate": 1e-4 if self.init_from else 6e-4}

    def to_json(self) -> str:
        """Returns the settings as a JSON object. Equal settings give the same text."""
        usual = TrainSettings()
        omitted = {x for x in _OMITTED_AT_DEFAULT if getattr(self, x) == getattr(usual, x)}
        return json.dumps({k: x for k, x in dataclasses.asdict(self).items() if k not in omitted})

    @classmethod
    def from_json(cls, text: str) -> TrainSettings:
        """Parses the result of ``to_json``. Missing settings take their defaults.

        Raises:
            UsageError: CONFIG_INVALID for a bad value or anything but a JSON object,
                CONFIG_UNKNOWN_KEY with the nearest name, or CONFIG_CONFLICT.
        """
        try:
            values = msgspec.json.decode(text, type=dict[str, Any])
        except (msgspec.DecodeError, RecursionError) as error:
            raise invalid(f"training settings are not a JSON object: {error}") from error
        return cls.from_mapping(values)

    @classmethod
    def from_mapping(cls, values: Mapping[str, Any]) -> TrainSettings:
        """Like `from_json`, for values that are already parsed."""
        return from_table(cls, values, "training settings")
