"""The data of the generated scripts. A batch is a tensor of sample numbers."""

import math
import random

import numpy as np
import torch
from torch.utils import data

from tests.support.learner.generated.chains.recipes import FILE_STRIDE
from tests.support.learner.ordinary_scripts import Stream, batch_size_at


class Counting:
    """Shuffles by the number of its earlier passes."""

    def __init__(self, length):
        self.length, self.num_passes = length, 0

    def __iter__(self):
        self.num_passes += 1
        yield from random.Random(self.num_passes).sample(range(self.length), self.length)


class NumpyShuffled:
    def __init__(self, length):
        self.length = length

    def __iter__(self):
        return iter(np.random.permutation(self.length).tolist())


class Resumable(data.DistributedSampler):
    """Leaves out the trained samples in its first pass. Later epochs are whole."""

    num_trained = 0

    def __iter__(self):
        indices = list(super().__iter__())[self.num_trained :]
        self.num_trained = 0
        return iter(indices)


class Stateful:
    def __init__(self, rows, batch_size):
        self.rows, self.batch_size, self.at = rows, batch_size, 0

    def __iter__(self):
        while self.at < len(self.rows):
            self.at += self.batch_size
            yield self.rows[self.at - self.batch_size : self.at]
        self.at = 0

    def state_dict(self):
        return {"at": self.at}

    def load_state_dict(self, state):
        self.at = state["at"]


def rows_of(stage):
    return torch.arange(stage.num_rows) + stage.file * FILE_STRIDE


def numbers_of(records):
    return torch.tensor([record["number"] for record in records])


def sharded_stream(job, stage, reader):
    import datasets

    table = datasets.Dataset.from_dict({"number": rows_of(stage).tolist()})
    per_step = stage.batch_size * job.recipe.accumulates
    stated = {"name": f"file {stage.file}"} if job.declares else {}  # It has no files' names.
    source = table.to_iterable_dataset(2)
    return job.library.ShardedStream(source, reader, samples_per_step=per_step, **stated)


def make_loader(job, stage, learner, step=0):
    """Returns the loader of a stage, for a script that has trained this many steps in all."""
    recipe, rows, size = job.recipe, rows_of(stage), stage.batch_size
    match recipe.loader:
        case "fleet sampler":
            is_stated = recipe.states_accumulation or job.declares
            stated = {"batches_per_step": recipe.accumulates} if is_stated else {}
            sampler = job.library.FleetBatchSampler(
                learner, len(rows), size, seed=stage.file, **stated
            )
            return data.DataLoader(rows, batch_sampler=sampler)
        case "sharded":
            return data.DataLoader(sharded_stream(job, stage, learner), size, collate_fn=numbers_of)
        case "ramp":
            sampler = data.BatchSampler(range(len(rows)), batch_size_at(step), drop_last=False)
            return data.DataLoader(rows, batch_sampler=sampler)
        case "stream":
            return data.DataLoader(Stream(rows), size)
        case "stateful":
            return Stateful(rows, size)
        case "list":
            return list(rows.split(size))
        case "iterator":
            return iter(rows.split(size))
    options = _order(recipe, stage, max(step - stage.first_step, 0) * recipe.accumulates)
    if recipe.loader == "collate":
        return data.DataLoader(range(len(rows)), size, collate_fn=lambda x: rows[x], **options)
    return data.DataLoader(rows, size, **options)


def _order(recipe, stage, num_batches):
    length, size = stage.num_rows, stage.batch_size
    if recipe.positioning == "sampler by step":
        return {"sampler": range(num_batches * size, length)}
    if recipe.positioning == "sampler once":
        sampler = Resumable(range(length), 1, 0, shuffle=recipe.loader == "distributed")
        epoch, in_epoch = divmod(num_batches, math.ceil(length / size))
        sampler.set_epoch(epoch)
        sampler.num_trained = in_epoch * size
        return {"sampler": sampler}
    return {
        "shuffled": {"shuffle": True},
        "generator": {"shuffle": True, "generator": torch.Generator().manual_seed(5)},
        "weighted": {"sampler": data.WeightedRandomSampler([1.0] * length, length, False)},
        "distributed": {"sampler": data.DistributedSampler(range(length), 1, 0)},
        "counting": {"sampler": Counting(length)},
        "numpy": {"sampler": NumpyShuffled(length)},
    }.get(recipe.loader, {})
