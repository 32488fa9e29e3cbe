"""The systems, the situations and the scale. All times are in steps of a site at full speed."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple

from decoupled_diloco.settings import RunSettings
from learner_client.train.corpus import open_corpus
from learner_client.train.model_config import config_for
from learner_client.train.settings import TrainSettings
from learner_client.train.setup import Setup

GUIDE, DEFAULTS, TORCHFT, ALONE = "guide", "defaults", "torchft", "alone"
FREQUENT, DDP, FREE_DDP = "frequent", "ddp", "free-ddp"
SYSTEMS: Final = {
    GUIDE: "This project, the guide's settings",
    FREQUENT: "The same with H = 6",
    DEFAULTS: "This project, defaults",
    TORCHFT: "torchft streaming DiLoCo",
    DDP: "DDP",
    ALONE: "The faster site alone",
    FREE_DDP: "DDP on an unlimited link",
}
OURS: Final = (GUIDE, FREQUENT, DEFAULTS)
ALTERNATIVES: Final = (TORCHFT, DDP, ALONE)
"""`FREE_DDP` is only a reference: it stands for a compression that loses and costs nothing."""
DATA_PARALLEL: Final = (DDP, FREE_DDP)

EQUAL, SLOW, PREEMPTED = "equal", "slow", "preempted"
SITUATIONS: Final = {
    EQUAL: "Equal sites",
    SLOW: "One at half speed",
    PREEMPTED: "One preempted regularly",
}

GUIDE_STEP_S: Final = 4.0
LINK_BITS: Final = 10e9 * GUIDE_STEP_S / 8e9
"""Per parameter, step and direction: the guide's 10 Gbit/s for 8B parameters."""
LINK_FACTORS: Final = {TORCHFT: 4, DDP: 2, FREE_DDP: 0}
"""These send fp32, so a faster link stands for their FP8 and bf16 on GPUs. 0 is no limit."""
BATCH: Final = 16
DDP_BATCHES: Final = 4
"""Per all-reduce. They are the fewest that hide its 16 bits per parameter."""
TARGET_STEPS: Final = 2000
"""The target is the loss of one tuned site after this time."""
LIMIT_STEPS: Final = 2400
PREEMPTION_PERIOD, ABSENCE, START_UP = 300, 60, 20
CHECKPOINT_PERIOD: Final = 15
TIMEOUT: Final = 4
"""Of heartbeats. The default of 5 s would be 1.25 steps, which two shared cores cannot keep."""


@dataclass(frozen=True, slots=True)
class Row:
    """One training run.

    Attributes:
        values: the settings that are tuned.
        step_s: the least duration of a step. With 0, steps are counted instead of timed.
    """

    system: str
    values: dict[str, Any]
    situation: str = EQUAL
    seed: int = 0
    step_s: float = 0.0

    def duration(self, site: int) -> int:
        """Returns the time of a site's step."""
        if self.system == DDP:
            return DDP_BATCHES
        return 2 if self._is_slow(site) and self.system in OURS else 1

    def batch(self, site: int) -> int:
        """Returns a site's sequences per step. A slow one takes fewer if the other would wait."""
        return BATCH * self.duration(site) // (2 if self._is_slow(site) else 1)

    def _is_slow(self, site: int) -> bool:
        return self.situation == SLOW and site == 1

    def run_settings(self) -> dict[str, Any]:
        """Returns the settings of our run that are not defaults, apart from the timeouts."""
        settings: dict[str, Any] = {"num_learners": 2}
        if self.system in {GUIDE, FREQUENT}:
            settings |= {
                "outer_optimizer": "isoloco-wide",
                "codec_up": "int4",
                "codec_down": "int4",
            }
            settings |= RunSettings.defaults_given(settings)
        if self.system == FREQUENT:  # This is the H that the search finds for torchft.
            settings |= {"sync_interval": 6, "num_fragments": 6}
        return settings

    def setup(self, data: Path, site: int = 0) -> Setup:
        """Returns a site's model, data and inner optimizer."""
        trainer = TrainSettings(
            preset="micro",
            sequence_length=16,
            batch_size=self.batch(site),
            learning_rate=self.values["learning_rate"],
            beta1=self.values["beta1"],
            warmup_steps=60 * self.duration(0),
            min_learning_rate_ratio=1.0,
            num_shards=2,
            seed=self.seed,
        )
        corpus, run = open_corpus(data), RunSettings(**self.run_settings())
        return Setup(
            run=run, trainer=trainer, corpus=corpus, config=config_for(trainer, corpus.info)
        )


def is_counted(system: str, situation: str) -> bool:
    """Whether a run waits for nothing, so that its number of steps is its time."""
    return system == ALONE or (system == FREE_DDP and situation != PREEMPTED)


class Event(NamedTuple):
    """Kills the processes of some sites, or starts them. A restart then takes `START_UP`."""

    time: int
    sites: tuple[int, ...]
    is_start: bool


def preemptions(system: str) -> Iterator[Event]:
    """Yields the events of `PREEMPTED` in order, without end."""
    for lost in itertools.count((PREEMPTION_PERIOD - ABSENCE - START_UP) // 2, PREEMPTION_PERIOD):
        affected = (0, 1) if system in DATA_PARALLEL else (1,)
        yield Event(lost, affected, is_start=False)
        if system in DATA_PARALLEL:  # An elastic torchrun restarts all ranks at every change.
            yield Event(lost, (0,), is_start=True)
            yield Event(lost + ABSENCE, (0,), is_start=False)
        yield Event(lost + ABSENCE, affected, is_start=True)
