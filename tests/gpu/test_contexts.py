"""A process creates a CUDA context only on the GPU of its model."""

import gc
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

from benchmarks.harness.contexts import gpus_with_a_context
from learner_client import Island, Learner
from learner_client.model.devices import LateCopy
from learner_client.train.device import claim_device
from tests.gpu.setups import WIDTH, network, sharded

pytestmark = pytest.mark.integration

PREPARING = ("threads", "model.devices")
"""The modules that a new thread runs to select its GPU."""


@pytest.fixture
def on_two_gpus(on_device):
    if on_device.device == "cpu" or not (on_device.is_simulated or torch.cuda.device_count() > 1):
        pytest.skip("it needs 2 GPUs in one machine")
    return on_device


def train_with_checkpoints(model: torch.nn.Module, address: str, folder: Path) -> None:
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    batch = torch.randn(4, WIDTH, device=model[0].weight.device)
    with (Island if dist.is_initialized() else Learner)(
        model,
        optimizer,
        tokens_per_step=4,
        address=address,
        learner_id="a",
        checkpoints=folder,
        checkpoint_every_s=0.1,
    ) as learner:
        while learner.global_step < 16:
            (loss := model(batch).square().mean()).backward()
            learner.record_loss(loss)
            optimizer.step()
            optimizer.zero_grad()


def train_as_rank(address: str, folder: Path) -> tuple[list[int], dict[str, int]]:
    """Returns the contexts, and the GPU with which each thread began the library's work."""
    current = {}

    def on_call(frame, *_):
        package, _, module = frame.f_globals.get("__name__", "").partition(".")
        name = threading.current_thread().name
        if package in ("learner_client", "decoupled_diloco") and module not in PREPARING:
            current[name] = min(torch.cuda.current_device(), current.get(name, 1))
            sys.setprofile(None)

    threading.setprofile(on_call)
    train_with_checkpoints(sharded(network().cuda()), address, folder)
    return gpus_with_a_context(), current


@pytest.mark.release
def test_each_rank_has_one_context_and_its_threads_select_it(on_two_gpus, tmp_path):
    hub = on_two_gpus.serve(num_learners=1, sync_interval=4, num_fragments=4)
    found = on_two_gpus.run(train_as_rank, hub.address, tmp_path / "saved", ranks=2)
    for rank, (contexts, threads) in enumerate(found):
        assert contexts == [rank]
        assert set(threads.values()) == {rank}, threads


def train_without_selecting(address: str, folder: Path) -> tuple[list[int], int]:
    train_with_checkpoints(network().to("cuda:1"), address, folder)
    gc.collect()
    return gpus_with_a_context(), torch.cuda.current_device()


def test_a_script_need_not_select_the_gpu_of_its_model(on_standin, tmp_path):
    hub = on_standin.serve(num_learners=1, sync_interval=4, num_fragments=4)
    assert on_standin.run(train_without_selecting, hub.address, tmp_path / "saved") == [[[1], 0]]


def drop_a_copy_on_another_thread() -> tuple[list[int], int]:
    copies = [LateCopy([torch.ones(2, device=claim_device("cuda:1"))])]
    with ThreadPoolExecutor(1) as pool:
        pool.submit(lambda: copies.pop().is_ready()).result()
    return gpus_with_a_context(), torch.cuda.current_device()


def test_a_thread_of_the_script_may_collect_our_events(on_two_gpus):
    assert on_two_gpus.run(drop_a_copy_on_another_thread) == [[[1], 1]]
