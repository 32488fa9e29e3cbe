"""The shipped trainer's settings. The synchronizer serves them to every learner of a run."""

from __future__ import annotations

import dataclasses
import difflib
import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from decoupled_diloco.config.fields import choice
from decoupled_diloco.errors import Reason, UsageError
from learner_client.train.presets import preset_named
from learner_client.train.tokenizer import BYTES

PRECISIONS: Final = ("fp32", "bf16")
INNER_OPTIMIZERS: Final = ("adamw", "muon")
_ADDED_LATER: Final = (
    "inner_optimizer",
    "load_balancing_weight",
    "model",
    "init_from",
    "muon_momentum",
)
"""Trainers of protocol 1 reject these names, so they are served only if not at their defaults."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainSettings:
    """Training settings that all learners of a run share. The defaults suit a few CPU cores.

    Attributes:
        preset: kind and size of the model, see ``presets.PRESETS``.
        model: a Hugging Face architecture to train instead of a preset: a name on the hub, a
            folder or a config.json.
        init_from: a Hugging Face model whose weights the run starts from; the default of ``model``.
        sequence_length: tokens per sequence. Ignored for images.
        batch_size: sequences, or images, per inner step.
        inner_optimizer: ``adamw``, or ``muon`` for the matrices of the blocks and AdamW for the
            rest.
        learning_rate: peak of the inner learning rate. Its default is 6e-4 with ``model``, and 1e-4
            with ``init_from``.
        warmup_steps: global steps of linear warm-up.
        min_learning_rate_ratio: learning rate at the end, as a share of the peak.
        weight_decay: decoupled, for matrices.
        beta1: AdamW's first beta.
        beta2: AdamW's second beta.
        muon_momentum: Muon's momentum.
        gradient_clip: largest norm of an inner gradient; 0 for no clipping.
        load_balancing_weight: weight of the auxiliary loss of a mixture of experts.
        precision: ``fp32``, or ``bf16`` for autocast over fp32 parameters.
        seed: seed for the initialization and the data order.
        tokenizer: ``bytes``, or a Hugging Face tokenizer: a name on the hub, a folder or a
            tokenizer.json. A Hugging Face model defaults to its own.
        total_global_steps: length of the schedule.
        num_shards: planned learners; each trains on a shard of its own.
        corpus_hash: hash of the run's corpus; empty until it is written.

    Raises:
        UsageError: CONFIG_INVALID for an invalid value, CONFIG_CONFLICT for conflicting values.
    """

    preset: str = choice("tiny")
    model: str = ""
    init_from: str = ""
    sequence_length: int = 128
    batch_size: int = 6
    inner_optimizer: str = choice("adamw")
    learning_rate: float = 3e-3
    warmup_steps: int = 40
    min_learning_rate_ratio: float = 0.05
    weight_decay: float = 0.1
    beta1: float = 0.9
    beta2: float = 0.95
    muon_momentum: float = 0.95
    gradient_clip: float = 1.0
    load_balancing_weight: float = 0.01
    precision: str = choice("fp32")
    seed: int = 0
    tokenizer: str = BYTES
    total_global_steps: int = 800
    num_shards: int = 4
    corpus_hash: str = ""

    def __post_init__(self) -> None:
        for field in dataclasses.fields(self):
            self._check_type(field.name, str(field.type))
        preset_named(self.preset)
        for name, low, high in _RANGES:
            value = getattr(self, name)
            if not low <= value <= high:
                raise _invalid(name, value, f"a number from {low:g} to {high:g}")
        if self.learning_rate == 0.0:
            raise _invalid("learning_rate", self.learning_rate, "a number above 0")
        for name, allowed in (("precision", PRECISIONS), ("inner_optimizer", INNER_OPTIMIZERS)):
            if getattr(self, name) not in allowed:
                raise _invalid(name, getattr(self, name), f"one of {', '.join(allowed)}")
        if not self.tokenizer:
            raise _invalid("tokenizer", self.tokenizer, f"'{BYTES}', a name on the hub or a path")
        if self.architecture and self.preset != TrainSettings().preset:
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                f"preset {self.preset} and {self.architecture} are both given; choose one",
            )
        if self.warmup_steps >= self.total_global_steps:
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                f"warmup_steps {self.warmup_steps} must be below total_global_steps "
                f"{self.total_global_steps}: shorten the warm-up or lengthen the run",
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

    def _check_type(self, name: str, kind: str) -> None:
        value = getattr(self, name)
        if kind == "str":
            if type(value) is not str:
                raise _invalid(name, value, "a text")
        elif kind == "int":
            if type(value) is not int:
                raise _invalid(name, value, "a whole number")
        elif type(value) not in {int, float} or not -1e300 < value < 1e300:
            raise _invalid(name, value, "a finite number")

    def to_json(self) -> str:
        """Returns the settings as a JSON object. Newer settings are omitted at their defaults."""
        values, usual = dataclasses.asdict(self), TrainSettings()
        for name in _ADDED_LATER:
            if values[name] == getattr(usual, name):
                del values[name]
        return json.dumps(values)

    @classmethod
    def from_json(cls, text: str) -> TrainSettings:
        """Parses the result of ``to_json``. Missing settings take their defaults.

        Raises:
            UsageError: CONFIG_INVALID for a bad value or anything but a JSON object,
                CONFIG_UNKNOWN_KEY with the nearest name, or CONFIG_CONFLICT.
        """
        try:
            values: Any = json.loads(text)
        except (ValueError, RecursionError) as error:
            raise UsageError(
                Reason.CONFIG_INVALID, f"training settings are not JSON: {error}"
            ) from error
        if not isinstance(values, dict):
            raise UsageError(
                Reason.CONFIG_INVALID,
                f"training settings are a JSON {type(values).__name__}, not an object",
            )
        return cls.from_mapping(values)

    @classmethod
    def from_mapping(cls, values: Mapping[str, Any]) -> TrainSettings:
        """Builds settings from a mapping. Missing settings take their defaults.

        Raises:
            UsageError: as ``from_json``.
        """
        known = [field.name for field in dataclasses.fields(cls)]
        for key in values:
            if key not in known:
                near = difflib.get_close_matches(key, known, n=1)
                hint = f"did you mean '{near[0]}'?" if near else f"known: {', '.join(known)}"
                raise UsageError(
                    Reason.CONFIG_UNKNOWN_KEY,
                    f"there is no training setting '{key}'; {hint}",
                    key=key,
                )
        return cls(**values)


_RANGES: Final = (
    ("sequence_length", 2, 1 << 20),
    ("batch_size", 1, 1 << 20),
    ("learning_rate", 0.0, 10.0),
    ("warmup_steps", 0, 1 << 40),
    ("min_learning_rate_ratio", 0.0, 1.0),
    ("weight_decay", 0.0, 10.0),
    ("beta1", 0.0, 0.9999),
    ("beta2", 0.0, 0.999999),
    ("muon_momentum", 0.0, 0.9999),
    ("gradient_clip", 0.0, 1e6),
    ("load_balancing_weight", 0.0, 10.0),
    ("seed", 0, (1 << 63) - 1),
    ("total_global_steps", 1, 1 << 40),
    ("num_shards", 1, 1 << 20),
)


def _invalid(name: str, value: object, wanted: str) -> UsageError:
    return UsageError(
        Reason.CONFIG_INVALID, f"{name} is {value!r}; it must be {wanted}", setting=name
    )
