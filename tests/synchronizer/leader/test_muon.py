"""A small or short run leaves the flattening to its learners' Muon, and keeps that decision."""

import asyncio
import contextlib
from unittest import mock

import pytest
import torch
from torch import nn

from decoupled_diloco.outer.optimizers import isoloco_wide
from tests.support.synchronizer.branch_kit import settings
from tests.support.synchronizer.shard_kit import running

pytestmark = [pytest.mark.asyncio, pytest.mark.integration]

NUM_ROUNDS = 4
LINE = "Muon flattens the steps"


class Muon(torch.optim.SGD):
    """The name is all that counts, and older releases of PyTorch have no Muon."""


def train(hub, kinds, num_rounds=NUM_ROUNDS):
    with contextlib.ExitStack() as stack:
        sites = []
        for number, kind in enumerate(kinds):
            model = nn.Sequential(*(nn.Linear(8, 8, bias=False) for _ in range(4)))
            optimizer = kind(model.parameters(), 0.01)
            learner = hub.learner(model, f"site-{number}", optimizer=optimizer, tokens_per_step=1)
            sites.append((model, optimizer, stack.enter_context(learner)))
        goal = learner.global_step + num_rounds
        while not learner.wait_synced(0.01, global_step=goal):
            for model, optimizer, _ in sites:
                optimizer.zero_grad()
                model(torch.randn(4, 8)).square().mean().backward()
                optimizer.step()


async def is_flattened(store, kinds, *, num_shards=1, **values):
    """Begins a term, and trains a few rounds with one learner for each kind of optimizer."""
    run = settings("run", num_learners=len(kinds), quorum=len(kinds), **values)
    with mock.patch.object(isoloco_wide, "flatten", wraps=isoloco_wide.flatten) as flatten:
        async with running(store, num_shards, run) as hub:
            await asyncio.to_thread(train, hub, kinds)
    return flatten.called


@pytest.mark.parametrize(
    ("kinds", "values", "expected"),
    [
        ([Muon] * 2, {}, False),
        ([Muon], {"num_shards": 2}, False),
        ([Muon] * 3, {}, True),
        ([Muon, torch.optim.SGD], {}, True),
    ],
    ids=["two", "on shards", "three", "mixed"],
)
async def test_rounds_are_flattened_unless_a_few_learners_all_use_muon(
    kinds, values, expected, tmp_path, caplog
):
    caplog.set_level("INFO")
    assert await is_flattened(tmp_path, kinds, **values) == expected
    assert caplog.text.count(LINE) == (not expected)
    assert "FLATTENING_SKIPPED" not in caplog.text


@pytest.mark.parametrize("flag", [{"recipe": "fast"}, {"outer_optimizer": "isoloco-wide"}], ids=str)
async def test_later_terms_keep_the_decision_until_a_flag_overrides_it(flag, tmp_path, caplog):
    caplog.set_level("INFO")
    assert not await is_flattened(tmp_path, [Muon])
    assert not await is_flattened(tmp_path, [torch.optim.SGD])
    assert await is_flattened(tmp_path, [Muon], **flag)
    assert caplog.text.count(LINE) == 2


async def test_a_run_that_has_flattened_goes_on_when_its_learners_claim_muon(tmp_path):
    """Learners of earlier releases claim nothing, so an upgrade looks like this."""
    assert await is_flattened(tmp_path, [torch.optim.SGD])
    assert await is_flattened(tmp_path, [Muon])


async def is_flattened_after_a_sync(store, **length):
    """Trains three learners with Muon for a sync, and then says what the next rounds do."""
    run = settings("run", num_learners=3, quorum=3, **length)
    async with running(store, 1, run) as hub:
        await asyncio.to_thread(train, hub, [Muon] * 3, NUM_ROUNDS + 2)
        with mock.patch.object(isoloco_wide, "flatten", wraps=isoloco_wide.flatten) as flatten:
            await asyncio.to_thread(train, hub, [Muon] * 3)
    return flatten.called


@pytest.mark.parametrize(
    ("length", "expected"),
    [
        ({"total_tokens": 3 * 600}, False),
        ({"total_tokens": 3 * 2400}, True),
        ({"total_global_steps": 100}, False),
        ({}, True),
    ],
    ids=str,
)
async def test_more_learners_leave_it_to_muon_only_in_a_short_run(length, expected, tmp_path):
    assert await is_flattened_after_a_sync(tmp_path, **length) == expected


async def test_a_short_run_flattens_once_it_has_grown_long(tmp_path, monkeypatch):
    assert not await is_flattened_after_a_sync(tmp_path, total_global_steps=100)
    monkeypatch.setattr("decoupled_diloco.recipes.SHORT_RUN_STEPS", NUM_ROUNDS)
    assert await is_flattened(tmp_path, [Muon] * 3, total_global_steps=100)


async def test_a_scripts_pass_shows_that_the_run_is_short(tmp_path, caplog):
    def site(hub, name):
        model = nn.Sequential(*(nn.Linear(8, 8, bias=False) for _ in range(4)))
        optimizer = Muon(model.parameters(), 0.01)
        loader = torch.utils.data.DataLoader(torch.ones(60, 8))
        with hub.learner(model, name, optimizer=optimizer, tokens_per_step=1) as learner:
            for batch in learner.batches(loader):
                model(batch).square().mean().backward()
                optimizer.step()
                learner.wait_synced(0.02, global_step=learner.global_step + 1)

    caplog.set_level("INFO")
    run = settings("run", num_learners=3, data_mode="leases", epochs=1, total_global_steps=0)
    async with running(tmp_path, 1, run) as hub:
        await asyncio.gather(*(asyncio.to_thread(site, hub, f"site-{x}") for x in range(3)))
    assert LINE in caplog.text
