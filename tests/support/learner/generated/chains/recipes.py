"""Draws an ordinary training script, and the interruptions that it meets, from a seed.

Every recipe is a correct program: parts that an author could not combine are never drawn together.
"""

import dataclasses
import random
from typing import NamedTuple

from tests.support.learner.generated.rounds import ROUND_STEPS

NUM_STEPS = 36
LAG_STEPS = 2
"""The steps by which a learner hears of the run's progress and end, even if undisturbed."""
BATCH_SIZE = 4
FILE_STRIDE = 10_000
"""A sample's number is its row plus this for each earlier file."""
LONG_EPOCH = 70
"""The steps of an epoch that outlasts the training."""

SEEDED_BY_CHANCE = ("shuffled", "generator", "weighted", "counting", "numpy", "fleet sampler")
"""Orders that the script does not fix by the epoch's number, so any other shuffle is as good."""
ENDLESS = ("fleet sampler", "sharded")
_REPEATABLE = ("sequential", "distributed", "collate", "stream", "list", "iterator", "stateful")
_LOADERS = {
    "none": (*_REPEATABLE, *SEEDED_BY_CHANCE, "ramp", "collate", *ENDLESS * 3),
    "start": (*_REPEATABLE, "shuffled", "generator"),
    "sampler once": ("sequential", "distributed", "collate"),
    "sampler by step": ("sequential", "collate"),
    "by hand": (*_REPEATABLE, "generator"),
    "huggingface": ("distributed", "distributed", "collate", "stream", "sharded"),
    "lightning": ("sequential", "shuffled", "distributed", "collate", "fleet sampler", "sharded"),
}
_UNCHECKED_ENDINGS = ("final", "final with state", "final after a log line")


class Stage(NamedTuple):
    file: int
    num_rows: int
    batch_size: int
    first_step: int
    end_step: int


class Interruption(NamedTuple):
    """A signal that arrives once this many steps are trained, in the next forward pass."""

    signal: str
    step: int


@dataclasses.dataclass(frozen=True)
class Recipe:
    trainer: str = "own loop"
    loader: str = "sequential"
    positioning: str = "none"
    stages: str = "one"
    """Also "paired" loaders, "two files", "three files", "smaller batch" or "larger batch"."""
    progress: str = "counted"
    """How it finds its stage: "counted", "noted" in a file, or noted with "one job each"."""
    epoch_steps: int = 0
    extra_rows: int = 0
    """Rows that make an epoch's last batch short, and each further file longer."""
    accumulates: int = 1
    states_accumulation: bool = True
    """Whether even the plain script gives `FleetBatchSampler` its ``batches_per_step``."""
    length: str = "steps"
    """The script's own "steps" or "epochs", or the run's "rounds" or "tokens"."""
    schedule: str = "constant"
    own_checkpoints: str = "none"
    """Also "periodic", or only "at the end" of a job."""
    saves_learner: bool = False
    """Whether its own checkpoint holds ``learner.state_dict()``."""
    saves_scheduler: bool = False
    """Likewise for a scheduler that the learner steps, which the manual says needs no state."""
    ending: str = "final"
    learner_checkpoints: str = "kept"
    """Also "frequent", "lost" with each interruption, or "off"."""
    interruptions: tuple[Interruption, ...] = ()
    restarts_hub: bool = False
    run_recipe: str = "fast"
    """The run's setting ``recipe``, which it names only if that is not the default."""
    declares: bool = False
    """Whether it passes ``automatic="declared"``, and the arguments that 0.8.0 needed with that."""

    @property
    def plan(self):
        sizes = {
            "two files": [BATCH_SIZE] * 2,
            "three files": [BATCH_SIZE] * 3,
            "smaller batch": [BATCH_SIZE, 2],
            "larger batch": [BATCH_SIZE, 6],
        }.get(self.stages, [BATCH_SIZE])
        stages, num_steps = [], NUM_STEPS // len(sizes)
        for index, size in enumerate(sizes):
            file = index if "files" in self.stages else 0
            rows = self.epoch_steps * self.step_samples + self.extra_rows * (1 + file)
            stages.append(Stage(file, rows, size, index * num_steps, (index + 1) * num_steps))
        return stages

    @property
    def step_samples(self):
        return BATCH_SIZE * self.accumulates

    @property
    def has_run_length(self):
        return self.length in ("rounds", "tokens")

    @property
    def run_settings(self):
        """Without a length, the run is open-ended, as at a hub that is started by hand."""
        settings = {"recipe": "classic"} if self.run_recipe == "classic" else {}
        if self.length == "tokens":
            settings["total_tokens"] = NUM_STEPS * self.step_samples
        if self.length == "rounds":
            settings["total_global_steps"] = NUM_STEPS // ROUND_STEPS
        return settings

    @property
    def traits(self):
        has_overrides = self.declares or self.run_recipe == "classic"
        return [
            f"overrides: {'some' if has_overrides else 'none'}",
            *(f"{name}: {getattr(self, name)}" for name in ("trainer", "positioning", "schedule")),
            *{f"event: {interruption.signal}" for interruption in self.interruptions},
        ]

    @property
    def rereads_data(self):
        """Whether a further learner gets a new loader over the same data, and no position.

        That loader begins anew without the library, and the manual lets it continue.
        """
        has_further_learner = self.trainer != "own loop" or self.progress == "one job each"
        is_left_alone = self.positioning == "none" and self.loader not in ENDLESS
        return "batch" in self.stages and has_further_learner and is_left_alone

    @property
    def is_shuffled_by_trainer(self):
        """Whether the trainer shuffles data that the script has given in a fixed order."""
        is_ordered = self.loader not in ("stream", "distributed", *ENDLESS, *SEEDED_BY_CHANCE)
        return self.trainer == "huggingface" and is_ordered

    @property
    def needs_extras(self):
        return self.trainer != "own loop" or self.loader == "sharded"

    def __str__(self):
        usual = vars(Recipe())
        shown = vars(self) | {"interruptions": [f"{x} at {n}" for x, n in self.interruptions]}
        return ", ".join(f"{x}={shown[x]}" for x, value in vars(self).items() if value != usual[x])


def drawn(seed):
    draw = random.Random(f"script {seed}")
    trainer = draw.choice([*["own loop"] * 4, "huggingface", "lightning"])
    stages = draw.choice(
        ["one", "one", "one", "two files", "three files", "smaller batch", "larger batch", "paired"]
    )
    signals = draw.choice(
        [(), *[("SIGTERM",), ("SIGKILL",)] * 4, ("SIGTERM", "SIGKILL"), ("SIGKILL", "SIGTERM")]
    )
    windows = [(6, 30)] if len(signals) == 1 else [(6, 15), (21, 30)]
    steps = [draw.randint(*window) for window in windows]
    recipe = Recipe(
        trainer=trainer,
        stages=stages,
        accumulates=draw.choice([1, 1, 2, 3]),
        states_accumulation=draw.random() < 0.5,
        learner_checkpoints=draw.choice(["kept", "frequent", "lost", "off"]),
        interruptions=tuple(map(Interruption, signals, steps)),
        restarts_hub=draw.random() < 0.15 and bool(signals),
    )
    recipe = _own_loop(recipe, draw) if trainer == "own loop" else _in_trainer(recipe, draw)
    if draw.random() > 0.25:
        return recipe
    return dataclasses.replace(
        recipe,
        run_recipe=draw.choice(["fast", "classic"]),
        declares=draw.random() < 0.7,
    )


def _own_loop(recipe, draw):
    positioning = draw.choice(
        [*["none"] * 4, "start", "sampler once", "sampler by step", "by hand"]
    )
    loader = draw.choice(_LOADERS[positioning])
    if loader in ("iterator", "stateful") and recipe.learner_checkpoints == "off":
        positioning = "start" if positioning == "none" else positioning  # Nothing else resumes it.
    is_single_pass = loader == "iterator" or positioning == "sampler by step"
    is_killed = any(x.signal == "SIGKILL" for x in recipe.interruptions)
    length = draw.choice(["steps", "steps", "rounds", "rounds", "tokens"])

    is_chain = len(recipe.plan) > 1 and draw.random() < 0.3
    endings = ["final inside", "checkpoint", "checkpoint"]
    if length != "steps":
        endings += ["final if finished", "checkpoint, and final if finished"]
    if not is_chain:
        endings += ["final", *_UNCHECKED_ENDINGS[: 2 if length == "steps" else 3]]
    ending = draw.choice(endings)
    own_checkpoints = draw.choice(["none", "none", "periodic"])
    if "checkpoint" in ending:
        own_checkpoints = "periodic" if is_killed or draw.random() < 0.3 else "at the end"

    schedules = ["constant", "by step"]
    if length != "steps":
        schedules += ["scheduler", "scheduler", "by progress"]
    if own_checkpoints == "none":
        schedules += ["own"] * 2
    # A script that restores the learner must position its data too.
    saves_learner = own_checkpoints != "none" and positioning != "none" and draw.random() < 0.5
    recipe = dataclasses.replace(
        recipe,
        loader=loader,
        positioning=positioning,
        progress="one job each" if is_chain else "counted",
        epoch_steps=LONG_EPOCH if is_single_pass else draw.choice([11, 16, 25, LONG_EPOCH]),
        extra_rows=draw.choice([0, 0, 2]),
        length=length,
        schedule=draw.choice(schedules),
        own_checkpoints=own_checkpoints,
        saves_learner=saves_learner,
        ending=ending,
    )
    may_save = recipe.schedule == "scheduler" and own_checkpoints != "none"
    return dataclasses.replace(recipe, saves_scheduler=may_save and draw.random() < 0.5)


def _in_trainer(recipe, draw):
    if recipe.stages == "paired":
        recipe = dataclasses.replace(recipe, stages="three files")
    loader, num_stages = draw.choice(_LOADERS[recipe.trainer]), len(recipe.plan)
    lengths = ["steps"]
    if loader not in ("stream", *ENDLESS) and "batch" not in recipe.stages:
        lengths += ["epochs"] * 2
    if num_stages == 1:
        lengths += ["rounds", "tokens"]
    length = draw.choice(lengths)
    epoch_steps = draw.choice([11, 16, 25, LONG_EPOCH])
    if length == "epochs":
        epoch_steps = NUM_STEPS // num_stages // draw.choice([1, 2])
    progress = draw.choice(["counted", "noted", "noted", "one job each"])
    checks = length in ("rounds", "tokens") and draw.random() < 0.5
    return dataclasses.replace(
        recipe,
        loader=loader,
        progress=progress if num_stages > 1 else "counted",
        epoch_steps=epoch_steps,
        length=length,
        schedule=draw.choice(["constant", "scheduler"]),
        own_checkpoints=draw.choice(["none", "periodic"]),
        ending="final if finished" if checks else "final",
    )
