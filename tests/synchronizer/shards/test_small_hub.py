"""Under the recipe, shards flatten together or not at all, and never hold up the run for it."""

import pytest

from benchmarks.harness.polling import until
from decoupled_diloco.errors import DilocoError, Reason
from synchronizer_server.capacity import flattening
from synchronizer_server.leader import sharded_fragments
from synchronizer_server.shards.session import Session, Shard
from tests.support.synchronizer.shard_kit import resumed, scripted, settings_for

pytestmark = [pytest.mark.asyncio, pytest.mark.integration]

FAST = settings_for()
NESTEROV = settings_for(outer_optimizer="nesterov")


@pytest.fixture(autouse=True)
def _any_pace_suffices(monkeypatch):
    monkeypatch.setattr(flattening, "_FREE_S", 1e3)


def warnings_of(fleet):
    listed = fleet.engine.warnings.to_messages()
    return " ".join(x.message for x in listed if x.subject == "hub" and not x.resolved)


async def test_all_take_the_plain_step_if_one_cannot_flatten(tmp_path, monkeypatch):
    def info(shard, current=Shard.info):
        report = current(shard)
        if shard is odd.setdefault("shard", shard):
            report.cores = 1e-9
            report.memory_limit_bytes = 10**8  # enough to join, but not to flatten
        return report

    odd, plain = {}, await resumed(tmp_path / "plain", 1, 2, NESTEROV)
    monkeypatch.setattr(Shard, "info", info)
    async with scripted(tmp_path / "shards", 3, FAST) as fleet:
        await fleet.rounds(2)
        assert fleet.digests() == plain
        assert "GB of memory" in warnings_of(fleet)


async def test_shards_flatten_once_they_reach_each_other(tmp_path, monkeypatch):
    async def read_from(session, source, request, current=Session._read_from):
        if is_apart:
            raise DilocoError(Reason.UNAVAILABLE, "no route")
        async for response in current(session, source, request):
            yield response

    async with scripted(tmp_path / "plain", 1, FAST) as fleet:
        for obstacle in ("the first round is plain", ""):
            fleet.engine.fragments.hub = fleet.engine.fragments.hub._replace(obstacle=obstacle)
            await fleet.round()
        expected = fleet.digests()
    is_apart = True
    monkeypatch.setattr(Session, "_read_from", read_from)
    monkeypatch.setattr(sharded_fragments, "PEERS_RETRY_S", 0.05)
    async with scripted(tmp_path / "shards", 3, FAST) as fleet:
        await fleet.round()
        assert "shard 0 does not reach shard 1" in warnings_of(fleet)
        await fleet.replica.restart_shard(1)
        assert fleet.engine.fragments.hub.obstacle
        is_apart = False
        await until(lambda: not fleet.engine.fragments.hub.obstacle)
        await fleet.round()
        assert (fleet.digests(), warnings_of(fleet)) == (expected, "")
        assert not fleet.engine.fragments.num_sums_lost
