"""The shape of a model: a preset's, or that of a Hugging Face model in the run's data folder.

``model/`` in that folder holds ``config.json``, the initial weights if there are any, and
``origin.json``. Learners and the evaluator therefore need neither the hub nor the original folder.
Only safetensors are read, and no code of a repository is run.
"""

import dataclasses
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar, Final

from decoupled_diloco import presence
from decoupled_diloco.errors import UsageError, conflict, invalid
from learner_client.train.corpus import CorpusInfo, ImageShape
from learner_client.train.hub import read_object
from learner_client.train.settings import Preset, TrainSettings, preset_named

_BOUNDS: Final = {
    "vocab_size": (1, 1 << 24),
    "sequence_length": (1, 1 << 24),
    "num_layers": (1, 1 << 10),
    "hidden_size": (1, 1 << 20),
    "num_heads": (1, 1 << 16),
    "intermediate_size": (1, 1 << 22),
    **dict.fromkeys(("num_experts", "experts_per_token", "patches_per_side"), (0, 1024)),
}

CONFIG_FILE: Final = "config.json"
GENERATION_FILE: Final = "generation_config.json"

MODEL_FOLDER: Final = "model"
ORIGIN_FILE: Final = "origin.json"


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelConfig(Preset):
    """Everything that fixes the model's shape: a `Preset`, and what depends on the data.

    Attributes:
        vocab_size: number of token ids, or of classes.
        sequence_length: maximum input length T, in tokens. Ignored for images.
        tie_embeddings: the output head is the input embedding.
        norm_epsilon: added under the root of RMSNorm.
        rope_theta: base of the rotary wavelengths.
        images: the size of the inputs of a vision model.

    Raises:
        UsageError: CONFIG_INVALID.
    """

    vocab_size: int
    sequence_length: int
    tie_embeddings: bool = True
    norm_epsilon: float = 1e-5
    rope_theta: float = 10_000.0
    images: ImageShape | None = None

    def __post_init__(self) -> None:
        for name, (lowest, highest) in _BOUNDS.items():
            if not lowest <= (value := getattr(self, name)) <= highest:
                raise _invalid(f"{name} {value!r} is not a whole number from {lowest} to {highest}")
        if self.hidden_size % (2 * self.num_heads):
            raise _invalid(
                f"hidden_size {self.hidden_size} does not give {self.num_heads} heads of an even "
                "width"
            )
        for name in ("norm_epsilon", "rope_theta"):
            if not 0.0 < (value := getattr(self, name)) < 1e12:
                raise _invalid(f"{name} {value!r} is not a positive number")
        k = self.experts_per_token
        side = self.patches_per_side
        images = self.images
        if (k or self.num_experts) and not 2 <= k <= self.num_experts:
            raise _invalid(f"experts_per_token {k} is not from 2 to {self.num_experts} experts")
        if bool(side) != bool(images):
            raise _invalid("the vit presets train on images and all others on text")
        if images and (images.height % side or images.width % side):
            raise _invalid(
                f"images of {images.height} x {images.width} pixels cannot be cut into "
                f"{side} x {side} equal patches"
            )

    def to_mapping(self) -> dict[str, Any]:
        """Returns the fields that this kind of model has, as JSON values."""
        values = dataclasses.asdict(self)
        if not self.num_experts:
            del values["num_experts"], values["experts_per_token"]
        if not self.images:
            del values["patches_per_side"], values["images"]
        return values


@dataclass(frozen=True, slots=True, kw_only=True)
class Architecture:
    """Takes the place of ``ModelConfig`` for a model that transformers builds.

    Attributes:
        folder: holds ``config.json`` and any weights.
        sequence_length: maximum input length T, in tokens.
        has_weights: False if the model is initialized from a seed.
        images: always None, because these models read text.
    """

    folder: Path
    vocab_size: int
    sequence_length: int
    has_weights: bool
    images: ClassVar[None] = None


def model_for(trainer: TrainSettings, corpus: CorpusInfo, data: Path) -> ModelConfig | Architecture:
    """Returns the Hugging Face model in a run's data folder, or else that of `config_for`.

    Raises:
        UsageError: CONFIG_CONFLICT if the folder was prepared for another model or the sequences
            are too long for it, CONFIG_INVALID if it is damaged.
    """
    if not trainer.architecture:
        return config_for(trainer, corpus)
    path = data / MODEL_FOLDER / ORIGIN_FILE
    origin = read_object(path) if presence.is_file(path) else {}
    if (origin.get("model"), origin.get("init_from")) != (trainer.model, trainer.init_from):
        raise conflict(
            f"{data} was not prepared for the model {trainer.architecture}; a run keeps its model: "
            "begin a new run, or copy the run's whole data folder here"
        )
    check_length(trainer, origin.get("max_positions"))
    return Architecture(
        folder=path.parent,
        vocab_size=origin["vocab_size"],
        sequence_length=trainer.sequence_length,
        has_weights=bool(trainer.init_from),
    )


def check_length(trainer: TrainSettings, max_positions: int | None) -> None:
    """Raises UsageError (CONFIG_CONFLICT) if the sequences are too long for the model."""
    if max_positions and 0 < max_positions < trainer.sequence_length:
        raise conflict(
            f"sequence_length is {trainer.sequence_length}, but {trainer.architecture} has only "
            f"{max_positions} positions; lower --sequence-length"
        )


def config_for(trainer: TrainSettings, corpus: CorpusInfo) -> ModelConfig:
    """Returns the shape of a run's preset.

    Raises:
        UsageError: CONFIG_INVALID for data of the other kind, or sizes out of range.
    """
    return ModelConfig(
        **dataclasses.asdict(preset_named(trainer.preset)),
        vocab_size=corpus.vocab_size,
        sequence_length=trainer.sequence_length,
        images=corpus.images,
    )


def _invalid(why: str) -> UsageError:
    return invalid(f"model configuration: {why}; use a preset or correct the value")
