"""A loader is skipped only if it is verifiably the one of the record."""

from __future__ import annotations

import contextlib
import random
from itertools import islice

import pytest
import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    Dataset,
    DistributedSampler,
    IterableDataset,
    Subset,
)

from learner_client import UsageError
from learner_client.data.position import DataPosition
from tests.support.learner.learner_kit import alone, make_model
from tests.support.messages import mentions


class Process:
    """Calls a `DataPosition` as a learner does. It starts from the checkpoint of an earlier one."""

    def __init__(self, earlier=None):
        self.position, self.local_step, self.warnings = DataPosition(), 0, []
        if earlier is not None:
            self.local_step = earlier.local_step
            self.position.load_state_dict(earlier.position.state_dict())

    def batches(self, loader, start=None):
        def read(reader):
            self.position.begin(reader, self.local_step, may_resume=True)
            try:
                while True:
                    yield self.position.next_batch(reader)
            finally:
                self.position.close(reader)

        return read(self.position.add(loader, start, None))

    def train(self, batches, num_steps):
        taken = []
        for batch in islice(batches, num_steps):
            taken.append(batch)
            self.local_step += 1
            self.warnings += self.position.on_step(self.local_step)
        return taken


def trained(*loaders, num_steps=5):
    process = Process()
    process.train(zip(*map(process.batches, loaders), strict=True), num_steps)
    return process


def samples_of(process, loader, num_steps, start=None):
    return torch.cat(process.train(process.batches(loader, start), num_steps)).tolist()


def seeded(seed):
    return DataLoader(range(100), 4, shuffle=True, generator=torch.Generator().manual_seed(seed))


class Stream(IterableDataset):
    def __init__(self, first=0):
        self.first = first

    def __iter__(self):
        return iter(range(self.first, 100))


class Augmented(Dataset):
    def __init__(self, first=0):
        self.first, self.num_reads = first, 0

    def __len__(self):
        return 10_000

    def __getitem__(self, index):
        self.num_reads += 1
        return self.first + index, random.SystemRandom().random()


@pytest.mark.parametrize("batch_size", [2, 8, 10])
def test_another_batch_size_continues_at_the_same_sample(batch_size):
    first = Process()
    seen = samples_of(first, DataLoader(range(100), 4, shuffle=True), 5)
    loader = DataLoader(range(100), batch_size, shuffle=True, drop_last=True)
    seen += samples_of(Process(first), loader, 80 // batch_size)
    assert sorted(seen) == list(range(100))


def test_a_stream_continues_with_another_batch_size():
    again = Process(trained(DataLoader(Stream(), 4)))
    assert samples_of(again, DataLoader(Stream(), 2), 1) == [20, 21]


@pytest.mark.parametrize(
    ("before", "make_after"),
    [
        (DataLoader(range(100), 4), lambda: DataLoader(range(100, 200), 4)),
        (DataLoader(range(100), 4), lambda: DataLoader(Subset(range(100), range(20, 100)), 4)),
        (DataLoader(range(100), 4), lambda: DataLoader(range(100), 4, sampler=range(99, -1, -1))),
        (DataLoader(Stream(), 4), lambda: DataLoader(Stream(20), 4)),
        (seeded(1), lambda: seeded(2)),
    ],
    ids=["other data", "own subset", "own sampler", "own stream position", "another seed"],
)
@pytest.mark.parametrize("num_steps", [5, 30])
def test_another_loader_begins_as_it_would_and_warns(before, make_after, num_steps):
    again = Process(trained(before, num_steps=num_steps))
    assert samples_of(again, make_after(), 3) == torch.cat([*islice(make_after(), 3)]).tolist()
    [warning] = again.warnings
    assert mentions(warning, f"after {num_steps} batches", "start=0", "start=learner.local_step")


@pytest.mark.parametrize(("first", "expected"), [(0, 2000), (7, 7)])
def test_random_augmentation_neither_hides_nor_feigns_other_data(first, expected):
    again = Process(trained(DataLoader(Augmented(), 4), num_steps=500))
    numbers, _ = next(again.batches(DataLoader(data := Augmented(first), 4)))
    assert (numbers[0], data.num_reads) == (expected, 16)


def test_paired_loaders_stay_in_step_if_only_one_is_recognized():
    again = Process(trained(DataLoader(range(100), 4), DataLoader(range(100, 200), 4)))
    loaders = DataLoader(range(100), 4), DataLoader(range(200, 300), 4)
    [pair] = again.train(zip(*map(again.batches, loaders), strict=True), 1)
    assert ([int(x[0]) for x in pair], len(again.warnings)) == ([0, 200], 2)


def test_an_evaluation_on_the_training_data_does_not_use_up_its_place():
    again = Process(trained(range(100)))
    next(again.batches(range(100)))
    assert again.train(again.batches(range(100)), 1) == [5]


def test_a_later_stage_keeps_its_place_while_an_earlier_one_takes_a_step():
    second = Process(trained(range(100, 200)))
    second.train(second.batches(range(50)), 1)
    third = Process(second)
    assert third.train(third.batches(range(100, 200)), 1) == [105]


@pytest.mark.parametrize(
    ("num_steps", "num_dropped", "expected"), [(40, 40, 160), (3, 3, 12), (120, 20, 80)]
)
def test_a_script_that_drops_the_trained_batches_itself_does_not_skip_twice(
    num_steps, num_dropped, expected
):
    again = Process(trained(DataLoader(range(400), 4), num_steps=num_steps))
    batches = islice(again.batches(DataLoader(range(400), 4)), num_dropped, None)
    assert [int(x[0]) for x in again.train(batches, 2)] == [expected, expected + 4]


def test_a_sampler_that_gives_whole_batches_continues():
    def make():
        return DataLoader(torch.arange(100), None, sampler=BatchSampler(range(100), 4, True))

    assert samples_of(Process(trained(make())), make(), 1) == [20, 21, 22, 23]


class Endless:
    def __iter__(self):
        while True:
            yield from torch.randperm(8).tolist()


class Buffered(IterableDataset):
    def __iter__(self):
        for first in range(0, 100, 4):
            yield from random.sample(range(first, first + 4), 4)


class Cropped(Dataset):
    def __init__(self):
        self.generator = random.Random(0)

    def __len__(self):
        return 100

    def __getitem__(self, _):
        return self.generator.randrange(10**9)


@pytest.mark.parametrize(
    "make",
    [
        lambda: DataLoader(range(8), 4, sampler=Endless()),
        lambda: DataLoader(Buffered(), 4),
        lambda: DataLoader(Cropped(), 4),
    ],
)
def test_an_order_that_cannot_be_repeated_gives_a_warning(make):
    again = Process(trained(make()))
    again.train(again.batches(make()), 1)
    [warning] = again.warnings
    assert mentions(warning, "random numbers", "twice")


def test_the_epoch_that_a_script_has_set_is_kept():
    loader = DataLoader(range(8), 8, sampler=DistributedSampler(range(8), 1, 0))
    with alone(make_model()) as learner:
        for epoch in range(3):
            loader.sampler.set_epoch(epoch)
            [expected] = loader
            assert torch.equal(next(learner.batches(loader)), expected)


@pytest.mark.parametrize("bad", [0, 2])
def test_a_script_may_go_on_after_a_bad_sample(bad):
    seen = []
    with alone(make_model()) as learner:
        batches = learner.batches(
            DataLoader(range(9), collate_fn=lambda x: 0 // (x[0] - bad) + x[0])
        )
        for _ in range(5):
            with contextlib.suppress(ZeroDivisionError):
                seen.append(next(batches))
    assert seen == [x for x in range(5) if x != bad]


def test_a_shuffle_seed_that_would_have_no_effect_is_refused():
    with alone(make_model()) as learner, pytest.raises(UsageError, match="RandomSampler"):
        next(learner.batches(range(9), shuffle_seed=1))


def test_a_start_from_the_script_gets_the_recorded_order():
    first = Process()
    seen = samples_of(first, DataLoader(range(100), 4, shuffle=True), 10)
    seen += samples_of(Process(first), DataLoader(range(100), 4, shuffle=True), 15, start=10)
    assert sorted(seen) == list(range(100))


def test_a_position_of_0_3_0_finishes_its_epoch_in_the_order_of_that_release():
    process = Process()
    process.local_step = 27
    process.position.load_state_dict({"seed": 77, "epoch": 1, "batches": 27, "local_step": 27})
    order = torch.randperm(100, generator=torch.Generator().manual_seed(hash((77, 1)))).tolist()
    assert samples_of(process, DataLoader(range(100), 4, shuffle=True), 3) == order[8:20]
    assert samples_of(Process(process), DataLoader(range(100), 4, shuffle=True), 20) == order[20:]
