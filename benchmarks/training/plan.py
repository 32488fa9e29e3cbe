"""The systems, the situations and the scale. All times are in steps of a learner at full speed."""

import functools
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from decoupled_diloco.settings import RunSettings
from learner_client.train.corpus import open_corpus
from learner_client.train.model_config import ModelConfig
from learner_client.train.settings import TrainSettings
from learner_client.train.setup import Setup

DEFAULTS = "defaults"
PLANNED = "planned"
TUNED = "tuned"
CLASSIC = "classic"
TORCHFT = "torchft"
FLATTENED = "flattened"
DDP = "ddp"
ALONE = "alone"
FREE_DDP = "free-ddp"
SYSTEMS: Final = {
    DEFAULTS: "This project, defaults",
    PLANNED: "This project, as planned",
    TUNED: "This project, tuned",
    TORCHFT: "torchft's streaming DiLoCo",
    DDP: "Elastic DDP",
    ALONE: "One site alone",
    FLATTENED: "torchft with this project's flattening",
    FREE_DDP: "Elastic DDP on an unlimited link",
    CLASSIC: "This project, recipe classic",
}
OURS: Final = (DEFAULTS, PLANNED, TUNED, CLASSIC)
STREAMING: Final = (TORCHFT, FLATTENED)
ALTERNATIVES: Final = (TORCHFT, DDP, ALONE)
"""What a user can run today. `FLATTENED` and `FREE_DDP` only show where a difference comes from."""

EQUAL, SLOW, PREEMPTED, CRASHING, HUB_LOST = "equal", "slow", "preempted", "crashing", "hub-lost"
SITUATIONS: Final = {
    EQUAL: "Equal sites",
    SLOW: "One at half speed",
    PREEMPTED: "One preempted regularly",
    CRASHING: "Eight crashing learners",
    HUB_LOST: "The leader's site lost",
}
BARS: Final = {EQUAL: (1.0, 0.85), CRASHING: (0.8, 0.5)}
"""The required and the intended share of the best alternative's time. They precede the runs."""
BARS_OF_DEFAULTS: Final = {EQUAL: (1.05, 0.95), CRASHING: (0.9, 0.6)}
"""The same for `DEFAULTS`."""
JUDGED_SEEDS: Final = range(1, 9)
"""Of the rows behind a bar. They tell 0.8 from 1.0 even if a ratio's deviation is 0.2."""

MODEL: Final = ModelConfig(
    vocab_size=256,
    sequence_length=16,
    num_layers=2,
    hidden_size=64,
    num_heads=4,
    intermediate_size=128,
)
SITE_BATCH: Final = 16
"""Sequences per step, which the learners of a site divide."""
BUDGET: Final = 1000
BUDGETS: Final = dict.fromkeys(SITUATIONS, BUDGET) | {CRASHING: 600}
"""The length of a rival's run."""
STEP_S: Final = dict.fromkeys(SITUATIONS, 0.03) | {CRASHING: 0.12, HUB_LOST: 0.04}
"""Two cores must keep this project's H at these paces. The report shows the measured H."""
RECOMMENDED: Final = {"sync_interval": 4, "codec": "int4", "relay": True, "recover": "checkpoint"}
"""The settings of `PLANNED`, which `diloco plan` gives for eight learners at the guide's scale."""

GUIDE_STEP_S: Final = 4.0
LINK_BITS: Final = 10e9 * GUIDE_STEP_S / 8e9
"""Per parameter, step and direction: the guide's 10 Gbit/s for 8B parameters."""
MUON_TIME: Final = 0.01
"""What Muon adds to the step of a whole site, computed for the guide's scale like the link.

Five Newton-Schulz iterations at width 4,096 take about 95,000 operations per parameter, and the
gradient of 2M tokens 12.6M. Their ratio is rounded up for gathering the matrices. A tiny model's
own ratio is over a hundred times higher, and would rule Muon out for every system.
"""
LINK_FACTORS: Final = {TORCHFT: 4, FLATTENED: 4, DDP: 2, FREE_DDP: 0}
"""These send fp32, so a faster link stands for their FP8 and bf16 on GPUs. 0 is no limit."""
MAX_FRAGMENTS: Final = 6
"""Of torchft. It does not cut tensors, and the embedding is a sixth of this model."""
CHECKPOINT_PERIOD: Final = 15
TIMEOUT: Final = 4
"""Of heartbeats. The default of 5 s would be 1.25 steps, which two shared cores cannot keep."""
LONG_TIMEOUT: Final = 60 / GUIDE_STEP_S
"""The default of our transfers, and of torchft's collectives and its wait for stragglers."""
_INNER_SETTINGS: Final = ("learning_rate", "beta1", "inner_optimizer", "muon_momentum")
_OUR_SETTINGS: Final = {
    "sync_interval": ("sync_interval", "num_fragments"),
    "codec": ("codec_up", "codec_down"),
    "outer_optimizer": ("outer_optimizer",),
    "outer_rate": ("outer_learning_rate",),
    "outer_momentum": ("outer_momentum",),
}
"""By the name of a row's value, the settings of our synchronizer that take it."""


@dataclass(frozen=True, slots=True)
class Row:
    """One training run.

    Attributes:
        values: the settings that are tuned or planned. The inner optimizer is AdamW if they name
            none.
        budget: the wall time over which the learning rate decays, and after which the run ends.
        step_s: the least duration of a step. With 0, steps are counted instead of timed.
    """

    system: str
    values: dict[str, Any]
    situation: str = EQUAL
    seed: int = 0
    budget: int = BUDGET
    step_s: float = 0.0

    @property
    def num_learners(self) -> int:
        """Those of both sites. The first half is at the hub's site."""
        return 8 if self.situation == CRASHING else 2

    @property
    def learners(self) -> range:
        """Those that train. Within one site, they are an elastic DDP without a limited link."""
        return range(self.num_learners // (2 if self.system == ALONE else 1))

    @property
    def num_fragments(self) -> int:
        """The most that torchft allows with this H and delay, which are the easiest to hide."""
        h = self.values["sync_every"]
        delay = self.values["delay"]
        return max(x for x in range(1, MAX_FRAGMENTS + 1) if h % x == 0 and h // x > delay)

    @property
    def inner_optimizer(self) -> str:
        """``adamw`` or ``muon``."""
        return str(self.values.get("inner_optimizer", "adamw"))

    @property
    def run_settings(self) -> dict[str, Any]:
        """The settings of our synchronizer that affect the model, unless they are the defaults."""
        if self.system == CLASSIC:
            return {"recipe": "classic"}
        given = {x: value for key, value in self.values.items() for x in _OUR_SETTINGS.get(key, ())}
        return {"recipe": "fast", **given} if self.system == TUNED else given

    @property
    def most_tokens(self) -> int:
        """What the fleet would train in its budget if it never waited, and so never reaches."""
        return self.budget * 2 * SITE_BATCH * MODEL.sequence_length

    def site_of(self, learner: int) -> int:
        """Returns 0 for the hub's site, and 1 for the other."""
        return 2 * learner // self.num_learners

    def duration(self, learner: int) -> int:
        """Returns the time for which a learner computes in one step."""
        if self.system == DDP:  # It accumulates the fewest batches that hide its all-reduce.
            return int(self._all_reduce_time()) + 1
        return 2 if self._is_slow(learner) and self.system in OURS else 1

    def pace(self, learner: int) -> float:
        """Returns the `duration`, plus Muon's time and any wait of torchft for the link."""
        busy = self.duration(learner) + self._muon_time(learner)
        if self.system not in STREAMING:
            return busy
        hidden = self.num_fragments * self.values["delay"]
        return float(busy + max(self._all_reduce_time() - hidden, 0) / self.values["sync_every"])

    def _muon_time(self, learner: int) -> float:
        """It does not shrink with the batch, so a smaller or a slower learner needs longer."""
        if self.inner_optimizer != "muon":
            return 0.0
        awaited = [learner] if self.system in OURS else self.learners
        return MUON_TIME * self.num_learners / 2 * (2 if any(map(self._is_slow, awaited)) else 1)

    def batch(self, learner: int) -> int:
        """Returns the sequences of a step. A slow learner takes fewer if the others would wait."""
        full = 2 * SITE_BATCH // self.num_learners * self.duration(learner)
        return full // 2 if self._is_slow(learner) else full

    def _is_slow(self, learner: int) -> bool:
        return self.situation == SLOW and learner == 1

    def _all_reduce_time(self) -> float:
        """Of the whole model, on a ring that crosses the link once in each direction."""
        bits = 32 * 2 * (self.num_learners - 1) / self.num_learners
        return bits / (LINK_BITS * LINK_FACTORS[self.system])

    def setup(self, data: Path, batch: int) -> Setup:
        """Returns the model, the data and the inner optimizer, whose schedule counts wall time."""
        trainer = TrainSettings(
            sequence_length=MODEL.sequence_length,
            batch_size=batch,
            warmup_steps=self.budget // 10,
            total_global_steps=self.budget,
            num_shards=self.num_learners,
            seed=self.seed,
            **{name: self.values[name] for name in _INNER_SETTINGS if name in self.values},
        )
        run = RunSettings.from_recipe(CLASSIC, num_learners=self.num_learners)
        return Setup(run=run, trainer=trainer, corpus=_corpus(data), config=MODEL)


_corpus: Final = functools.cache(open_corpus)


def is_measured(system: str, situation: str) -> bool:
    """Whether a system runs in a situation. For two learners, the plan keeps the defaults."""
    return situation == {CLASSIC: EQUAL, PLANNED: CRASHING}.get(system, situation)


def seeds_of(system: str, situation: str) -> range:
    """Returns the seeds of a row. Timed runs are slow, so the close contests get the most."""
    if situation in BARS and system in {TUNED, DEFAULTS, *ALTERNATIVES}:
        return JUDGED_SEEDS
    if system in {FLATTENED, FREE_DDP, CLASSIC} and not is_counted(system, situation):
        return JUDGED_SEEDS[:1]
    return JUDGED_SEEDS[:3]


def is_counted(system: str, situation: str) -> bool:
    """Whether a rival is assumed to wait for nothing, so that its steps give its time."""
    return system not in {*OURS, TORCHFT} and situation in {EQUAL, SLOW}


def stand_in(system: str, situation: str) -> str:
    """Returns the situation whose runs hold for this one. Only crashes reach both sites."""
    return EQUAL if system == ALONE and situation != CRASHING else situation
