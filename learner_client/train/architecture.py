"""A Hugging Face model as part of a run's data folder.

``model/`` in that folder holds ``config.json``, the initial weights if there are any, and
``origin.json``. Learners and the evaluator therefore need neither the hub nor the original folder.
Only safetensors are read, and no code of a repository is run.
"""

from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar, Final

from decoupled_diloco import presence
from decoupled_diloco.errors import Reason, UsageError
from learner_client.train.hub import read_object
from learner_client.train.settings import TrainSettings

CONFIG_FILE: Final = "config.json"
GENERATION_FILE: Final = "generation_config.json"

MODEL_FOLDER: Final = "model"
ORIGIN_FILE: Final = "origin.json"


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


def architecture_for(trainer: TrainSettings, data: Path) -> Architecture:
    """Returns the model in a run's data folder.

    Raises:
        UsageError: CONFIG_CONFLICT if the folder was prepared for another model or the sequences
            are too long for it, CONFIG_INVALID if it is damaged.
    """
    path = data / MODEL_FOLDER / ORIGIN_FILE
    origin = read_object(path) if presence.is_file(path) else {}
    if (origin.get("model"), origin.get("init_from")) != (trainer.model, trainer.init_from):
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            f"{data} was not prepared for the model {trainer.architecture}; a run keeps its model: "
            "begin a new run, or copy the run's whole data folder here",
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
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            f"sequence_length is {trainer.sequence_length}, but {trainer.architecture} has only "
            f"{max_positions} positions; lower --sequence-length",
        )
