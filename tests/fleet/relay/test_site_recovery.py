"""A learner gets its neighbour's optimizer state without using the link of their site."""

import asyncio

import pytest
import torch

from benchmarks.harness.polling import until
from decoupled_diloco.errors import DilocoError, Reason
from learner_client import OptimizerState
from learner_client.sync import lane
from learner_client.sync.lane import Lane
from synchronizer_server.core.events import QuorumSet
from tests.support.synchronizer.relay_kit import site_fleet, site_settings
from tests.support.synchronizer.shard_kit import Model
from tests.support.tiers import for_release

pytestmark = [pytest.mark.asyncio, pytest.mark.integration]


async def join(fleet, name, *, gradient=None):
    """Returns the learner's optimizer, which has stepped if it is given a gradient."""
    model = Model()
    model.train_a_step(sum(name.encode()))  # Equal weights would need no download.
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0, momentum=0.9)
    if gradient is not None:
        for weight in model.weights:
            weight.grad = torch.linspace(0, gradient, weight.numel()).view_as(weight)
        optimizer.step()
    recover = "peer" if gradient is None else "params"
    await fleet.join(name, model, inner_state=OptimizerState(model, optimizer), recover=recover)
    return optimizer


def momenta(optimizer):
    return torch.cat([x["momentum_buffer"].ravel() for x in optimizer.state.values()])


async def recovery(path):
    """Returns the donors whose state the new learner has, and the share that left its site."""
    run = site_settings(quorum=2, startup_wait_s=0.0, codec_up="int4", codec_down="int4")
    async with site_fleet(path, run, names=()) as fleet:
        donors = {"a-hub": await join(fleet, "a-hub", gradient=1.0)}
        await fleet.relayed()
        donors["east-0"] = await join(fleet, "east-0", gradient=2.0)
        await fleet.rounds(1)
        totals, learners = fleet.replica.engine.totals, list(fleet.learners)
        joining = asyncio.ensure_future(join(fleet, "east-1"))
        while not (await asyncio.wait([joining], timeout=0.05))[0]:
            for learner in learners:  # A donor copies its state between two steps.
                learner.step(num_tokens=8)
        got, sent = momenta(joining.result()), fleet.site.bytes_up
        await asyncio.sleep(0)  # A push counts for its learner one turn later than for its site.
        donated = sent - sum(totals.bytes_up[f"east-{i}"] for i in range(2))
        return [k for k, x in donors.items() if torch.equal(momenta(x), got)], donated / got.nbytes


async def test_the_state_comes_from_the_site_and_stays_there(tmp_path, monkeypatch):
    monkeypatch.setattr(lane, "WINDOW_BYTES", 3_000_001)
    donors, share_sent = await recovery(tmp_path)
    assert donors == ["east-0"]
    assert share_sent <= 0


@pytest.mark.parametrize("num_shards", [1, *for_release(2)])
async def test_the_model_and_the_state_cross_once_for_four_new_learners(tmp_path, num_shards):
    run = site_settings(num_learners=7, quorum=2, startup_wait_s=0.0)
    async with site_fleet(tmp_path, run, num_shards=num_shards, names=()) as fleet:
        donors = [await join(fleet, name, gradient=1.0) for name in ("a-hub", "b-hub")]
        await fleet.relayed()
        await fleet.rounds(1)
        fleet.replica.engine.handle(QuorumSet(quorum=7))  # No update adds to the bytes.
        joining = asyncio.gather(*(join(fleet, f"east-{i}") for i in range(4)))
        while not (await asyncio.wait([joining], timeout=0.05))[0]:
            for learner in fleet.learners:
                learner.step(num_tokens=8)
        state = momenta(donors[0])
        assert all(torch.equal(momenta(x), state) for x in joining.result())
        once = fleet.weights().nbytes + state.nbytes
        await until(lambda: fleet.site.bytes_down >= once)
        assert fleet.site.bytes_down < 1.01 * once


async def test_if_the_lane_fails_the_state_comes_through_the_hub(tmp_path, monkeypatch):
    async def fail(*_):
        raise DilocoError(Reason.NO_PROGRESS, "the relay is gone")

    monkeypatch.setattr(Lane, "receive", fail)
    donors, _ = await recovery(tmp_path)
    assert len(donors) == 1
