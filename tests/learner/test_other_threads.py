"""Only the training thread touches the script's tensors, modules, optimizers and loaders.

PyTorch changes them without the GIL, so a mere read from another thread can corrupt the heap.
"""

import asyncio
import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import nn

from benchmarks.harness.polling import until
from decoupled_diloco.errors import DilocoError
from learner_client import Learner
from learner_client.state.errands import Errands
from tests.support.learner import other_threads as cases
from tests.support.learner.island_ranks import Job
from tests.support.learner.launched_script import SETTINGS
from tests.support.synchronizer.fake_learner import serving
from tests.support.tiers import for_release


@pytest.mark.parametrize(
    "touch",
    [
        lambda model, _: model.training,
        lambda _, weight: weight.grad,
        lambda _, weight: weight.dtype,
        lambda _, weight: torch.cat([weight.detach()]),
    ],
)
def test_the_tripwire_notices_only_another_thread(touch):
    model = nn.Linear(2, 1)
    with cases.Tripwire().armed() as tripwire, ThreadPoolExecutor(1) as pool:
        tripwire.watch(model, model.weight)
        touch(model, model.weight)
        assert not tripwire.touches
        pool.submit(touch, model, model.weight).result()
    assert tripwire.touches


@pytest.mark.integration
@pytest.mark.asyncio
@pytest.mark.parametrize("first_source", ["peer", *for_release("fresh")])
@pytest.mark.parametrize("kind", ["Learner", *for_release("Island")])
async def test_no_other_thread_touches_a_script_that_joins_trains_and_restarts(
    tmp_path, kind, first_source
):
    is_done = threading.Event()
    async with serving(settings=SETTINGS) as fleet, contextlib.AsyncExitStack() as stack:
        tripwire = stack.enter_context(cases.Tripwire().armed())
        if first_source == "peer":
            arguments = tripwire, Learner, fleet.address, tmp_path / "b", is_done.is_set
            donor = asyncio.ensure_future(asyncio.to_thread(cases.train, *arguments))
            stack.push_async_callback(asyncio.wait_for, donor, 60)
            stack.callback(is_done.set)
            await until(lambda: donor.done() or any(tmp_path.glob("b/**/*.safetensors")))
        arguments = kind, fleet.address, str(tmp_path / "a")
        if kind == "Island":
            job = stack.enter_context(contextlib.closing(Job(cases.__name__, tmp_path)))
            results = await asyncio.to_thread(job.run, cases.restart, *arguments)
        else:
            results = [await asyncio.to_thread(cases.restart, *arguments)]
    assert not tripwire.touches
    for sources, touches in results:
        assert not touches
        assert sources == [first_source, "checkpoint"]


def test_an_errand_runs_on_the_training_thread_until_the_join_ends():
    errands = Errands()
    errands.open()
    with ThreadPoolExecutor(1) as pool:
        errand = pool.submit(errands.call, threading.current_thread)
        errands.run_until(errand, lambda: False, 60.0)
        assert errand.result() is threading.current_thread()
        late = pool.submit(errands.call, threading.current_thread)
        errands.close()
        assert isinstance(late.exception(), DilocoError)
