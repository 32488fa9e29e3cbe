"""Fetches a Hugging Face model and writes it into the data folder of a run."""

import json
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from decoupled_diloco import presence
from decoupled_diloco.errors import conflict
from learner_client.train.corpus import CorpusInfo
from learner_client.train.hub import find_files, invalid_source, read_object
from learner_client.train.model_config import (
    CONFIG_FILE,
    GENERATION_FILE,
    MODEL_FOLDER,
    ORIGIN_FILE,
    check_length,
)
from learner_client.train.settings import PRESETS, TrainSettings
from learner_client.train.tokenizer import Tokenizer

_WEIGHTS_FILE: Final = "model.safetensors"
_WEIGHTS_SUFFIXES: Final = (".safetensors", ".bin", ".pt", ".gguf")
_INDEX_FILE: Final = "model.safetensors.index.json"


class ModelSource:
    """Fetches and checks the model that the settings name, before any text is tokenized.

    Raises:
        UsageError: CONFIG_INVALID if it cannot be found or trained, CONFIG_CONFLICT if the
            sequences are too long for it.
    """

    def __init__(self, trainer: TrainSettings) -> None:
        from learner_client.train import hf_model  # noqa: PLC0415 - imports torch

        self._trainer = trainer
        setting = "model" if trainer.model else "init_from"
        source = trainer.architecture
        path = Path(source).expanduser()
        if source.lower() in PRESETS and not presence.exists(path):
            raise invalid_source(setting, source, f"is a preset; give --preset {source} instead")
        hf_model.import_transformers()
        names = (CONFIG_FILE, GENERATION_FILE)
        is_config = presence.is_file(path) and path.suffix not in _WEIGHTS_SUFFIXES
        self._files = {CONFIG_FILE: path} if is_config else find_files(setting, source, names)
        if CONFIG_FILE not in self._files:
            raise invalid_source(setting, source, f"has no {CONFIG_FILE}; give a model's folder")
        self._config = hf_model.read_config(self._files.pop(CONFIG_FILE))
        self._text = self._config.get_text_config()
        self._max_positions = getattr(self._text, "max_position_embeddings", None)
        check_length(trainer, self._max_positions)
        if trainer.init_from:
            weights = _find_weights(trainer.init_from)
            hf_model.load_pretrained(next(iter(weights.values())).parent, self._config, "auto")
            self._files |= weights

    def check_vocabulary(self, vocab_size: int) -> None:
        """Raises UsageError (CONFIG_CONFLICT) if the initial weights lack some token ids."""
        trainer = self._trainer
        if trainer.init_from and vocab_size > self._text.vocab_size:
            raise conflict(
                f"the data has {vocab_size:,} token ids, but {trainer.init_from} has embeddings "
                f"for {self._text.vocab_size:,}; use the model's own tokenizer"
            )

    @property
    def has_own_tokenizer(self) -> bool:
        """Whether the run uses the tokenizer that comes with the model."""
        return self._trainer.tokenizer == self._trainer.own_tokenizer

    def save(self, data: Path, corpus: CorpusInfo, tokenizer: Tokenizer | None) -> None:
        """Writes the model into a data folder. Without weights, its vocabulary is the corpus's."""
        trainer = self._trainer
        text = self._text
        files = dict(self._files)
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
        (folder := data / MODEL_FOLDER).mkdir()
        self._config.to_json_file(folder / CONFIG_FILE)
        for name, path in files.items():
            shutil.copyfile(path, folder / name)
        origin = {
            "model": trainer.model,
            "init_from": trainer.init_from,
            "vocab_size": text.vocab_size,
            "max_positions": self._max_positions,
        }
        (folder / ORIGIN_FILE).write_text(json.dumps(origin, indent=2) + "\n", encoding="utf-8")


def _find_weights(source: str) -> dict[str, Path]:
    if files := find_files("init_from", source, [_WEIGHTS_FILE]):
        return files
    if not (files := find_files("init_from", source, [_INDEX_FILE])):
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
