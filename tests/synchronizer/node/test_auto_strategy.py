"""The first join resolves ``strategy = auto``, and every other process gets the result."""

import dataclasses
import json

import pytest

from benchmarks.harness.polling import until
from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.kernels import this_platform
from decoupled_diloco.layout import layout_in, strategies
from decoupled_diloco.protocol import ours
from decoupled_diloco.v1 import admin_pb2
from synchronizer_server.replication.messages import check_settings, run_message
from synchronizer_server.service.switchboard import ReplicationService
from synchronizer_server.store.run_layout import layout_description, layout_from
from synchronizer_server.tape.reader import Tape
from synchronizer_server.tape.recording import TapeOptions
from tests.support.synchronizer import replication_kit as kit
from tests.support.synchronizer.fake_learner import (
    TENSORS,
    FakeLearner,
    LoopbackLeader,
    make_settings,
    serving,
)
from tests.support.synchronizer.node_kit import Process, running_nodes
from tests.support.synchronizer.store_in_memory import StoreInMemory


@pytest.fixture
def large_model(monkeypatch):
    """Makes the tensors of the fake learner large enough to be cut."""
    monkeypatch.setattr(strategies, "_MIN_CUT_ELEMENTS", 0)


async def served_strategy(fleet):
    request = admin_pb2.GetRunRequest(protocol_version=ours().newest)
    settings = (await fleet.admin.GetRun(request)).settings
    return settings.strategy, settings.strategy_is_auto


@pytest.mark.asyncio
async def test_learners_are_served_the_chosen_strategy(large_model):
    async with serving() as fleet:
        assert await served_strategy(fleet) == ("balanced", True)
        joined = await FakeLearner(fleet, "a").join()
        assert (joined.settings.strategy, joined.settings.strategy_is_auto) == ("sub-tensor", False)
        assert await served_strategy(fleet) == ("sub-tensor", False)
        expected = layout_in(make_settings(strategy="sub-tensor"), TENSORS)
        assert joined.layout_fingerprint == expected.fingerprint


@pytest.mark.asyncio
@pytest.mark.parametrize("strategy", ["balanced", "sub-tensor"])
@pytest.mark.parametrize("floor", [0, 1 << 20], ids=["large", "small"])
async def test_a_stored_run_keeps_its_layout(monkeypatch, strategy, floor):
    monkeypatch.setattr(strategies, "_MIN_CUT_ELEMENTS", floor)
    store = StoreInMemory()
    first = await LoopbackLeader(store=store, settings=make_settings(strategy=strategy)).start()
    await first.seeded("a")
    await first.stop()
    async with serving(store=store) as fleet:
        assert fleet.engine.layout == first.engine.layout
        assert (await FakeLearner(fleet, "a").join()).settings.strategy == strategy
        assert await served_strategy(fleet) == (strategy, False)


@pytest.mark.parametrize("strategy", ["balanced", "sub-tensor"])
def test_a_standby_is_sent_the_strategy_and_adopts_it_unless_it_has_another(strategy):
    auto, given = make_settings(), make_settings(strategy=strategy)
    layout = layout_in(given, TENSORS)
    description = {"layout": layout_description(layout)}
    text = run_message(kit.claim_of(1), description, auto, proof=b"").run.settings_json
    assert json.loads(text)["strategy"] == strategy
    for settings in (auto, given):
        check_settings(text, settings, ours())
        assert layout_from(description, settings) == layout
    with pytest.raises(
        UsageError, match=f"^CONFIG_CONFLICT.*strategy.* tensor .*{strategy}"
    ) as caught:
        check_settings(text, dataclasses.replace(auto, strategy="tensor"), ours())
    assert caught.value.reason is Reason.CONFIG_CONFLICT


@pytest.mark.asyncio
async def test_the_choice_is_taped_although_a_standby_was_told_the_default(large_model, tmp_path):
    folder = tmp_path / "tape"
    tape = TapeOptions(folder=folder, max_bytes=1 << 20, is_full=True, platform=this_platform())
    async with running_nodes(tmp_path) as nodes:
        _, lease = nodes.process("unused")
        leader = Process(tmp_path / "leader", nodes.server, lease, StoreInMemory(), tape=tape)
        nodes.processes.append(leader)
        nodes.names(leader)
        nodes.start(leader)
        await until(lambda: leader.leads)
        joins = leader.board.leading.joins
        replication = ReplicationService(leader.board.replication)
        hello, key = kit.hello(), leader.leadership.candidate.key
        async with (
            kit.serve(replication) as address,
            kit.raw_stream(address, hello, key=key) as call,
        ):
            assert json.loads((await call.read()).run.settings_json)["strategy"] == "balanced"
            joined = await joins.join(FakeLearner(None, "a").join_request())
        assert joined.settings.strategy == "sub-tensor"
    assert Tape(folder).settings.strategy == "sub-tensor"
