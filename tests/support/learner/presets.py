"""The shapes of the shipped trainer's presets, without a corpus."""

from dataclasses import asdict

from learner_client.train.model_config import ModelConfig
from learner_client.train.settings import preset_named


def preset_config(preset: str, *, vocab_size: int, sequence_length: int) -> ModelConfig:
    size = asdict(preset_named(preset))
    return ModelConfig(**size, vocab_size=vocab_size, sequence_length=sequence_length)
