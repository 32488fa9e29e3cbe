"""Which steps an update keeps, against a scripted synchronizer."""

import contextlib

import pytest
import torch

from benchmarks.harness.polling import until
from decoupled_diloco.errors import Reason
from decoupled_diloco.layout.in_flight import most_retained
from learner_client import ModuleParameters
from learner_client.core.learner_core import PullRequest
from learner_client.transport.runtime import Runtime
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
async def running(dtype=torch.float32, *, has_time=False, **changes):
    settings = make_settings(**{"recipe": "fast", "codec_up": "fp32", **changes})
    service, model = ScriptedSynchronizer(settings), make_model(dtype=dtype)
    options = {"_runtime": Runtime()} if has_time else {}
    async with make_learner(service, model, check_updates=False, **options) as learner:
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
        "told to",
        "refused",
        "adopted after the pull",
        "adopted before the pull",
        "discarded",
    ],
)
async def test_an_update_overwrites_for_cause_or_if_a_step_could_be_merged_twice(case):
    changes = {"classic": {"recipe": "classic"}, "last round": {"total_global_steps": 1}}
    async with running(**changes.get(case, {})) as run:
        if case == "adopted before the pull":
            run.learner.adopt_published()
        if case == "refused":
            run.service.answer_pushes_with = Reason.NORM_BOUND
        if case == "told to":
            await run.schedule(0, 2, overwrites=True)
        else:
            await run.pull(1)
        if case == "adopted after the pull":
            run.learner.adopt_published()
        if case == "discarded":
            run.learner._session.exchange.void_progress()
        run.step()
        published = await run.publish(1)
        run.step()
        assert torch.equal(local_vector(run.learner, 1), published)
        assert run.learner._session.exchange.core.counters.of(1).num_steps == 0


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("is_pulled", [False, True])
async def test_work_that_missed_rounds_goes_into_the_next_push(dtype, is_pulled):
    async with running(dtype) as run:
        if is_pulled:
            run.service.answer_pushes_with = Reason.TOO_LATE
            await run.pull(1)
            run.service.answer_pushes_with = None
        for global_step in (1, 5):
            published = await run.publish(global_step)
            await run.schedule(global_step, 1, 2 + global_step // 5)
            run.step()
        push = await run.pull(9)
        header = push.header
        assert (header.num_steps, header.base.global_step, header.num_missed) == (3, 5, 2)
        assert torch.equal(push.vector, published.to(dtype).float() - local_vector(run.learner, 1))
        assert push.vector.tolist() == pytest.approx([-0.75] * len(published), abs=0.04)


async def test_weights_that_no_step_has_moved_stay_exact_through_a_missed_round():
    async with running(torch.bfloat16) as run:
        run.learner.adopt_published()
        for global_step in (1, 5):
            published = await run.publish(global_step)
            run.step(0)
        assert torch.equal(local_vector(run.learner, 1), published.bfloat16().float())


@pytest.mark.parametrize("answer", ["accepted", "lost", "of a later leader"])
async def test_an_outage_after_a_push_keeps_the_later_steps_and_never_the_pushed_ones(answer):
    async with running(has_time=answer == "lost", push_timeout_s=0.2, push_floor_s=0.1) as run:
        run.service.hold_pushes = answer == "lost"
        if answer == "of a later leader":
            run.service.answer_pushes_with = Reason.STALE_TERM
        run.service.pull(NAME, 1, 1)
        await until(lambda: run.learner._session.exchange.pushed_copy(1))
        await until(lambda: run.learner.status.pushes or answer == "lost")
        run.step()
        await run.publish(1)
        published = await run.publish(5)
        await run.schedule(5, 2, 0)
        await until(lambda: not run.learner._session.exchange._undecided)
        run.step()
        assert (local_vector(run.learner, 1) - published).tolist() == pytest.approx(
            [0.5] * len(published), abs=1e-5
        )
        assert run.learner._session.exchange.core.counters.of(1).num_steps == 2


async def test_a_restarted_learner_keeps_no_work_that_its_predecessor_may_have_pushed():
    async with running() as run:
        saved = run.learner.state_dict()
        await run.pull(1)
    learner = make_learner(run.service, run.model, check_updates=False)
    learner.load_state_dict(saved)
    async with learner:
        later = Run(run.service, run.model, learner)
        published = await later.publish(1)
        later.step()
        assert torch.equal(local_vector(learner, 1), published)


async def test_an_update_waits_for_the_answer_to_a_push_of_its_fragment():
    async with running() as run:
        exchange = run.learner._session.exchange
        work = exchange.answer_pull(PullRequest(term=1, group=0, global_step=5, fragment=1))
        published = await run.publish(1)
        run.step()
        assert exchange.core.versions[1].global_step == 0
        exchange.on_push_rejected(work, is_harmful=False)
        exchange.on_push_ended(1)
        run.step()
        kept = local_vector(run.learner, 1) - published
        assert kept.tolist() == pytest.approx([0.75] * len(published), abs=1e-5)


async def test_a_round_that_pulls_again_and_drops_that_push_has_not_merged_the_first():
    """It has accepted the first push, and then lost its sum with a shard."""
    async with running() as run:
        exchange = run.learner._session.exchange
        await run.pull(1)
        run.step()
        work = exchange.answer_pull(PullRequest(term=1, group=0, global_step=1, fragment=1))
        exchange.on_push_rejected(work, is_harmful=False)
        exchange.on_push_ended(1)
        published = await run.publish(1)
        run.step()
        kept = local_vector(run.learner, 1) - published
        assert kept.tolist() == pytest.approx([0.75] * len(published), abs=1e-5)
        assert exchange.core.counters.of(1).num_steps == 3


async def test_a_round_that_pulls_again_gets_the_copy_that_is_still_on_its_way():
    """It may merge either push, so the step between the two pulls must be in neither."""
    async with running() as run:
        exchange = run.learner._session.exchange
        first = exchange.answer_pull(PullRequest(term=1, group=0, global_step=1, fragment=1))
        run.step()
        second = exchange.answer_pull(PullRequest(term=1, group=0, global_step=1, fragment=1))
        assert second.capture is first.capture
        for work in (first, second):
            exchange.on_push_result(work.answer.stamp, accepted=True, outcome="ACCEPTED")
            exchange.on_push_ended(1)
        published = await run.publish(1)
        run.step()
        kept = local_vector(run.learner, 1) - published
        assert kept.tolist() == pytest.approx([0.5] * len(published), abs=1e-5)
        assert exchange.core.counters.of(1).num_steps == 2


async def test_a_fragment_is_not_pushed_again_before_its_update_has_come():
    async with running() as run:
        await run.pull(1)
        run.step()
        run.service.pull(NAME, 5, 1)
        await until(lambda: run.service.declined)
        published = await run.publish(1)
        run.step()
        kept = local_vector(run.learner, 1) - published
        assert kept.tolist() == pytest.approx([0.5] * len(published), abs=1e-5)


async def test_a_pull_beyond_the_bound_on_memory_is_declined_and_loses_no_step():
    assert most_retained(overlap=1) == 3
    async with running() as run:
        for global_step in range(1, 5):
            await run.schedule(0, global_step % 4)
            run.step()
            if global_step < 4:
                await run.pull(global_step)
        run.service.pull(NAME, 4, 0)
        await until(lambda: run.service.declined)
        published = {x % 4: await run.publish(x) for x in range(1, 5)}
        run.step()
        kept = [(local_vector(run.learner, p) - x).mean().item() for p, x in published.items()]
        assert kept == pytest.approx([1.0, 0.75, 0.5, 1.5], abs=1e-5)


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
