"""Retained updates, and the older versions that rebasing and rollback read from the store."""

import asyncio

import numpy as np
import pytest

from benchmarks.harness.polling import until
from decoupled_diloco.errors import Reason
from decoupled_diloco.rpc.wire import version_to
from decoupled_diloco.v1 import admin_pb2
from tests.support.synchronizer.fake_learner import (
    ACCEPTED,
    PATIENCE_S,
    make_settings,
    refusal,
    serving,
)
from tests.support.synchronizer.store_in_memory import StoreInMemory

pytestmark = pytest.mark.asyncio


async def rounds(fleet, learner, num_rounds):
    for _ in range(num_rounds):
        await fleet.committed_is((await learner.turn()).global_step)


def roll_back(fleet, fragment):
    request = admin_pb2.RollBackFragmentRequest(request_id="r", fragment=fragment, reason="bad")
    return fleet.admin.RollBackFragment(request, timeout=PATIENCE_S)


@pytest.mark.parametrize(
    ("codec", "most"), [("fp32", 1), ("bf16", 1), ("int8/16", 3), ("int4/16", 4)]
)
async def test_retained_updates_are_smaller_than_their_fragment(codec, most):
    """The newest update is kept whatever its size, and never more than ``retained_updates``."""
    settings = make_settings(num_learners=1, codec_down=codec, retained_updates=4)
    async with serving(settings=settings) as fleet:
        (a,) = await fleet.seeded("a")
        await rounds(fleet, a, 24)
        assert len(fleet.engine.updates._histories[0].chain) == most


@pytest.mark.parametrize(
    ("recipe", "age"), [("classic", 1), ("classic", 2), ("classic", 4), ("fast", 1), ("fast", 6)]
)
async def test_push_on_an_older_base_is_rebased_only_under_classic(recipe, age):
    """With a plain step at rate 1, the only contributor's parameters become the published ones.

    A learner that keeps its steps adds only those, however old its base is.
    """
    settings = make_settings(
        num_learners=2, codec_up="fp32", codec_down="fp32", retained_updates=4, startup_wait_s=0.0,
        merge="average", outer_optimizer="nesterov", recipe=recipe,
    )  # fmt: skip
    async with serving(settings=settings, store=StoreInMemory(checkpoint_every=2)) as fleet:
        (a,) = await fleet.seeded("a")
        await rounds(fleet, a, 4)
        updates = fleet.engine.updates
        base, older = updates.version(1), updates.published(1)
        await rounds(fleet, a, 4 * age)
        a.hang_up()
        await until(lambda: not a.is_live())
        b = await fleet.learner("b")
        await b.step()
        pull = await b.expect("pull")
        assert pull.fragment == 1
        start = older if recipe == "classic" else updates.published(1)
        gradient = np.linspace(-1, 1, len(older), dtype=np.float32)
        assert (await b.push(pull, gradient, base=version_to(base))).outcome == ACCEPTED
        await fleet.committed_is(pull.global_step)
        np.testing.assert_allclose(updates.published(1), start - gradient, rtol=0, atol=1e-5)


async def test_damaged_store_fails_the_rollback_and_not_the_leader():
    store = StoreInMemory()
    async with serving(settings=make_settings(num_learners=1), store=store) as fleet:
        (a,) = await fleet.seeded("a")
        await rounds(fleet, a, 8)
        store.damage(3)
        assert (await refusal(roll_back(fleet, 3))).reason is Reason.STORE_CORRUPT
        await rounds(fleet, a, 4)


async def test_accepted_rollback_does_not_depend_on_the_store():
    store = StoreInMemory()
    async with serving(settings=make_settings(num_learners=1), store=store) as fleet:
        (a,) = await fleet.seeded("a")
        await rounds(fleet, a, 4)
        _, expected = fleet.published()[0]
        await rounds(fleet, a, 4)
        answer = asyncio.ensure_future(roll_back(fleet, 0))
        await until(lambda: fleet.engine.core.state.roll_backs)
        store.damage(0)
        await rounds(fleet, a, 3)
        await answer
        assert fleet.published()[0][1] == expected
