"""With leases, a step counts the samples that the loop received, whatever its loader prefetched."""

import contextlib
import itertools
import os
import subprocess
import sys

import pytest
import torch
from torch.utils.data import DataLoader

from decoupled_diloco.values.data_sources import UNNAMED
from learner_client import Learner, UsageError
from learner_client.data import leased_data
from learner_client.data.order import SampleOrder
from learner_client.integrations.loading import FleetBatchSampler
from tests.support.documents import blocks, page
from tests.support.learner.learner_kit import make_model
from tests.support.learner.published_kit import synchronizer
from tests.support.learner.served_synchronizer import served_with_leases

LENGTH = 200
ORDER = SampleOrder(LENGTH, epoch=0, seed=0)

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create")


class Records:
    def __init__(self, bad=None):
        self._bad = bad

    def __getitem__(self, index):
        if index == self._bad:
            raise ValueError("this record cannot be decoded")
        return index


@pytest.fixture
def hooked():
    """A learner that leases whole epochs, and a function that steps and returns its position."""

    def step():
        optimizer.step()
        return learner.data.progress.places[UNNAMED][1]

    optimizer = torch.optim.SGD((model := make_model()).parameters())
    with (
        served_with_leases(LENGTH) as server,
        Learner(
            model, optimizer, address=server.address, learner_id="a", tokens_per_step=4
        ) as learner,
    ):
        yield learner, step


def loader_of(learner, bad=None, **options):
    return DataLoader(Records(bad), batch_sampler=FleetBatchSampler(learner, LENGTH, 4), **options)


@pytest.mark.parametrize("num_workers", [0, 2])
def test_a_step_counts_the_batches_that_it_accumulated(hooked, num_workers):
    learner, step = hooked
    with contextlib.closing(
        learner.batches(loader_of(learner, num_workers=num_workers))
    ) as batches:
        for num_batches, position in ((1, 4), (3, 16), (0, 16), (2, 24)):
            list(itertools.islice(batches, num_batches))
            assert step() == position


@pytest.mark.parametrize("is_persistent", [False, True])
def test_a_loader_that_begins_again_gets_what_it_had_prefetched(hooked, is_persistent):
    learner, step = hooked
    loader, seen = loader_of(learner, num_workers=1, persistent_workers=is_persistent), []
    for _ in range(2):
        for batch in itertools.islice(loader, 2):
            seen += batch.tolist()
            assert step() == len(seen)
    assert seen == [ORDER[i] for i in range(16)]


def test_a_finite_sampler_of_the_script_repeats_and_skips_nothing(hooked):
    learner, step = hooked
    seen = []
    for _ in range(2):
        indices = (index for _, index in itertools.islice(learner.data.indices(), 10))
        for batch in DataLoader(Records(), 4, sampler=indices, num_workers=1):
            seen += batch.tolist()
            assert step() == len(seen)
    assert seen == list(range(20))


def test_a_bad_record_is_untrained_until_the_script_passes_over_it(hooked):
    learner, step = hooked
    batches = iter(loader_of(learner, bad=ORDER[5], num_workers=1))
    next(batches)
    assert step() == 4
    with pytest.raises(ValueError, match="decoded"):
        next(batches)
    next(batches)
    assert step() == 12
    batches._shutdown_workers()  # The traceback would leave that to the garbage collector.


def test_a_loop_that_reads_ahead_itself_records_its_samples(hooked):
    learner, step = hooked
    learner.data.batch(12)
    learner.record_samples(4)
    learner.record_samples(4)
    assert (step(), step()) == (8, 12)
    with pytest.raises(UsageError, match="at least 0"):
        learner.record_samples(-1)


def test_counting_rows_in_place_of_samples_gets_one_warning(hooked, caplog, monkeypatch):
    monkeypatch.setattr(leased_data, "_MAX_AHEAD_STEPS", 2)
    learner, step = hooked
    for expected in (0, 0, 1, 1):
        learner.data.batch(4)
        learner.record_samples(1)
        step()
        assert caplog.text.count("DATA_REPLAYED") == expected


def test_batches_end_quietly_if_the_leases_end_during_a_wait(hooked):
    learner, _ = hooked

    class Drained:
        def __iter__(self):
            learner._root.drain()
            return learner.data.indices()

    assert list(learner.batches(Drained())) == []


def test_batches_set_each_epoch_and_go_on_after_an_error_of_the_loader():
    records = Records(bad=1)
    epochs = []
    records.set_epoch = epochs.append
    with (
        synchronizer(num_learners=1) as fleet,
        Learner(make_model(), address=fleet.address, learner_id="a") as learner,
    ):
        batches = learner.batches(DataLoader(records, sampler=range(3)))
        given = []
        for _ in range(6):
            with contextlib.suppress(ValueError):
                given += next(batches).tolist()
        assert (given, epochs) == ([0, 2, 0, 2], [0, 1])
        assert list(learner.batches(iter("ab"))) == ["a", "b"]
        with pytest.raises(UsageError, match="gave no batch"):
            next(learner.batches([]))


@pytest.mark.release
def test_the_readme_script_imports_no_trainer_s_code(tmp_path):
    (tmp_path / "text").write_bytes(bytes(LENGTH + 8))
    script = blocks(page("../README"))[0]
    script += "        if learner.local_step == 2: break\nprint(*sys.modules)"
    with synchronizer(num_learners=1) as fleet:
        variables = os.environ | {"DILOCO_ADDRESS": fleet.address, "DILOCO_LEARNER_ID": "a"}
        command = sys.executable, "-c", script, tmp_path / "text"
        modules = subprocess.check_output(command, env=variables, text=True, timeout=120)
    assert "learner_client.data.cursor" in modules
    assert "learner_client.integrations.callback" not in modules


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
def test_drawing_in_a_worker_is_refused(hooked):
    learner, _ = hooked

    class Packed(torch.utils.data.IterableDataset):
        def __iter__(self):
            return iter(FleetBatchSampler(learner, LENGTH, 4))

    batches = iter(DataLoader(Packed(), num_workers=1, multiprocessing_context="fork"))
    with pytest.raises(Exception, match="cannot be drawn in a loader's worker"):
        next(batches)
    batches._shutdown_workers()
