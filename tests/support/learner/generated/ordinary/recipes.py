"""Draws a script that was written for one machine, its sites and their events, from a seed.

The script is the README's: an ordinary loop with two changed lines, or a trainer with the callback.
Most pass no option, and most runs have no setting but the number of sites. Every recipe is a
correct program: parts that an author could not combine are never drawn together.
"""

import dataclasses
import itertools
import random

from tests.support.learner.generated.pretraining.recipes import Event, Site
from tests.support.learner.generated.rounds import ROUND_STEPS

NUM_ROUNDS = 36
"""The rounds of an undisturbed run, roughly."""
SCHEDULE_STEPS = 256
"""The steps in which the rate falls to `LAST_RATE`. Every schedule has that slope."""
SOURCE_STRIDE = 10**6
"""A sample's number is its row plus this for each earlier data set."""

STREAMS = ("stream", "shuffled stream", "generator function")
SHUFFLED = ("shuffled", "own generator", "distributed", "subset sampler", "own sampler", "weighted")
WHOLE_BATCHES = ("buckets", "list", "generator function")
"""Loaders whose batches the script has put together."""

_LOADERS = (*["shuffled"] * 5, "sequential", *SHUFFLED, "stream", *STREAMS, "buckets", "list")
_ISLAND_LOADERS = ("distributed", "distributed", "shuffled", "stream")
_TRAINER_LOADERS = {
    "huggingface": ("shuffled", "shuffled", "stream"),
    "lightning": ("shuffled", "shuffled", "sequential", "own sampler", "stream"),
}


@dataclasses.dataclass(frozen=True)
class Recipe:
    trainer: str = "own loop"
    """Also "huggingface" or "lightning"."""
    length: str = "script"
    """Also the run's "tokens" or "rounds"."""
    loop: str = "one call"
    """Also an "epoch loop", the "epochs argument", "two stages" of data, or a "step limit"."""
    epochs: float = 1
    """The passes over each data set. Only a budget or a step limit ends within one."""
    data: str = "common"
    """Also each site's "own", its "own, as long" as the others', or "divided" by the script."""
    loader: str = "shuffled"
    seeding: str = "alike"
    """How the processes seed the global generators. Also "by site" or "not at all"."""
    augments: bool = False
    """Whether the data set adds noise to each sample that it returns."""
    batch_size: int = 32
    accumulates: int = 1
    drops_last: bool = False
    num_workers: int = 0
    habit: str = ""
    """The loop "evaluates" through ``batches``, "calls next" on them, or after a restart "skips"
    the batches that it has trained, or "tells its sampler" to."""
    schedule: str = "constant"
    """Also the loop's "own", stepped "by epoch", one that is "handed" over, or "by progress"."""
    normalizes: bool = False
    """Whether the model has a BatchNorm."""
    saves_in_block: bool = False
    """Whether the script takes the final model inside the ``with`` block, or after it."""
    overrides: tuple[str, ...] = ()
    """The options of 0.8.0's manual that the script or the run still passes."""
    launch: str = "launcher"
    """Also "by hand", without a folder for checkpoints, or "alone", without any variable."""
    sites: tuple[Site, ...] = (Site("a"), Site("b"))
    parallelism: str = "ddp"
    events: tuple[Event, ...] = ()

    @property
    def needs_extras(self):
        return self.trainer != "own loop"

    @property
    def has_options(self):
        """Whether the script passes more than the README's two lines do."""
        is_stated = self.loop == "epochs argument" or self.schedule == "handed"
        return is_stated or bool(self.overrides)

    @property
    def makes_whole_passes(self):
        return self.length == "script" and self.loop != "step limit"

    @property
    def may_stop(self):
        """Whether no right choice exists, so that an early error with a remedy is right too.

        A stream has no indices, so sites that shuffle it differently cannot tell each other what
        they have read. It has no length either, from which a progress could follow.
        """
        is_unrepeatable = self.loader == "shuffled stream" and self.seeding != "alike"
        needs_progress = self.length == "script" and self.schedule in ("handed", "by progress")
        return is_unrepeatable or (needs_progress and self.loader in STREAMS)

    @property
    def schedule_steps(self):
        """The length of its scheduler, which a loop that steps it fits to its own steps."""
        if self.schedule != "own" or self.needs_extras:
            return SCHEDULE_STEPS
        if self.loop == "step limit":
            return NUM_ROUNDS * ROUND_STEPS
        return SCHEDULE_STEPS * 3 // 2

    @property
    def step_samples(self):
        """The samples of one rank's step."""
        return self.batch_size * self.accumulates

    @property
    def round_samples(self):
        return self.step_samples * sum(site.num_ranks * site.round_steps for site in self.sites)

    @property
    def total_samples(self):
        return NUM_ROUNDS * self.round_samples

    @property
    def num_stages(self):
        return 2 if self.loop == "two stages" else 1

    @property
    def run_settings(self):
        """What `diloco run` would serve, given only the number of sites and any budget."""
        length = {
            "script": {"epochs": 1},
            "tokens": {"total_tokens": self.total_samples},
            "rounds": {"total_global_steps": NUM_ROUNDS},
        }[self.length]
        mode = {"data_mode": "shards"} if "shards" in self.overrides else {}
        return {"num_learners": len(self.sites), **length, **mode}

    def list_rows(self, site_name, stage=0):
        """Returns the numbers of the samples in a site's data set, before any division."""
        length = self.total_samples / self.epochs / self.num_stages
        index = stage
        if self.data.startswith("own"):
            place = "abc".index(site_name)
            index += self.num_stages * place
            length *= (0.8 + 0.4 * place if self.data == "own" else 1) / len(self.sites)
        first = index * SOURCE_STRIDE
        return range(first, first + int(length) + 5)  # The last batch is short.

    @property
    def traits(self):
        named = ("trainer", "length", "loop", "data", "loader", "seeding", "schedule", "launch")
        traits = {
            f"options: {'some' if self.has_options else 'none'}": True,
            **{f"{name}: {getattr(self, name)}": True for name in named},
            "loader: with workers": self.num_workers,
            "loader: with drop_last": self.drops_last,
            "loader: with noise": self.augments,
            f"loop: {self.habit}": self.habit,
            "loop: with accumulation": self.accumulates > 1,
            "model: with BatchNorm": self.normalizes,
            f"sites: {len(self.sites)}": True,
            "sites: with an island": self.sites[-1].num_ranks > 1,
            **{f"event: {event.kind}": True for event in self.events},
        }
        return [name for name, applies in traits.items() if applies]

    def __str__(self):
        usual = vars(Recipe())
        shown = vars(self) | {
            "events": [f"{kind} at {progress}" for kind, progress in self.events],
            "sites": [f"{name}: {ranks} x {steps}" for name, ranks, steps, _ in self.sites],
        }
        changed = (name for name, value in vars(self).items() if value != usual[name])
        return ", ".join(f"{name}={shown[name]}" for name in changed)


def group_rows(recipe, length):
    """Returns the indices in each batch that a script puts together by itself."""
    size = recipe.batch_size
    sizes = itertools.cycle(
        [size // 2, size, size * 3 // 2] if recipe.loader == "buckets" else [size]
    )
    indices = iter(range(length))
    return list(itertools.takewhile(len, (list(itertools.islice(indices, n)) for n in sizes)))


def drawn(seed):
    draw = random.Random(f"ordinary script {seed}")
    recipe = Recipe(
        trainer=draw.choice([*["own loop"] * 10, "huggingface", "lightning"]),
        length=draw.choice([*["script"] * 7, "tokens", "tokens", "rounds"]),
        data=draw.choice([*["common"] * 7, "own", "own, as long", "divided"]),
        seeding=draw.choice(["alike", "alike", "by site", "not at all"]),
        batch_size=draw.choice([8, 32, 32, 64]),
        accumulates=draw.choice([1, 1, 1, 2]),
        normalizes=draw.random() < 0.25,
        launch=draw.choice([*["launcher"] * 16, *["by hand"] * 8, "alone"]),
    )
    for add_part in (_add_sites, _add_loader, _add_loop, _add_events, _add_options, _add_habit):
        recipe = dataclasses.replace(recipe, **add_part(recipe, draw))
    return recipe


def _add_sites(recipe, draw):
    if recipe.launch == "alone":
        return {"sites": (Site("a"),), "length": "script"}
    sites = [Site("a"), Site("b", round_steps=draw.choice([1, ROUND_STEPS, ROUND_STEPS]))]
    sites = draw.choice([*[sites] * 8, sites[:1], [*sites, Site("c")]])
    if recipe.needs_extras or draw.random() > 0.12:
        return {"sites": tuple(sites)}
    sites[-1] = sites[-1]._replace(num_ranks=2)
    return {"sites": tuple(sites), "parallelism": draw.choice(["ddp", "fsdp"])}


def _add_loader(recipe, draw):
    has_island = recipe.sites[-1].num_ranks > 1
    loaders = _ISLAND_LOADERS if has_island else _TRAINER_LOADERS.get(recipe.trainer, _LOADERS)
    loader = draw.choice(loaders)
    is_torchs = loader not in WHOLE_BATCHES
    ignores_drop_last = (recipe.trainer, loader) == ("huggingface", "stream")
    return {
        "loader": loader,
        # A trainer's data is built before the join, which tells a site its shard.
        "data": "common" if recipe.needs_extras and recipe.data == "divided" else recipe.data,
        "augments": loader not in ("list", "generator function") and draw.random() < 0.15,
        "drops_last": is_torchs and draw.random() < 0.25 and not ignores_drop_last,
        "num_workers": draw.choice([0, 0, 0, 0, 0, 1, 2]) if is_torchs else 0,
    }


def _add_loop(recipe, draw):
    is_iterator = recipe.loader == "generator function"
    if recipe.length != "script":  # An iterator must outlast the budget at every site.
        loop = draw.choice(["one call", "one call", "epoch loop"])
        epochs = draw.choice([0.3, 0.6] if is_iterator else [0.3, 0.8, 1.6, 2.6])
    else:
        loops = [*["one call"] * 5, *["epoch loop"] * 3, "two stages", "step limit"]
        loop = draw.choice(loops if is_iterator else [*loops, "epochs argument"])
        epochs = {"step limit": 0.4, "one call": 1, "two stages": 1}.get(loop, draw.choice([2, 3]))
    if recipe.needs_extras:
        loop = "step limit" if loop == "step limit" else "one call"
        if recipe.trainer == "huggingface" and recipe.loader == "stream":
            # That trainer refuses a stream without `max_steps`.
            loop, epochs = ("step limit", 0.4) if recipe.length == "script" else (loop, epochs)
        return {"loop": loop, "epochs": epochs, "schedule": draw.choice(["constant", "own"])}
    schedules = ["constant", "own", "own"]
    if recipe.length == "script" and loop == "epoch loop":
        schedules.append("by epoch")
    if recipe.length != "script" or loop in ("one call", "epochs argument"):
        schedules.append(draw.choice(["handed", "by progress"]))
    return {"loop": loop, "epochs": epochs, "schedule": draw.choice(schedules)}


def _add_events(recipe, draw):
    if recipe.launch == "alone":
        return {}
    kinds = [*["SIGKILL"] * 4, "SIGTERM", "SIGTERM", "hub restart", "all are killed"]
    if recipe.data == "common" and recipe.loop != "step limit":
        kinds += ["site joins"] * 2 * (len(recipe.sites) < 3)
        kinds += ["site is lost", "site leaves"] * (len(recipe.sites) > 1)
    windows = draw.choice(
        [[], *[[(0.05, 0.7)]] * 4, [(0.85, 0.99)], *[[(0.05, 0.35), (0.5, 0.8)]] * 3]
    )
    events = []
    for window in windows:
        events.append(Event(draw.choice(kinds), round(draw.uniform(*window), 2)))
        kinds = [kind for kind in kinds if not kind.startswith("site")]
    return {"events": tuple(events)}


def _add_options(recipe, draw):
    kinds = {event.kind for event in recipe.events}
    # The rest of the block runs after SIGTERM too.
    changes = {"saves_in_block": not kinds & {"SIGTERM", "site leaves"} and draw.random() < 0.4}
    if draw.random() > 0.12 or recipe.launch == "alone":
        return changes
    overrides = ["declared"]
    if recipe.needs_extras:
        overrides += ["split_data"] * (recipe.data == "common" and recipe.loader not in STREAMS)
    else:
        # After a `break`, that call asks to discard the steps that the last sync would merge.
        overrides += ["adopt_published"] * (recipe.loop != "step limit")
        overrides += ["stateful"] * (recipe.schedule == "own")
        # Fixed shards return no samples that a kill has left unmerged.
        if recipe.data != "common" and not kinds & {"SIGKILL", "all are killed"}:
            overrides.append("shards")
    return changes | {"overrides": tuple(name for name in overrides if draw.random() < 0.8)}


def _add_habit(recipe, draw):
    if recipe.needs_extras:
        return {}
    habits = [*[""] * 5, "evaluates", "calls next"]
    # On fixed shards, the chains judge a script that positions its data.
    if recipe.loop in ("one call", "epochs argument") and "shards" not in recipe.overrides:
        habits += ["skips", *["tells its sampler"] * 4 * (recipe.loader == "own sampler")]
    return {"habit": draw.choice(habits)}
