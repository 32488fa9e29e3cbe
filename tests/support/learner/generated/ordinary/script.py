"""The ordinary script, whose model shows which steps it holds."""

import abc
import functools
import itertools
import os
import random
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.tensor import DTensor

from learner_client import Island, Learner
from tests.support.learner.generated.ordinary.loaders import make_held_out, make_loader
from tests.support.learner.generated.ordinary.recipes import NUM_ROUNDS, SCHEDULE_STEPS
from tests.support.learner.generated.pretraining import script as pretraining
from tests.support.learner.generated.pretraining.recipes import LAST_RATE
from tests.support.learner.generated.rounds import ROUND_STEPS
from tests.support.learner.ordinary_scripts import seed_all

RATES = "rates.txt"
"""The file in a site's home with the mark and the rate of each step of an own loop."""
_MANY_EPOCHS = 5
_EVALUATION_STEPS = 11


class Model(pretraining.Model):
    def __init__(self, recipe):
        super().__init__()
        self.norm = nn.BatchNorm1d(1, affine=False) if recipe.normalizes else nn.Identity()

    def forward(self, mark, batch):
        self.norm(batch[:, :1].cos().repeat(2, 1))  # It refuses a batch of one sample.
        return super().forward(mark)


def read_model(model):
    """Returns the weights of the marks, [fragments, marks], and then the running statistics."""
    states = (state for state in model.state_dict().values() if state.is_floating_point())
    return [
        (state.full_tensor() if isinstance(state, DTensor) else state).tolist() for state in states
    ]


def _log_rate(mark, optimizer, *_):
    """A step has the rate that all earlier hooks have left, which the loop itself cannot see."""
    with Path(RATES).open("a") as log:
        log.write(f"{mark} {optimizer.param_groups[0]['lr']}\n")


class Script(abc.ABC):
    """Trains one rank. A subclass has the loop, and the attributes ``learner`` and ``optimizer``.

    Args:
        recipe: the script's choices.
        site: the one that runs it, with the seed of this process.
        get_mark: takes the learner and the facts of a step, and returns the step's mark.

    Attributes:
        batches: the samples of each batch that awaits its step.
    """

    def __init__(self, recipe, site, get_mark):
        self.recipe = recipe
        self.site = site
        self.get_mark = get_mark
        self.batches = []
        self.epoch = 0
        self._has_stand_in = False
        rank = dist.get_rank() if dist.is_initialized() else 0
        seeds = {"alike": 0, "by site": site.name, "not at all": f"{site.name} {site.seed} {rank}"}
        seed_all(random.Random(seeds[recipe.seeding]).getrandbits(31))
        os.chdir(os.environ["HOME"])

    @abc.abstractmethod
    def run(self):
        """Returns `read_model` at the end, and the samples of the batches after the last step."""

    @property
    def max_steps(self):
        return NUM_ROUNDS * ROUND_STEPS if self.recipe.loop == "step limit" else None

    def make_optimizer(self, model):
        """Sets the optimizer, and its scheduler or None."""
        # It has state to restore, yet leaves a weight without a gradient alone.
        self.optimizer = torch.optim.RMSprop(model.parameters(), lr=1.0, alpha=0.5)
        self.scheduler = None
        if self.recipe.schedule in ("own", "by epoch", "handed"):
            length = self.recipe.schedule_steps
            last_rate = 1 - (1 - LAST_RATE) * length / SCHEDULE_STEPS
            schedule = torch.optim.lr_scheduler.LinearLR
            self.scheduler = schedule(self.optimizer, 1.0, last_rate, length)

    def on_batch(self, batch):
        self.batches.append([int(number) for number in batch[:, 0].tolist()])
        self._has_stand_in = self.learner._passes.is_step_void

    def mark_step(self):
        """Returns the mark of the step that trains the waiting batches."""
        batches, self.batches = self.batches, []
        samples = [sample for batch in batches for sample in batch]
        facts = {"batches": batches, "epoch": self.epoch, "has_state": bool(self.optimizer.state)}
        facts["is_void"] = self.learner._passes.is_step_void
        return self.get_mark(self.learner, samples, self.optimizer.param_groups[0]["lr"], **facts)

    def sum_up(self, weights):
        batches = self.batches[:-1] if self._has_stand_in else self.batches
        return {"model": weights, "unstepped": [n for batch in batches for n in batch]}


class OwnLoop(Script):
    def run(self):
        recipe = self.recipe
        self._model = model = pretraining.parallelize(Model(recipe), recipe.parallelism)
        self._num_steps = 0
        self.make_optimizer(model)
        kind = Island if dist.is_initialized() else Learner
        self.learner = kind(
            model, self.optimizer, tokens_per_step=recipe.step_samples, **self._list_options()
        )
        with self.learner as learner:
            for stage in range(recipe.num_stages):
                self._train_stage(stage)
            if "adopt_published" in recipe.overrides:
                learner.adopt_published()
            # A script that leaves its loop early has the run's model only after the block.
            is_inside = recipe.saves_in_block and not self.max_steps
            weights = read_model(model) if is_inside else None
        return self.sum_up(weights or read_model(model))

    def _list_options(self):
        recipe = self.recipe
        options = {"scheduler": self.scheduler} if recipe.schedule == "handed" else {}
        if "declared" in recipe.overrides:
            options["automatic"] = "declared"
        if "stateful" in recipe.overrides:
            options["stateful"] = {"scheduler": self.scheduler}
        return options

    def _make_loader(self, stage):
        learner = self.learner
        is_divided = self.recipe.data == "divided"
        share = (learner.shard, learner.settings.num_learners) if is_divided else (0, 1)
        return make_loader(self.recipe, self.recipe.list_rows(self.site.name, stage), share)

    def _train_stage(self, stage):
        recipe = self.recipe
        loader = self._make_loader(stage)
        if recipe.loop != "epoch loop":
            stated = {"epochs": recipe.epochs} if recipe.loop == "epochs argument" else {}
            num_trained = self.learner.local_step * recipe.accumulates
            if recipe.habit == "tells its sampler":
                loader.sampler.num_trained = num_trained * recipe.batch_size % len(loader.dataset)
            batches = self.learner.batches(loader, **stated)
            self._train(itertools.islice(batches, num_trained * (recipe.habit == "skips"), None))
            return
        for self.epoch in range(recipe.epochs if recipe.length == "script" else _MANY_EPOCHS):
            if recipe.loader == "generator function":
                loader = self._make_loader(stage)
            if hasattr(sampler := getattr(loader, "sampler", None), "set_epoch"):
                sampler.set_epoch(self.epoch)
            self._train(self.learner.batches(loader))
            if recipe.schedule == "by epoch":
                self.scheduler.step()

    def _train(self, batches):
        recipe = self.recipe
        if recipe.habit == "calls next":
            batches = _call_next(batches)
        for batch in batches:
            self.on_batch(batch)
            if len(self.batches) < recipe.accumulates:
                continue
            if recipe.schedule == "by progress":
                self.optimizer.param_groups[0]["lr"] = 1 - (1 - LAST_RATE) * self.learner.progress
            mark = self.mark_step()
            self._model(mark, batch).backward()
            with self.optimizer.register_step_pre_hook(functools.partial(_log_rate, mark)):
                self.optimizer.step()
            self.optimizer.zero_grad()
            if recipe.schedule == "own":
                self.scheduler.step()
            self._num_steps += 1
            if recipe.habit == "evaluates" and not self._num_steps % _EVALUATION_STEPS:
                self._evaluate()
            if self._num_steps == self.max_steps:
                break

    def _evaluate(self):
        """Raises unless it gets the held-out samples from the first, as every site must."""
        loader = make_held_out(self.recipe)
        self._model.eval()
        with torch.set_grad_enabled(self._num_steps % 2 == 0):
            for own, batch in zip(loader, self.learner.batches(loader), strict=False):
                assert own[:, 0].equal(batch[:, 0]), "an evaluation lacks samples"
        self._model.train()


def _call_next(batches):
    while (batch := next(batches, None)) is not None:
        yield batch
