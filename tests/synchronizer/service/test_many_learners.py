"""The cost of a message does not grow with the fleet. Operations are counted, not timed."""

import asyncio
import random
from unittest.mock import patch

import grpc
import pytest

from decoupled_diloco.rpc.channel import add_port, open_blocking_channel, server_options
from synchronizer_server.core import events as ev
from synchronizer_server.core.effects import WaitChanged
from synchronizer_server.core.pacing import sorted_fleet_step_s
from synchronizer_server.core.roster import LearnerState, Roster
from synchronizer_server.rpc.limits import backlog_options
from tests.support.core.script import Script, only, settings
from tests.support.scripted.environment import run_in_virtual_time
from tests.support.scripted.fleet import ScriptedFleet
from tests.support.scripted.learner import FleetSpec
from tests.support.scripted.schedule import StartSynchronizer


def test_incremental_roster_counts_match_a_recount() -> None:
    rng, roster = random.Random(0), Roster()
    for now in range(1, 3000):
        name, draw = rng.choice("abcdefg"), rng.random()
        learner = roster.find(name)
        if learner is None or draw < 0.02:
            life = roster.next_incarnation(name, 1)
            roster.join(ev.LearnerJoined(learner_id=name, incarnation=life, shard=0), now)
        elif draw < 0.15:
            roster.move(learner, rng.choice([*LearnerState, *[LearnerState.LIVE] * 10]))
        elif draw < 0.2:
            roster.leave_out(learner, rng.choice(["", "", "late"]))
        else:
            who = {"learner_id": name, "incarnation": learner.incarnation}
            report = ev.StepReported(**who, local_step=now, num_steps=1, num_tokens=1)
            roster.reported(learner, report, now)
        if rng.random() < 0.5:
            steps = [x.step_s for x in roster if x.takes_part and x.step_s is not None]
            assert roster.median_step_s() == sorted_fleet_step_s(sorted(steps))
            here = [x for x in roster if not x.state.has_left and x.state is not LearnerState.GONE]
            assert roster.num_around() == len(here)


@pytest.mark.parametrize("reason", ["quorum", "merging"])
def test_idle_message_during_a_long_wait_does_not_scan_other_learners(reason: str) -> None:
    """Otherwise one slow period would keep the synchronizer too busy to catch up."""
    s = Script(settings(num_learners=2, heartbeat_timeout_s=1000.0)).warm("a", "b")
    s.auto = {"push"}
    say = s.heard if reason == "quorum" else s.report
    for _ in range(100):
        s.advance(0.1)
        say("a", "b")
    assert reason in [x.reason for x in only((x for _, x in s.log), WaitChanged)]
    with patch.object(Roster, "silent", side_effect=AssertionError):
        for _ in range(5):
            s.advance(0.09)
            say("a", "b")


def test_heartbeats_leave_the_timer_alone_and_silence_is_still_noticed_in_time() -> None:
    async def play() -> None:
        fleet = ScriptedFleet(FleetSpec(settings=settings(heartbeat_timeout_s=5.0)))
        await fleet.apply(StartSynchronizer())
        engine = fleet.synchronizer.engine
        roster = engine.core.state.roster
        who = {"learner_id": "a", "incarnation": roster.next_incarnation("a", 1)}
        await asyncio.sleep(10.0)
        engine.handle(ev.LearnerJoined(**who, shard=0))
        engine.handle(ev.StreamOpened(**who))
        await asyncio.sleep(2.0)
        with patch.object(engine.core, "wake_at", wraps=engine.core.wake_at) as wake_at:
            engine.handle(ev.Heard(**who))
            await asyncio.sleep(0.1)
        wake_at.assert_not_called()
        await asyncio.sleep(4.8)
        assert roster.live()
        await asyncio.sleep(0.2)
        assert not roster.live()

    run_in_virtual_time(play())


@pytest.mark.asyncio
async def test_the_pushes_of_a_large_fleet_may_all_come_while_the_loop_is_busy() -> None:
    async def echo(request: bytes, _: object) -> bytes:
        return request

    methods = {"Echo": grpc.unary_unary_rpc_method_handler(echo)}
    server = grpc.aio.server(
        handlers=[grpc.method_handlers_generic_handler("test", methods)],
        options=server_options() + backlog_options(num_learners=650, overlap=2),
    )
    port = add_port(server, "127.0.0.1:0")
    await server.start()
    with open_blocking_channel(f"127.0.0.1:{port}", "test") as channel:
        echoed = channel.unary_unary("/test/Echo")
        await asyncio.to_thread(echoed, b".")
        calls = [echoed.future(b".") for _ in range(1300)]
        codes = await asyncio.to_thread(lambda: {x.code() for x in calls})
    await server.stop(0)
    assert codes == {grpc.StatusCode.OK}
