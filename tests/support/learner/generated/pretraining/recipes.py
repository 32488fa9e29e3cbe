"""Draws a pre-training script, the sites that run it and the events of their run, from a seed.

Every recipe is a correct program, and every event is one for which the manual makes a promise.
"""

import dataclasses
import random
from typing import NamedTuple

from tests.support.learner.generated.rounds import ROUND_STEPS

NUM_ROUNDS = 36
"""The rounds of an undisturbed run without a ramp."""
SOURCE_STRIDE = 10**7
"""A sample's number is its row plus this for each earlier source."""
SOURCES = ("web", "code", "books", "math")
RAMP_END = 0.25
"""The progress up to which a ramp halves the samples of a step."""
LAST_RATE = 0.5
"""The rate falls linearly from 1 to this, at which int4 still carries every step."""

GROWING = "web"
BEFORE_GROWTH = 0.7
"""The part of that source which exists before the event "data grows"."""

_FIRST = {"web": 0.6, "code": 0.3, "books": 0.1}
_STAGES = {
    "unnamed": {0.0: {"web": 1.0}},
    "two unnamed": {0.0: {"web": 1.0}, 0.6: {"math": 1.0}},
    "mixture": {0.0: _FIRST},
    "reweighted": {0.0: _FIRST, 0.4: {"web": 0.3, "code": 0.3, "books": 0.4}, 0.7: {"math": 1.0}},
    "two mixtures": {0.0: _FIRST, 0.6: {"math": 0.5, "web": 0.25, "books": 0.25}},
}


class Site(NamedTuple):
    """A learner, which is an island if it has several ranks."""

    name: str
    num_ranks: int = 1
    round_steps: int = ROUND_STEPS
    seed: int = 0


class Event(NamedTuple):
    """Something that befalls the run, or its last site, at this progress."""

    kind: str
    progress: float


@dataclasses.dataclass(frozen=True)
class Recipe:
    data_mode: str = "leases"
    data: str = "mixture"
    epochs: tuple[float, ...] = (0.1,) * len(SOURCES)
    """The passes that the run makes over each source."""
    batch_size: int = 64
    accumulates: int = 1
    ramp: str = "none"
    """Also "batch", with a new sampler, or "accumulation"."""
    loader: str = "loader"
    """Also one with "workers", or the bare "sampler"."""
    uses_batches: bool = True
    """Whether the loop reads its loader through ``learner.batches``."""
    schedule: str = "scheduler"
    sites: tuple[Site, ...] = (Site("a"),)
    parallelism: str = "ddp"
    loses_checkpoints: bool = False
    events: tuple[Event, ...] = ()
    trainer: str = "own loop"
    """Also "huggingface" or "lightning"."""
    is_prepared: bool = False
    """Whether the script lets the Hugging Face Trainer's Accelerator prepare its loader."""
    packs: bool = False
    """Whether several samples share each row of a batch."""
    block_size: int = 0
    declares: bool = False
    """Whether it passes the options that 0.8.0 needed, such as ``automatic="declared"``."""
    has_grown: bool = False
    """Whether a job starts after the event "data grows". The conductor sets it."""

    @property
    def needs_extras(self):
        return self.trainer != "own loop"

    @property
    def grows(self):
        return any(x.kind == "data grows" for x in self.events)

    @property
    def batches_ahead(self):
        """The batches that are drawn before the step that trains them."""
        return 2 * (self.loader == "workers") + (self.trainer == "lightning" or self.is_prepared)

    @property
    def stages(self):
        """The sources' weights, by the progress from which they hold."""
        return _STAGES[self.data]

    def weights_at(self, progress):
        return self.stages[max(start for start in self.stages if start <= progress)]

    @property
    def round_samples(self):
        """The samples that the first sites train in a round, after a ramp."""
        num_steps = sum(x.num_ranks * x.round_steps for x in self.sites)
        return num_steps * self.batch_size * self.accumulates

    @property
    def total_tokens(self):
        """A sample counts as one token."""
        return NUM_ROUNDS * self.round_samples

    @property
    def lengths(self):
        """The samples of each source in use. No two are equal, and the shards are uneven."""
        spans = list(zip(self.stages, [*self.stages, 1.0][1:], strict=True))
        lengths = {}
        for index, name in enumerate(SOURCES):
            if share := sum(self.stages[x].get(name, 0) * (end - x) for x, end in spans):
                length = int(share * self.total_tokens / self.epochs[index])
                lengths[name] = length // 8 * 8 + 2 * index + 1
        return lengths

    @property
    def traits(self):
        traits = {
            f"data mode: {self.data_mode}": True,
            f"data: {self.data}": True,
            "fleet: two sites": len(self.sites) > 1,
            f"fleet: island under {self.parallelism}": self.sites[-1].num_ranks > 1,
            "overrides: none": not self.declares and self.data_mode == "leases",
            f"trainer: {self.trainer}": True,
            "samples: packed": self.packs,
            "samples: shuffled by blocks": self.block_size > 0,
            f"ramp: {self.ramp}": self.ramp != "none",
            **{f"event: {event.kind}": True for event in self.events},
        }
        return [name for name, applies in traits.items() if applies]

    def __str__(self):
        usual = vars(Recipe())
        shown = vars(self) | {"events": [f"{kind} at {at}" for kind, at in self.events]}
        return ", ".join(f"{x}={shown[x]}" for x, value in vars(self).items() if value != usual[x])


def drawn(seed):
    recipe = _draw_fleet(random.Random(f"fleet {seed}"))
    draw = random.Random(f"data of fleet {seed}")
    if draw.random() < 0.4:
        recipe = _put_in_trainer(recipe, draw)
    may_grow = recipe.data_mode == "leases" and "two" not in recipe.data
    if may_grow and draw.random() < 0.4:
        recipe = _add_growth(recipe, draw)
    return dataclasses.replace(
        recipe,
        packs=recipe.loader != "sampler" and draw.random() < 0.5,
        block_size=0 if "unnamed" in recipe.data else draw.choice([0, 0, 5, 32]),
        declares=draw.random() < 0.2,
    )


def _put_in_trainer(recipe, draw):
    """A trainer has one loader, so its stages are those of one sampler's weights."""
    trainer = draw.choice(["huggingface", "lightning"])
    return dataclasses.replace(
        recipe,
        trainer=trainer,
        is_prepared=trainer == "huggingface" and draw.random() < 0.5,
        data="reweighted" if "two" in recipe.data else recipe.data,
        ramp="none",
        loader="loader" if recipe.loader == "sampler" else recipe.loader,
        uses_batches=True,
        parallelism="ddp",
    )


def _add_growth(recipe, draw):
    """The data grows within its first epoch, and the run goes on beyond its earlier length."""
    growth = Event("data grows", round(draw.uniform(0.08, 0.2), 2))
    later = [x for x in recipe.events if x.progress >= 0.3][-1:]
    epochs = draw.choice([0.95, 1.25 if recipe.data == "reweighted" else 2.2])
    return dataclasses.replace(recipe, events=(growth, *later), epochs=(epochs, *recipe.epochs[1:]))


def _draw_fleet(draw):
    is_leased = draw.random() < 0.7
    sites = [Site("a")]
    if draw.random() < 0.7:
        own_seed = int(is_leased and draw.random() < 0.3)
        sites.append(Site("b", round_steps=draw.choice([1, ROUND_STEPS]), seed=own_seed))
    if draw.random() < 0.15:
        sites[-1] = sites[-1]._replace(num_ranks=2)
    ramp = draw.choice(["none", "none", "batch", "accumulation"])
    return Recipe(
        data_mode="leases" if is_leased else "shards",
        data=draw.choice([*_STAGES, "reweighted"]),
        epochs=tuple(draw.choice([0.1, 0.8, 1.6, 2.6]) for _ in SOURCES),
        batch_size=draw.choice([64, 64, 96, 256]),
        accumulates=2 if ramp == "accumulation" else draw.choice([1, 1, 2]),
        ramp=ramp,
        loader=draw.choice(["loader", "loader", "sampler", "workers"]),
        uses_batches=draw.random() < 0.75,
        schedule=draw.choice(["scheduler", "by progress"]),
        sites=tuple(sites),
        parallelism=draw.choice(["ddp", "fsdp"]) if sites[-1].num_ranks > 1 else "ddp",
        loses_checkpoints=draw.random() < 0.3,
        events=_draw_events(draw, sites, is_leased=is_leased),
    )


def _draw_events(draw, sites, *, is_leased):
    kinds = ["SIGKILL", "SIGKILL", "SIGTERM", "hub restart", "restore", "restore and skip"]
    if is_leased:
        kinds += ["live restore", "site joins"]
        kinds += ["site leaves"] * (len(sites) > 1) + ["island shrinks"] * (sites[-1].num_ranks > 1)
    windows = draw.choice([[], *[[(0.1, 0.65)]] * 5, *[[(0.1, 0.3), (0.45, 0.65)]] * 4])
    moments = [round(draw.uniform(*window), 2) for window in windows]
    return tuple(map(Event, draw.sample(kinds, len(moments)), moments))
