"""Which updates keep the steps since the push, against a scripted synchronizer."""

from __future__ import annotations

import contextlib

import pytest
import torch

from benchmarks.harness.polling import until
from decoupled_diloco.errors import Reason
from decoupled_diloco.layout.in_flight import most_retained
from learner_client import ModuleParameters
from tests.support.learner.learner_kit import (
    NAME,
    local_vector,
    make_learner,
    make_model,
    make_settings,
    train,
)
from tests.support.learner.played_rounds import Run
from tests.support.learner.scripted_synchronizer import ScriptedSynchronizer

pytestmark = pytest.mark.asyncio


@contextlib.asynccontextmanager
async def running(dtype=torch.float32, **changes):
    settings = make_settings(**{"recipe": "fast", "codec_up": "fp32", **changes})
    service, model = ScriptedSynchronizer(settings), make_model(dtype=dtype)
    async with make_learner(service, model, check_updates=False) as learner:
        await until(lambda: NAME in service._down)
        yield Run(service, model, learner)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
async def test_the_next_push_has_the_kept_steps_and_counts_them(dtype):
    async with running(dtype) as run:
        pushed = local_vector(run.learner, 1)
        await run.pull(1)
        run.step()
        published = await run.publish(1)
        await run.schedule(1, 1)
        train(run.model)
        expected = ((local_vector(run.learner, 1) - pushed) + published).to(dtype).float()
        run.step(0)
        assert torch.equal(local_vector(run.learner, 1), expected)
        push = await run.pull(5)
        assert (push.header.local_step, push.header.num_steps, push.header.num_tokens) == (3, 2, 14)
        assert torch.equal(push.vector, published.to(dtype).float() - expected)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
async def test_weights_that_no_step_has_moved_get_exactly_the_published_values(dtype):
    """Otherwise a frozen layer, or an expert without tokens, would push rounding errors."""
    async with running(dtype) as run:
        await run.pull(1)
        published = await run.publish(1)
        run.step(0)
        assert run.learner._session.exchange.core.counters.of(1).num_steps == 1
        assert torch.equal(local_vector(run.learner, 1), published.to(dtype).float())


async def test_master_weights_keep_steps_that_are_too_small_for_the_models_dtype():
    service = ScriptedSynchronizer(make_settings(recipe="fast", codec_up="fp32"))
    model = make_model(dtype=torch.bfloat16)
    master = make_model(dtype=torch.bfloat16).float()
    copies = dict(zip(model.parameters(), master.parameters(), strict=True))

    def fragment_of(module):
        fragment = service.layout.fragments[1]
        vector = torch.empty(fragment.num_elements)
        ModuleParameters(module).read_fragment(fragment, vector)
        return vector

    async with make_learner(service, model, weight_copies=copies, check_updates=False) as learner:
        await until(lambda: NAME in service._down)
        run = Run(service, master, learner)
        pushed = fragment_of(master)
        await run.pull(1)
        run.step(2**-14)
        published = await run.publish(1)
        await run.schedule(1, 1)
        expected = (fragment_of(master) - pushed) + published
        run.step(0)
        assert torch.equal(fragment_of(master), expected)
        assert torch.equal(fragment_of(model), expected.bfloat16().float())
        push = await run.pull(5)
        assert torch.equal(push.vector, published - expected)
        assert push.vector.tolist() == pytest.approx([-(2**-14)] * len(pushed), rel=0.01)


@pytest.mark.parametrize(
    "case",
    [
        "classic",
        "last round",
        "not pulled",
        "refused",
        "pulled again",
        "later round",
        "adopted after the pull",
        "adopted before the pull",
        "discarded",
    ],
)
async def test_an_update_overwrites_unless_it_is_known_to_hold_the_newest_push(case):
    changes = {"classic": {"recipe": "classic"}, "last round": {"total_global_steps": 1}}
    async with running(**changes.get(case, {})) as run:
        if case == "adopted before the pull":
            run.learner.adopt_published()
        if case == "refused":
            run.service.answer_pushes_with = Reason.NORM_BOUND
        if case != "not pulled":
            await run.pull(1)
        if case == "adopted after the pull":
            run.learner.adopt_published()
        if case == "discarded":
            run.learner._session.discard_progress()
        run.step()
        if case == "pulled again":
            run.service.answer_pushes_with = Reason.ALREADY_MERGED
            await run.pull(5)
        published = await run.publish(1)
        if case == "later round":
            published = await run.publish(5)
        run.step()
        assert torch.equal(local_vector(run.learner, 1), published)
        assert run.learner._session.exchange.core.counters.of(1).num_steps == 0


async def test_pushes_beyond_the_bound_on_memory_are_overwritten():
    assert most_retained(overlap=1) == 3
    async with running() as run:
        for global_step in range(1, 5):
            await run.schedule(0, global_step % 4)
            run.step()
            await run.pull(global_step)
        published = {x % 4: await run.publish(x) for x in range(1, 5)}
        run.step()
        kept = [(local_vector(run.learner, p) - x).mean().item() for p, x in published.items()]
        assert kept == pytest.approx([1.0, 0.75, 0.5, 0.0], abs=1e-5)


async def test_a_restarted_learner_goes_on_counting_the_kept_steps():
    async with running() as run:
        await run.pull(1)
        await run.publish(1)
        run.step()
        saved, kept = run.learner.state_dict(), local_vector(run.learner, 1)
    learner = make_learner(run.service, run.model, check_updates=False)
    learner.load_state_dict(saved)
    async with learner:
        assert torch.equal(local_vector(learner, 1), kept)
        counters = learner._session.exchange.core.counters
        assert counters.of(1).num_steps == counters.without_acceptances().of(1).num_steps == 1
