"""A loader's workers give up the learner's buffers, and no fork loses anything that it may read."""

import multiprocessing
import os
import sys
from pathlib import Path

import pytest
import safetensors.torch
import torch
from torch import nn
from torch.utils.data import DataLoader

from benchmarks.harness.polling import wait_for
from learner_client import Learner, ModuleParameters, UsageError
from learner_client.model import buffer_pool
from learner_client.model.buffer_pool import host_vector
from learner_client.model.inner_state import copied
from tests.support.learner.learner_kit import NAME, flat, train
from tests.support.learner.served_synchronizer import served

pytestmark = [
    pytest.mark.skipif(sys.platform != "linux", reason="needs /proc and Linux's madvise"),
    pytest.mark.filterwarnings("ignore:This process .* is multi-threaded"),
]


@pytest.fixture(autouse=True)
def without_earlier_learners(monkeypatch):
    monkeypatch.setattr(buffer_pool._PROCESS, "may_discard", True)


@pytest.fixture
def model():
    return nn.Sequential(*(nn.Linear(512, 512, bias=False) for _ in range(4)))


@pytest.fixture
def in_fleet():
    """Creates learners of one run, which hold published copies."""
    with served() as server:
        yield lambda model: Learner(model, address=server.address, learner_id=NAME)


def in_worker(work):
    options = {"num_workers": 1, "multiprocessing_context": "fork"}
    [result] = DataLoader([0], collate_fn=lambda _: work(), **options)
    return result


def resident_share(tensors):
    """Returns the share of the tensors' pages that this process has, by the kernel's account."""
    size, entries = os.sysconf("SC_PAGE_SIZE"), b""
    with Path("/proc/self/pagemap").open("rb", buffering=0) as pages:
        for tensor in tensors:
            pages.seek(tensor.data_ptr() // size * 8)
            entries += pages.read(tensor.nbytes // size * 8)
    return sum(x >> 63 for x in memoryview(entries).cast("Q")) / (len(entries) // 8)


def test_a_worker_holds_no_published_copy_and_no_copy_for_kept_steps(model):
    with (
        served(recipe="fast", num_fragments=4) as server,
        Learner(model, address=server.address, learner_id=NAME) as learner,
    ):
        service, exchange = server.service, learner._session.exchange
        server.wait(lambda: NAME in service._down)
        train(model)
        learner.step(num_tokens=1)
        server.do(lambda: service.pull(NAME, 1, 1))
        wait_for(lambda: learner.status.pushes, "the answer")
        before = learner.status.num_updates
        server.do(lambda: service.publish(1, 1, torch.ones(512 * 512)))
        wait_for(lambda: learner.status.num_updates > before, "the update")
        [update] = exchange.take_updates()
        pushed = exchange.pushed_copy(1)
        buffers = [*exchange.bases.values(), update.vector, pushed.vector]
        assert in_worker(lambda: resident_share(buffers)) == 0
        assert resident_share(buffers) == 1


def test_a_worker_holds_no_restored_copy_and_no_checkpoint_in_flight(model, in_fleet):
    with in_fleet(model) as learner:
        state = learner.state_dict()
    learner = in_fleet(model)
    learner.load_state_dict(state)
    with learner:
        copies = copied(model.state_dict(), is_private=True)
        buffers = [*copies.values(), *learner._session.exchange.bases.values()]
        assert in_worker(lambda: resident_share(buffers)) == 0
        assert resident_share(buffers) == 1


def test_any_other_fork_saves_the_state_as_of_the_fork(model, tmp_path, in_fleet):
    context = multiprocessing.get_context("fork")
    has_trained = context.Event()

    def save():
        torch.set_num_threads(1)
        has_trained.wait(60)
        safetensors.torch.save_file(learner.state_dict(), tmp_path / "state")

    with in_fleet(model) as learner:
        expected = learner.state_dict()
        child = context.Process(target=save)
        child.start()
        for _ in range(8):
            train(model)
            learner.step(num_tokens=1)
        has_trained.set()
        child.join()
    saved = safetensors.torch.load_file(tmp_path / "state")
    torch.testing.assert_close(saved, expected, rtol=0, atol=0)


def test_a_worker_keeps_all_that_the_script_has_and_is_refused_the_rest(model, in_fleet):
    def look():
        return flat(model).tolist()[::999], state["published.0"][::999].tolist(), learner.rank_shard

    def misuse_and_look():
        for call in (learner.state_dict, learner.adopt_published):
            with pytest.raises(UsageError, match="from the training loop"):
                call()
        return look()

    with in_fleet(model) as learner:
        state = learner.state_dict()
        assert in_worker(misuse_and_look) == look()


def test_a_worker_keeps_the_vectors_that_a_scripts_own_parameters_were_given(model, in_fleet):
    class Keeping(ModuleParameters):
        def write_fragment(self, fragment, vector):
            super().write_fragment(fragment, vector)
            self.kept = vector

    with in_fleet(parameters := Keeping(model)):
        assert in_worker(parameters.kept[:9].tolist) == parameters.kept[:9].tolist()


def test_recycled_memory_is_kept_if_its_new_array_is_not_private(monkeypatch):
    memory = buffer_pool.memory
    monkeypatch.setattr(memory, "_POOL", memory.Pool())
    address = host_vector(1 << 20).data_ptr()
    array = memory.empty(1 << 20, "float32")
    array.fill(1)
    assert array.ctypes.data == address
    assert in_worker(array.all)
