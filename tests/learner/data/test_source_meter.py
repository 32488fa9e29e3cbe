"""What a step consumes from a loader's workers does not depend on when those workers run."""

import itertools
import multiprocessing

import pytest
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from benchmarks.harness.polling import wait_for
from learner_client.data.sources import SourceCounts, SourceMeter

pytestmark = pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")


class OneFile(IterableDataset):
    """A stream that only the first worker reads. It waits for a signal before it prefetches."""

    def __init__(self):
        counts = SourceCounts(warn=pytest.fail)
        self.meter = SourceMeter("one file", 1, lambda: (counts, 1), may_use_workers=True)
        self.may_prefetch = multiprocessing.Event()
        self.has_prefetched = multiprocessing.Event()

    def __iter__(self):
        if get_worker_info().id > 0:
            self.has_prefetched.wait()
            self.meter.restart()
            return
        self.meter.restart()
        self.meter.on_drawn(1)
        yield 0
        self.may_prefetch.wait()
        for sample in itertools.count(1):
            self.meter.on_drawn(1)
            self.has_prefetched.set()
            yield sample


def test_samples_that_a_dropped_loader_prefetched_after_its_last_step_are_not_consumed():
    stream = OneFile()
    batches = iter(DataLoader(stream, num_workers=1))
    next(batches)
    amounts = [stream.meter.end_step()]
    stream.may_prefetch.set()
    wait_for(stream.has_prefetched.is_set)
    del batches
    amounts.append(stream.meter.end_step())
    assert amounts == [1, 0]


def test_a_loader_that_lives_for_one_batch_feeds_one_step():
    stream = OneFile()
    stream.may_prefetch.set()
    amounts = []
    for _ in range(2):
        next(iter(DataLoader(stream, num_workers=1)))
        amounts.append(stream.meter.end_step())
    amounts.append(stream.meter.end_step())
    assert amounts == [1, 1, 0]


@pytest.mark.filterwarnings("ignore:This DataLoader will create")
def test_steps_still_count_after_a_worker_without_data_has_ended():
    stream = OneFile()
    stream.may_prefetch.set()
    others = set(multiprocessing.active_children())
    batches = iter(DataLoader(stream, num_workers=2))
    assert [int(next(batches)) for _ in range(3)] == [0, 1, 2]
    wait_for(lambda: len(set(multiprocessing.active_children()) - others) == 1)
    assert [stream.meter.end_step() for _ in range(3)] == [1, 1, 1]
