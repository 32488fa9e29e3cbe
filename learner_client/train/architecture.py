"""A Hugging Face model as part of a run's data folder.

``model/`` in that folder holds ``config.json``, the initial weights if there are any, and
``origin.json``. Learners and the evaluator therefore need neither the hub nor the original folder.
Only safetensors are read, and no code of a repository is run.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from decoupled_diloco.errors import Reason, UsageError
from learner_client.train.corpus import CorpusInfo
from learner_client.train.hub import find_files, invalid_source, read_object
from learner_client.train.presets import PRESETS
from learner_client.train.settings import TrainSettings
from learner_client.train.tokenizer import Tokenizer

CONFIG_FILE: Final = "config.json"
GENERATION_FILE: Final = "generation_config.json"

_FOLDER: Final = "model"
_ORIGIN_FILE: Final = "origin.json"
_WEIGHTS_FILE: Final = "model.safetensors"
_INDEX_FILE: Final = "model.safetensors.index.json"


@dataclass(frozen=True, slots=True, kw_only=True)
class Architecture:
    """Takes the place of ``ModelConfig`` for a model that transformers builds.

    Attributes:
        folder: holds ``config.json`` and any weights.
        vocab_size: number of token ids.
        sequence_length: maximum input length T, in tokens.
        has_weights: False if the model is initialized from a seed.
    """

    folder: Path
    vocab_size: int
    sequence_length: int
    has_weights: bool

    @property
    def images(self) -> None:
        """Always None: these models read text."""
        return None


def architecture_for(trainer: TrainSettings, data: Path) -> Architecture:
    """Returns the model in a run's data folder.

    Raises:
        UsageError: CONFIG_CONFLICT if the folder was prepared for another model or the sequences
            are too long for it, CONFIG_INVALID if it is damaged.
    """
    path = data / _FOLDER / _ORIGIN_FILE
    origin = read_object(path) if path.is_file() else {}
    if (origin.get("model"), origin.get("init_from")) != (trainer.model, trainer.init_from):
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            f"{data} was not prepared for the model {trainer.architecture}; a run keeps its model: "
            "begin a new run, or copy the run's whole data folder here",
        )
    _check_length(trainer, origin.get("max_positions"))
    return Architecture(
        folder=path.parent,
        vocab_size=origin["vocab_size"],
        sequence_length=trainer.sequence_length,
        has_weights=bool(trainer.init_from),
    )


def _check_length(trainer: TrainSettings, max_positions: int | None) -> None:
    if max_positions and 0 < max_positions < trainer.sequence_length:
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            f"sequence_length is {trainer.sequence_length}, but {trainer.architecture} has only "
            f"{max_positions} positions; lower --sequence-length",
        )


class ModelSource:
    """Fetches and checks the model that the settings name, before any text is tokenized.

    Raises:
        UsageError: CONFIG_INVALID if it cannot be found or trained, CONFIG_CONFLICT if the
            sequences are too long for it.
    """

    def __init__(self, trainer: TrainSettings) -> None:
        from learner_client.train import hf_model  # noqa: PLC0415 - imports torch

        self._trainer = trainer
        setting, source = "model" if trainer.model else "init_from", trainer.architecture
        path = Path(source).expanduser()
        if source.lower() in PRESETS and not path.exists():
            raise invalid_source(setting, source, f"is a preset; give --preset {source} instead")
        hf_model.import_transformers()
        names = (CONFIG_FILE, GENERATION_FILE)
        is_config = path.is_file() and path.suffix not in {".safetensors", ".bin", ".pt", ".gguf"}
        self._files = {CONFIG_FILE: path} if is_config else find_files(setting, source, names)
        if CONFIG_FILE not in self._files:
            raise invalid_source(setting, source, f"has no {CONFIG_FILE}; give a model's folder")
        self._config = hf_model.read_config(self._files.pop(CONFIG_FILE))
        self._text = self._config.get_text_config()
        self._max_positions = getattr(self._text, "max_position_embeddings", None)
        _check_length(trainer, self._max_positions)
        if trainer.init_from:
            weights = _find_weights(trainer.init_from)
            hf_model.load_pretrained(next(iter(weights.values())).parent, self._config, "auto")
            self._files |= weights

    def check_vocabulary(self, vocab_size: int) -> None:
        """Raises UsageError (CONFIG_CONFLICT) if the initial weights lack some token ids."""
        trainer = self._trainer
        if trainer.init_from and vocab_size > self._text.vocab_size:
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                f"the data has {vocab_size:,} token ids, but {trainer.init_from} has embeddings "
                f"for {self._text.vocab_size:,}; use the model's own tokenizer",
            )

    @property
    def has_own_tokenizer(self) -> bool:
        """Whether the run uses the tokenizer that comes with the model."""
        return self._trainer.tokenizer == self._trainer.own_tokenizer

    def save(self, data: Path, corpus: CorpusInfo, tokenizer: Tokenizer | None) -> None:
        """Writes the model into a data folder. Without weights, its vocabulary is the corpus's."""
        trainer, text, files = self._trainer, self._text, dict(self._files)
        if not (self.has_own_tokenizer and tokenizer):
            self.check_vocabulary(corpus.vocab_size)
        if not trainer.init_from:
            own_size = text.vocab_size if self.has_own_tokenizer else 0
            text.vocab_size = max(own_size, corpus.vocab_size)
        if not self.has_own_tokenizer and (tokenizer or not trainer.init_from):
            # The special ids of the configuration belong to another tokenizer.
            text.bos_token_id = text.pad_token_id = None
            text.eos_token_id = tokenizer.end_of_text if tokenizer else None
            files.pop(GENERATION_FILE, None)
        (folder := data / _FOLDER).mkdir()
        self._config.to_json_file(folder / CONFIG_FILE)
        for name, path in files.items():
            shutil.copyfile(path, folder / name)
        origin = {
            "model": trainer.model,
            "init_from": trainer.init_from,
            "vocab_size": text.vocab_size,
            "max_positions": self._max_positions,
        }
        (folder / _ORIGIN_FILE).write_text(json.dumps(origin, indent=2) + "\n", encoding="utf-8")


def _find_weights(source: str) -> dict[str, Path]:
    files = find_files("init_from", source, [_WEIGHTS_FILE])
    if files:
        return files
    files = find_files("init_from", source, [_INDEX_FILE])
    if not files:
        raise invalid_source(
            "init_from",
            source,
            f"has no {_WEIGHTS_FILE}; pickled weights are never loaded: convert them to "
            "safetensors, or use --model to train from scratch",
        )
    weight_map: Mapping[str, Any] = read_object(files[_INDEX_FILE]).get("weight_map") or {}
    names = sorted({Path(str(name)).name for name in weight_map.values()})
    files |= find_files("init_from", source, [x for x in names if x.endswith(".safetensors")])
    if missing := [name for name in names if name not in files]:
        raise invalid_source("init_from", source, f"lacks the safetensors shard {missing[0]}")
    return files
