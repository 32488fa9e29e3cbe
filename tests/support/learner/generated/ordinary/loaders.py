"""The loaders of the ordinary scripts. A sample is a row of two floats: its number, and noise."""

import itertools
import random

import torch
import torch.distributed as dist
from torch.utils import data

from tests.support.learner.generated.ordinary.recipes import group_rows

_HELD_OUT = 200
_SHUFFLE_BUFFER = 100


class Table(data.Dataset):
    def __init__(self, recipe, numbers):
        self.rows = torch.tensor([[float(number), 0.0] for number in numbers])
        self.augments = recipe.augments

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        row = self.rows[index]
        return torch.stack([row[0], torch.rand(())]) if self.augments else row


class Stream(data.IterableDataset):
    """Gives each worker of a loader its own rows, as PyTorch's manual asks."""

    def __init__(self, table, *, shuffles):
        self.table = table
        self.shuffles = shuffles

    def __iter__(self):
        worker = data.get_worker_info()
        first, stride = (worker.id, worker.num_workers) if worker else (0, 1)
        indices = iter(range(first, len(self.table), stride))
        while buffer := list(itertools.islice(indices, _SHUFFLE_BUFFER)):
            if self.shuffles:
                random.shuffle(buffer)
            yield from (self.table[index] for index in buffer)


class EpochSampler(data.Sampler):
    """Shuffles by a seed that the process has drawn, and by the epoch.

    Its next pass leaves out the first ``num_trained`` samples.
    """

    def __init__(self, length):
        self.length = length
        self.seed = random.getrandbits(32)
        self.epoch = 0
        self.num_trained = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return self.length

    def __iter__(self):
        order = random.Random(self.seed + self.epoch).sample(range(self.length), self.length)
        yield from order[self.num_trained :]
        self.num_trained = 0


class Buckets(data.Sampler):
    """Yields fixed batches of unequal sizes in a random order, as if grouped by length."""

    def __init__(self, batches):
        self.batches = batches

    def __len__(self):
        return len(self.batches)

    def __iter__(self):
        return iter(random.sample(self.batches, len(self.batches)))


def make_data_set(recipe, numbers):
    table = Table(recipe, numbers)
    if "stream" in recipe.loader:
        return Stream(table, shuffles=recipe.loader == "shuffled stream")
    return table


def make_held_out(recipe):
    return data.DataLoader(Table(recipe, range(-_HELD_OUT, 0)), recipe.batch_size)


def make_loader(recipe, numbers, share=(0, 1)):
    """Returns the loader of these samples, or of the ``share`` that a script cuts from them."""
    index, count = share
    if recipe.loader == "distributed" and len({site.num_ranks for site in recipe.sites}) == 1:
        return _load_distributed(recipe, Table(recipe, numbers), index, count)
    numbers = numbers[index::count]
    length = len(numbers)
    samples = make_data_set(recipe, numbers)
    match recipe.loader:
        case "distributed":
            return _load_distributed(recipe, samples, 0, 1)
        case "list":
            return [samples.rows[batch] for batch in group_rows(recipe, length)]
        case "generator function":
            return (samples.rows[batch] for batch in group_rows(recipe, length))
        case "buckets":
            return data.DataLoader(samples, batch_sampler=Buckets(group_rows(recipe, length)))
        case "subset sampler":
            with_held_out = Table(recipe, [*numbers, *range(-_HELD_OUT, 0)])
            return _load(recipe, with_held_out, sampler=data.SubsetRandomSampler(range(length)))
        case "own generator":
            generator = torch.Generator().manual_seed(random.getrandbits(32))
            return _load(recipe, samples, shuffle=True, generator=generator)
        case "own sampler":
            return _load(recipe, samples, sampler=EpochSampler(length))
        case "weighted":
            sampler = data.WeightedRandomSampler([1.0] * length, length, replacement=False)
            return _load(recipe, samples, sampler=sampler)
    return _load(recipe, samples, shuffle=recipe.loader == "shuffled")


def _load_distributed(recipe, table, index, count):
    """Divides a table among ``count`` sites of one size, and among the ranks of this one."""
    rank, num_ranks = (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)
    sampler = data.DistributedSampler(table, count * num_ranks, index * num_ranks + rank)
    return _load(recipe, table, sampler=sampler)


def _load(recipe, samples, **order):
    workers = {"num_workers": recipe.num_workers, "multiprocessing_context": "fork"}
    options = order | (workers if recipe.num_workers else {})
    return data.DataLoader(samples, recipe.batch_size, drop_last=recipe.drops_last, **options)
