"""Ordinary training scripts, put together from parts by a seed, which log all that they can see.

A script runs with a `Learner`, or plainly with `Plain` in its place. As a program, it takes a seed,
its log file and optionally the step at which it sends a signal to its process group. The variable
``START_METHOD`` says how its loaders start their workers.
"""

import copy
import dataclasses
import itertools
import json
import multiprocessing
import os
import random
import signal
import sys
import warnings
import zlib

import numpy as np
import torch
from torch import nn
from torch.utils import data

from learner_client import Learner

NUM_STEPS = 60
NUM_SAMPLES = 100
STAGE_STEPS = 25
ORDERS = (
    *("sequential", "shuffled", "generator", "weighted", "distributed", "counting", "numpy"),
    *("ramp", "own position", "stream", "stateful", "list", "iterator"),
)


@dataclasses.dataclass(frozen=True)
class Recipe:
    order: str
    is_paired: bool
    is_staged: bool
    is_noisy: bool
    accumulates: int
    skips_steps: bool
    edit: str
    evaluates: bool
    saves: bool
    changes_collation: bool = False
    reseeds: bool = False
    """Seeds the global generators at each step, which makes a kill as exact as a stop."""
    workers: str = ""
    warms_up: bool = False
    """Collates longer rows as the steps go by."""
    first: int = 0
    """The number of its first sample."""

    @classmethod
    def drawn(cls, seed, **changes):
        draw, order = random.Random(seed), ORDERS[seed % len(ORDERS)]
        recipe = cls(
            order=order,
            is_paired=draw.random() < 0.5,
            is_staged=draw.random() < 0.3,
            is_noisy=draw.random() < 0.5,
            accumulates=draw.choice([1, 1, 2, 3]),
            skips_steps=draw.random() < 0.5,
            edit=draw.choice(["", "rescale", "normalize", "swap"]),
            evaluates=draw.random() < 0.5,
            saves=draw.random() < 0.3,
        )
        if order == "own position":  # Such a script takes one batch per step.
            changes |= {"accumulates": 1, "skips_steps": False, "is_staged": False}
        if order in ("own position", "stream", "stateful", "iterator") or changes.get("workers"):
            changes |= {"is_noisy": False}  # A restart draws other augmentations there.
        return dataclasses.replace(recipe, **changes)


class Plain:
    """What a script would write in place of a learner."""

    local_step = 0

    def __init__(self, _model, optimizer, **_):
        optimizer.register_step_post_hook(self._count)

    def _count(self, *_):
        self.local_step += 1

    def __enter__(self):
        return self

    def __exit__(self, *_):
        pass

    def batches(self, loader):
        for epoch in itertools.count():
            if hasattr(sampler := getattr(loader, "sampler", None), "set_epoch"):
                sampler.set_epoch(epoch)
            yield from loader


class Samples(data.Dataset):
    """Gives each sample's number, its noise, and the signals that its worker has blocked."""

    def __init__(self, first, length=NUM_SAMPLES, *, is_noisy=False):
        self.first, self.length, self.is_noisy = first, length, is_noisy

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        noise = torch.rand(()).item() + random.random() if self.is_noisy else 0.0
        blocked = signal.pthread_sigmask(signal.SIG_BLOCK, ()) if data.get_worker_info() else ()
        return self.first + index, noise, len(blocked)


class Stream(data.IterableDataset):
    def __init__(self, samples):
        self.samples = samples

    def __iter__(self):
        return map(self.samples.__getitem__, range(len(self.samples)))


class Counting:
    """Shuffles by the number of its earlier passes."""

    num_passes = 0

    def __iter__(self):
        self.num_passes += 1
        yield from random.Random(self.num_passes).sample(range(NUM_SAMPLES), NUM_SAMPLES)


class NumpyShuffled:
    def __iter__(self):
        return iter(np.random.permutation(NUM_SAMPLES).tolist())


class Stateful:
    def __init__(self, samples):
        self.samples, self.at = samples, 0

    def __iter__(self):
        while self.at < len(self.samples):
            self.at += 4
            yield data.default_collate([self.samples[i] for i in range(self.at - 4, self.at)])
        self.at = 0

    def state_dict(self):
        return {"at": self.at}

    def load_state_dict(self, state):
        self.at = state["at"]


def batch_size_at(step):
    return 4 if step < 10 else 6 if step < 40 else 3


def make_loader(recipe, first, step):
    samples = Samples(first, is_noisy=recipe.is_noisy)
    own = torch.Generator().manual_seed(5)
    workers = {"num_workers": 2, "persistent_workers": recipe.workers == "persistent"}
    workers = workers if recipe.workers else {}
    match recipe.order:
        case "ramp":
            sampler = data.BatchSampler(range(NUM_SAMPLES), batch_size_at(step), drop_last=False)
            return data.DataLoader(samples, batch_sampler=sampler)
        case "own position":
            return data.DataLoader(Samples(first, 999), 4, sampler=range(4 * step, 999), **workers)
        case "stream":
            return data.DataLoader(Stream(samples), 4)
        case "stateful":
            return Stateful(samples)
        case "list":
            return list(data.DataLoader(Samples(first), 4, generator=own))
        case "iterator":
            return iter(list(data.DataLoader(Samples(first, 999), 4, generator=own)))
    options = {
        "sequential": {},
        "shuffled": {"shuffle": True},
        "generator": {"shuffle": True, "generator": own},
        "weighted": {"sampler": data.WeightedRandomSampler([1.0] * NUM_SAMPLES, 90)},
        "distributed": {"sampler": data.DistributedSampler(samples, 2, 1)},
        "counting": {"sampler": Counting()},
        "numpy": {"sampler": NumpyShuffled()},
    }
    return data.DataLoader(samples, 4, **options[recipe.order], **workers)


def lengthened(samples, step):
    numbers, noise, blocked = data.default_collate(samples)
    return numbers, noise, blocked.repeat(1 + step // 4)


def seed_all(seed):
    torch.default_generator.manual_seed(seed)  # torch.manual_seed formats a stack trace.
    random.seed(seed)
    np.random.seed(seed)


def attributes_of(model, loaders):
    """The names of all attributes, with the size of each dict, and each loader's parts."""
    modules = [
        {
            name: len(x) if isinstance(x, dict) else type(x).__name__
            for name, x in each
            if "__" not in name
        }  # TorchScript adds such names.
        for each in (vars(module).items() for module in model.modules())
    ]
    names = ("sampler", "batch_sampler", "generator")
    parts = [[type(getattr(x, name, None)).__name__ for name in names] for x in loaders]
    return [modules, parts, [sorted(vars(x)) for x in model.parameters()]]


def edit_weights(kind, model, step):
    with torch.no_grad():
        if kind == "rescale" and step in (5, 45):
            for parameter in model.parameters():
                parameter.mul_(0.5)
        if kind == "normalize":
            for layer in model[::3]:
                layer.weight.div_(layer.weight.norm(dim=1, keepdim=True))
        if kind == "swap" and step % 20 == 0:
            own = copy.deepcopy(model.state_dict())
            model.load_state_dict({name: 2 * x for name, x in own.items()})
            model(torch.ones(1, 2))
            model.load_state_dict(own)


def script(recipe, learner_class, log, after_step=lambda _: None):
    """Trains until `NUM_STEPS` or until `after_step` returns True. Logs one row per step."""
    seed_all(1)
    model = nn.Sequential(nn.Linear(2, 8), nn.Tanh(), nn.Dropout(0.1), nn.Linear(8, 1))
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    with learner_class(model, optimizer, tokens_per_step=4) as learner:
        for stage, end in enumerate([STAGE_STEPS, NUM_STEPS] if recipe.is_staged else [NUM_STEPS]):
            if learner.local_step >= end:
                continue
            firsts = [recipe.first + 1000 * stage + x for x in (0, 500)][: 1 + recipe.is_paired]
            loaders = [make_loader(recipe, first, learner.local_step) for first in firsts]
            for loader in loaders:
                if recipe.warms_up and isinstance(loader, data.DataLoader):
                    loader.collate_fn = lambda samples: lengthened(samples, learner.local_step)
            for taken in steps(recipe, learner, model, optimizer, loaders):
                log(observe(recipe, learner, model, loaders) | {"batches": taken})
                if after_step(learner):
                    return
                if learner.local_step >= end:
                    break
    log({"is_complete": True})


def steps(recipe, learner, model, optimizer, loaders):
    """Yields the batches of each step that the optimizer takes."""
    taken = []
    reseed = seed_all if recipe.reseeds else lambda _: None
    reseed(learner.local_step)
    for batches in zip(*map(learner.batches, loaders), strict=False):
        taken.append([[x.tolist() for x in batch] for batch in batches])
        numbers, noise, _ = batches[0]
        model(torch.stack([numbers / 1000, noise], 1).float()).square().mean().backward()
        if len(taken) % recipe.accumulates:
            continue
        # A GradScaler skips steps like this, most often the first ones of a process.
        if not (recipe.skips_steps and learner.local_step % 3 == 0 and len(taken) < 5):
            optimizer.step()
            edit_weights(recipe.edit, model, learner.local_step)
            yield taken
            taken = []
            reseed(learner.local_step)
        optimizer.zero_grad()


def observe(recipe, learner, model, loaders):
    """Does what a script does between two steps, and returns what it sees."""
    step = learner.local_step
    row = {"step": step}
    for loader in loaders:
        if recipe.order == "ramp":
            loader.batch_sampler.batch_size = batch_size_at(step)
        if recipe.changes_collation and step == 10 and isinstance(loader, data.DataLoader):
            loader.collate_fn = lambda samples: data.default_collate(samples[::-1])
    if recipe.evaluates and step % 7 == 0:
        held_out = learner.batches(data.DataLoader(Samples(0), 4, generator=torch.Generator()))
        row["evaluated"] = [x[0].tolist() for x in itertools.islice(held_out, 2)]
    if recipe.saves and step in (3, 50):
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
            compile_ = getattr(torch.jit, "script", lambda x: x)  # torch 2.16 has no TorchScript.
            row["saved"] = [len(compile_(x).state_dict()) for x in (model, copy.deepcopy(model))]
    weights = nn.utils.parameters_to_vector(model.parameters()).detach()
    return row | {
        "attributes": attributes_of(model, loaders),
        "blocked": len(signal.pthread_sigmask(signal.SIG_BLOCK, ())),
        "random": [torch.rand(()).item(), random.random(), np.random.rand()],
        "weights": zlib.crc32(weights.numpy()),
    }


def with_workers(seed):
    return Recipe.drawn(seed, workers=["fork", "persistent"][seed % 2], reseeds=True)


def main(seed, path, signalled_at=0, number=signal.SIGTERM):
    def log(row):
        with open(path, "a") as out:
            print(json.dumps(row), file=out)

    def after_step(learner):
        if learner.local_step == signalled_at:
            sys.stdin.readline()  # The test waits until the leader knows of this step.
            os.killpg(0, number)
            while learner.status.detail != "SIGTERM":
                os.sched_yield()

    learner_class = Learner if "DILOCO_ADDRESS" in os.environ else Plain
    script(with_workers(seed), learner_class, log, after_step)


if __name__ == "__main__":
    multiprocessing.set_start_method(os.environ.get("START_METHOD"), force=True)
    main(int(sys.argv[1]), sys.argv[2], *map(int, sys.argv[3:]))
