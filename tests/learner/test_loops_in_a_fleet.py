"""Frozen weights, NaN steps and peer recovery, against the real synchronizer."""

import asyncio
import contextlib
import re
from dataclasses import replace

import pytest
import torch
from torch.optim import SGD, AdamW

from learner_client import DilocoError, Learner, OptimizerState, Reason, UsageError
from learner_client.model import frozen
from learner_client.step.boundary import MAX_RESTORES
from tests.support.learner.fleet_loops import learner_of, train_until
from tests.support.learner.learner_kit import descend, flat, loss_of, make_model, make_settings
from tests.support.messages import raises
from tests.support.synchronizer.fake_learner import serving
from tests.support.synchronizer.store_in_memory import StoreInMemory
from tests.support.tiers import for_release

pytestmark = pytest.mark.asyncio
SETTINGS = make_settings(num_learners=2, startup_wait_s=0.0, sync_interval=8)


def partly_frozen(seed=0):
    model = make_model(seed)
    model[1].requires_grad_(False)
    return model


@pytest.mark.parametrize("mode", ["auto", "fixed"])
async def test_other_frozen_weights_are_refused_by_name_also_after_a_restart(mode):
    store = StoreInMemory()
    async with (
        serving(settings=SETTINGS, store=store) as fleet,
        learner_of(fleet, "a", partly_frozen(), frozen_weights=mode),
    ):
        pass
    other = partly_frozen()
    other[1].bias.data[0] += 1e-6
    async with serving(settings=SETTINGS, store=store) as fleet:
        with pytest.raises(
            DilocoError, match=r"^LAYOUT_MISMATCH.*frozen.*'1\.bias'.*\bc\b"
        ) as caught:
            await learner_of(fleet, "c", other, frozen_weights=mode).__aenter__()
        assert caught.value.reason is Reason.LAYOUT_MISMATCH
        async with learner_of(fleet, "b", partly_frozen(), frozen_weights=mode) as learner:
            assert learner.shard == 1, "the refused learner took no data shard"


async def test_local_frozen_weights_may_differ_and_stay():
    ours, theirs = partly_frozen(1), partly_frozen(2)
    kept = flat(theirs[1])
    async with (
        serving(settings=SETTINGS) as fleet,
        learner_of(fleet, "a", ours, frozen_weights="local"),
        learner_of(fleet, "b", theirs, _environ={"DILOCO_FROZEN_WEIGHTS": "local"}),
    ):
        assert torch.equal(flat(theirs[3]), flat(ours[3]))
        assert torch.equal(flat(theirs[1]), kept)


@pytest.mark.parametrize(
    ("first", "change", "message"),
    [
        ("fixed", lambda model: model.requires_grad_(), "'1.weight' is trainable at b"),
        ("fixed", lambda model: setattr(model[1], "bias", None), "'1.bias' is missing at b"),
        ("fixed", lambda model: model.append(partly_frozen()[1]), "'4.bias' exists only at b"),
        ("auto", lambda model: setattr(model[1], "bias", None), "b does not share it"),
    ],
)
async def test_another_set_of_frozen_weights_is_refused(first, change, message):
    model = partly_frozen()
    change(model)
    async with (
        serving(settings=SETTINGS) as fleet,
        learner_of(fleet, "a", partly_frozen(), frozen_weights=first),
    ):
        with pytest.raises(DilocoError, match=message):
            await learner_of(fleet, "b", model).__aenter__()


@pytest.mark.parametrize("mode", ["auto", *for_release("shared")])
async def test_a_layer_that_is_unfrozen_later_is_merged_and_reaches_a_joiner(mode):
    model = partly_frozen()
    initial = flat(model[1])
    optimizer = AdamW(p for p in model.parameters() if p.requires_grad)
    # In four bits, a weight that has hardly moved rounds to no change at all.
    exact = replace(SETTINGS, codec_up="fp32", codec_down="fp32")
    async with (
        serving(settings=exact) as fleet,
        learner_of(fleet, "a", model, optimizer, frozen_weights=mode) as learner,
    ):
        await train_until(lambda: learner.global_step >= 12, lambda: descend(model, optimizer))
        assert torch.equal(flat(model[1]), initial)
        optimizer.add_param_group({"params": model[1].requires_grad_().parameters()})
        await train_until(lambda: learner.global_step >= 28, lambda: descend(model, optimizer))
        joiner = partly_frozen()
        async with learner_of(fleet, "b", joiner):
            assert (flat(joiner[1]) != initial).all()


async def test_many_frozen_weights_are_announced_before_the_first_step(monkeypatch, caplog):
    monkeypatch.setattr(frozen, "ALWAYS_SHARED_ELEMENTS", 0)
    model = partly_frozen()
    model[3].requires_grad_(False)
    async with (
        serving(settings=SETTINGS) as fleet,
        learner_of(fleet, "a", model, frozen_weights="auto") as learner,
    ):
        assert re.search(r'unfrozen.*frozen_weights="shared"', caplog.text)
        assert [x.name for x in fleet.engine.layout.tensors] == ["0.weight", "2.bias", "2.weight"]
        model.requires_grad_()
        with pytest.raises(UsageError, match='frozen_weights="shared"'):
            learner.step(num_tokens=1)


@pytest.mark.parametrize("passes_id", [False, True])
async def test_frozen_weights_are_shared_by_default(passes_id, caplog):
    model = partly_frozen()
    options = {"learner_id": "a"} if passes_id else {"_environ": {"DILOCO_LEARNER_ID": "a"}}
    async with (
        serving(settings=SETTINGS) as fleet,
        Learner(
            model, AdamW(model.parameters()), address=fleet.address, tokens_per_step=1, **options
        ),
    ):
        assert "1.weight" in [x.name for x in fleet.engine.layout.tensors]
        assert "frozen_weights" not in caplog.text


def nan_step(model, optimizer):
    optimizer.zero_grad()
    (loss_of(model) * torch.nan).backward()
    optimizer.step()


@pytest.mark.integration
@pytest.mark.parametrize("codec", ["int4", *for_release("bf16")])
async def test_a_learner_recovers_from_each_of_many_nan_steps(codec):
    model = make_model()
    optimizer = AdamW(model.parameters())
    settings = make_settings(num_learners=1, sync_interval=8, codec_up=codec)
    async with (
        serving(settings=settings) as fleet,
        learner_of(fleet, "a", model, optimizer) as learner,
    ):
        for _ in range(MAX_RESTORES + 2):
            nan_step(model, optimizer)
            assert flat(model).isnan().any()
            goal = learner.global_step + 8
            await train_until(
                lambda goal=goal: learner.global_step >= goal, lambda: descend(model, optimizer)
            )
            assert flat(model).isfinite().all()
    assert all(x.isfinite().all() for x in OptimizerState(model, optimizer).capture().values())


async def test_a_learner_that_keeps_producing_nan_raises(monkeypatch):
    monkeypatch.setattr("synchronizer_server.core.quarantine._FIRST_TIMEOUTS", 0.1)
    model = make_model()
    optimizer = AdamW(model.parameters())
    settings = make_settings(num_learners=1, heartbeat_interval_s=0.05, heartbeat_timeout_s=0.5)
    async with serving(settings=settings) as fleet, learner_of(fleet, "a", model, optimizer):
        with raises(Reason.NON_FINITE, 5, "restores"):
            await train_until(lambda: False, lambda: nan_step(model, optimizer))


class Forgetful(OptimizerState):
    def capture(self):
        return {}


@contextlib.asynccontextmanager
async def recovered(build, donor_state=OptimizerState):
    """Yields a model and optimizer that have joined beside a donor that trains."""
    donor, taker = make_model(1), make_model(2)
    giving, taking = build(donor), build(taker)
    async with (
        serving(settings=SETTINGS) as fleet,
        learner_of(fleet, "a", donor, giving, inner_state=donor_state(donor, giving)) as first,
    ):
        await train_until(lambda: first.global_step >= 4, lambda: descend(donor, giving))
        second = learner_of(fleet, "b", taker, taking, recover="peer")
        joining = asyncio.create_task(second.__aenter__())
        await train_until(joining.done, lambda: descend(donor, giving))
        await joining
        yield taker, taking
        await second.aclose()


async def test_an_empty_state_from_a_trained_donor_is_an_error(caplog):
    async with recovered(lambda model: AdamW(model.parameters()), Forgetful):
        assert re.search(r"published.*LAYOUT_MISMATCH.*donor.*trained", caplog.text)


async def test_the_empty_state_of_plain_sgd_is_accepted(caplog):
    async with recovered(lambda model: SGD(model.parameters())):
        assert "alone" not in caplog.text


async def test_recovered_copies_of_the_weights_fit_the_published_ones():
    async with recovered(lambda model: torch.optim.ASGD(model.parameters())) as (model, optimizer):
        for parameter in model.parameters():
            torch.testing.assert_close(
                optimizer.state[parameter]["ax"], parameter, atol=0.1, rtol=0
            )
