"""Over gRPC: sick and stalled learners, spikes and learners' warnings reach the operator."""

import asyncio
import itertools
import math
import re

import pytest
import torch

from benchmarks.harness.polling import until
from decoupled_diloco.errors import Reason
from decoupled_diloco.v1 import admin_pb2
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from synchronizer_server.core import events as ev
from synchronizer_server.http.metrics import Metrics
from synchronizer_server.leader.status import status_message
from synchronizer_server.stats.run_warnings import MAX_MESSAGE_CHARS, MAX_WARNINGS
from tests.support.messages import mentions
from tests.support.synchronizer.fake_donor import Recipient, donate, vector
from tests.support.synchronizer.fake_learner import PATIENCE_S, FakeLearner, make_settings, serving
from tests.support.synchronizer.fake_node import FakeNode

pytestmark = pytest.mark.asyncio

REQUEST_IDS = itertools.count()
PAIR = make_settings(num_learners=2, quorum=2)


@pytest.fixture(autouse=True)
def _no_review_of_shares(monkeypatch):
    """Each fake push claims one step, so a slow test would be warned of discarded work."""
    monkeypatch.setattr("synchronizer_server.core.health.shares._PERIOD_S", math.inf)


async def report_losses(fleet, losses, num_steps):
    """Lets each learner report its loss, in lockstep."""
    find = fleet.engine.core.state.roster.find
    for _ in range(num_steps):
        for learner, loss in losses.items():
            await learner.step(loss=loss)
        await until(lambda: all(find(x.learner_id).local_step == x.local_step for x in losses))


async def merge(fleet, losses, num_rounds, *, opposed=None):
    """Runs rounds of all these learners, whose pushes agree except for that of ``opposed``."""
    await set_quorum(fleet, len(losses))
    for _ in range(num_rounds):
        await report_losses(fleet, losses, 1)
        for learner in losses:
            pull = await learner.expect("pull")
            values = torch.full((learner.num_elements(pull.fragment),), 0.01)
            await learner.push(pull, -values if learner is opposed else values)
        await fleet.committed_is(pull.global_step)


async def set_quorum(fleet, quorum):
    request = admin_pb2.SetQuorumRequest(request_id=str(next(REQUEST_IDS)), quorum=quorum)
    await fleet.admin.SetQuorum(request)


async def convict(fleet, good, bad, loss=6.0):
    """Gathers two periods of evidence, and then lets the quorum do without the learner."""
    await merge(fleet, {good: 2.4, bad: 2.4}, 1)
    await merge(fleet, {good: 2.4, bad: loss}, 15, opposed=bad)
    assert taking_part(fleet) == ["bad", "good"]
    await set_quorum(fleet, 1)
    await report_losses(fleet, {bad: loss}, 1)
    assert taking_part(fleet) == ["good"]
    return await bad.expect("quarantine")


async def warnings_of(fleet):
    """Leaves out the fleet's slow link, which a pause of a busy machine looks like."""
    found = [(x.reason, x.subject, x.resolved) for x in (await fleet.status()).warnings]
    return [x for x in found if x[:2] != ("LINK_SLOW", "fleet")]


def taking_part(fleet):
    return [x.learner_id for x in fleet.engine.core.state.roster.taking_part()]


async def rejoin(fleet, learner):
    return await fleet.learner(learner.learner_id, request_id="again")


def metrics_of(fleet):
    source = FakeNode(status=lambda: status_message(fleet.engine), engine=lambda: fleet.engine)
    return Metrics(source, "run").collect()().decode()


async def test_learner_whose_loss_rises_alone_is_named_and_still_merged():
    async with serving(settings=make_settings(num_learners=2, quorum=1)) as fleet:
        good, bad = await fleet.seeded("good", "bad")
        await report_losses(fleet, {good: 2.4, bad: 2.4}, 52)
        await report_losses(fleet, {good: 2.4, bad: 41.0}, 24)
        assert taking_part(fleet) == ["bad", "good"]
        assert await warnings_of(fleet) == [("LOSS_DIVERGED", "bad", False)]
        await report_losses(fleet, {good: 2.4, bad: 2.4}, 40)
        assert await warnings_of(fleet) == [("LOSS_DIVERGED", "bad", True)]


async def test_learner_that_differs_is_named_once_and_still_merged():
    async with serving(settings=make_settings(quorum=3)) as fleet:
        a, b, c = await fleet.seeded("a", "b", "c")
        await merge(fleet, {a: 2.4, b: 2.4, c: 0.2}, 24, opposed=c)
        [warning] = (await fleet.status()).warnings
        assert (warning.reason, warning.subject, warning.count) == ("LEARNER_DIFFERS", "c", 1)
        assert mentions(warning.message, 0.2, 2.4, "cosine -1.00")
        await merge(fleet, {a: 2.4, b: 2.4, c: 2.4}, 16)
        assert ("LEARNER_DIFFERS", "c", True) in await warnings_of(fleet)


async def test_peers_that_share_a_momentum_after_a_recovery_set_no_learner_apart():
    """The recipient pushes like its donor for some syncs, which makes the third look distant."""
    async with serving(settings=make_settings(quorum=3, sync_interval=4)) as fleet:
        a, b, c = await fleet.seeded("a", "b", "c")
        await merge(fleet, {a: 2.4, b: 2.4, c: 2.4}, 8)
        await a.step(known_global_steps=vector(fleet))
        recipient = Recipient(b := await rejoin(fleet, b))
        await donate(a)
        assert await recipient.end() is None
        await merge(fleet, {a: 2.4, b: 2.4, c: 2.4}, 32, opposed=c)
        assert await warnings_of(fleet) == []
        await merge(fleet, {a: 2.4, b: 2.4, c: 2.4}, 24, opposed=c)
        assert await warnings_of(fleet) == [("LEARNER_DIFFERS", "c", False)]


async def test_harmful_learner_is_quarantined_through_a_restart_until_it_recovers():
    async with serving(settings=PAIR) as fleet:
        good, bad = await fleet.seeded("good", "bad")
        reason = (await convict(fleet, good, bad)).reason
        assert re.match(r"LOSS_DIVERGED\D*6\D*2\.4\b.*undo", reason)
        assert not any("bad" in x.pending for x in (await fleet.status()).rounds)
        assert ("QUARANTINED", "bad", False) in await warnings_of(fleet)
        bad = await rejoin(fleet, bad)
        assert (await bad.expect("quarantine")).reason == reason
        await report_losses(fleet, {bad: 2.4}, 12)
        assert not (await bad.expect("quarantine")).reason
        assert taking_part(fleet) == ["bad", "good"]
        assert ("QUARANTINED", "bad", True) in await warnings_of(fleet)


async def test_opposed_learner_that_records_a_sum_stays_merged_and_may_restart_with_another():
    async with serving(settings=PAIR) as fleet:
        large, small = await fleet.seeded("large", "small")
        await merge(fleet, {large: 2.4, small: 4 * 2.4}, 18, opposed=small)
        small = await rejoin(fleet, small)
        await merge(fleet, {large: 2.4, small: 16 * 2.4}, 26, opposed=small)
        assert not fleet.engine.warnings.counts[Reason.QUARANTINED]


async def test_failed_trial_doubles_the_quarantine():
    async with serving(settings=PAIR) as fleet:
        good, bad = await fleet.seeded("good", "bad")
        await convict(fleet, good, bad)
        await merge(fleet, {good: 2.4}, 31)
        await report_losses(fleet, {bad: 6.0}, 1)
        assert taking_part(fleet) == ["good"]
        await merge(fleet, {good: 2.4}, 1)
        await set_quorum(fleet, 2)
        await report_losses(fleet, {bad: 6.0}, 1)
        await convict(fleet, good, bad)
        assert "16 syncs" in (await fleet.status()).warnings[-1].message


async def test_learner_with_a_hopeless_loss_gets_no_trial_until_it_is_drained():
    async with serving(settings=PAIR) as fleet:
        good, bad = await fleet.seeded("good", "bad")
        await convict(fleet, good, bad, 41.0)
        await merge(fleet, {good: 2.4}, 33)
        await report_losses(fleet, {bad: 41.0}, 1)
        assert taking_part(fleet) == ["good"]
        incarnation = fleet.engine.core.state.roster.find("bad").incarnation
        fleet.engine.handle(ev.LearnerDrained(learner_id="bad", reason="new data"))
        fleet.engine.handle(ev.LearnerLeft(learner_id="bad", incarnation=incarnation, reason=""))
        await report_losses(fleet, {await rejoin(fleet, bad): 41.0}, 2)
        assert taking_part(fleet) == ["bad", "good"]


async def test_new_leader_keeps_the_quarantine_of_a_harmful_learner():
    async with serving(settings=PAIR) as fleet:
        usual = (await convict(fleet, *await fleet.seeded("good", "bad"))).usual_loss
    assert usual == 2.4
    async with serving(settings=make_settings(num_learners=2, quorum=1)) as fleet:
        (good,) = await fleet.seeded("good")
        bad = FakeLearner(fleet, "bad")
        await bad.join()
        await bad.open(usual_loss=usual)
        await report_losses(fleet, {good: 2.4, bad: 41.0}, 80)
        assert taking_part(fleet) == ["good"]
        assert (await bad.expect("quarantine")).usual_loss == usual
        await report_losses(fleet, {good: 2.4, bad: 2.4}, 40)
        assert taking_part(fleet) == ["bad", "good"]


async def test_harmful_learner_is_merged_while_the_quorum_needs_it():
    async with serving(settings=PAIR) as fleet:
        good, bad = await fleet.seeded("good", "bad")
        await merge(fleet, {good: 2.4, bad: 2.4}, 1)
        await merge(fleet, {good: 2.4, bad: 41.0}, 25, opposed=bad)
        assert taking_part(fleet) == ["bad", "good"]
        warning = (await fleet.status()).warnings[-1]
        assert (warning.reason, warning.subject, warning.count) == ("QUARANTINED", "bad", 1)
        assert "the quorum needs it" in warning.message


async def test_spike_names_the_fault_before_it_and_is_resolved():
    async with serving(settings=make_settings(num_learners=1)) as fleet:
        (a,) = await fleet.seeded("a")

        async def train(loss):
            await report_losses(fleet, {a: loss}, 24)
            pull = await a.expect("pull")
            await a.push(pull)
            await fleet.committed_is(pull.global_step)

        await train(2.6)
        await a.send_report(warning=pb.LearnerWarning(reason="FRESH_STATE", message="no peer"))
        await train(4.4)
        spike = (await fleet.status()).warnings[-1]
        assert mentions(spike.message, 2.6, 4.4, "FRESH_STATE", "step 1")
        assert f'diloco_loss_spike_info{{message="{spike.message}"}} 1.0' in metrics_of(fleet)
        assert 'diloco_warnings_total{reason="FRESH_STATE"} 1.0' in metrics_of(fleet)
        await train(2.6)
        assert (await warnings_of(fleet))[-1] == ("LOSS_SPIKE", "fleet", True)


@pytest.mark.parametrize(
    ("num_syncs", "cause"),
    [
        (0, "b left at global step 0."),
        (11, "b, absent since global step 0, came back at global step {step}."),
    ],
)
async def test_spike_names_a_return_only_after_a_long_absence(num_syncs, cause):
    settings = make_settings(num_learners=2, quorum=1, startup_wait_s=0.0)
    async with serving(settings=settings) as fleet:
        a, b = await fleet.seeded("a", "b")
        state = fleet.engine.core.state
        incarnation = state.roster.find("b").incarnation
        fleet.engine.handle(ev.LearnerLeft(learner_id="b", incarnation=incarnation, reason=""))

        async def train(loss, num_steps):
            await report_losses(fleet, {a: loss}, num_steps)
            pull = await a.expect("pull")
            await a.push(pull)
            await fleet.committed_is(pull.global_step)

        step = num_syncs * state.num_fragments
        for _ in range(step):
            await train(2.6, 2)
        await rejoin(fleet, b)
        await train(2.6, 24)
        await train(4.4, 24)
        spike = (await fleet.status()).warnings[-1]
        assert f"from 2.6 to 4.4 after {cause.format(step=step)}" in spike.message


async def test_learner_with_only_heartbeats_is_stalled_until_it_steps():
    settings = make_settings(num_learners=1, stall_after_s=0.01)
    async with serving(settings=settings) as fleet:
        (a,) = await fleet.seeded("a")
        await report_losses(fleet, {a: 2.4}, 4)
        async with asyncio.timeout(PATIENCE_S):
            while not (await fleet.status()).learners[0].stalled_seconds:
                await a.send_report(heartbeat=pb.Heartbeat())
        assert await warnings_of(fleet) == [("STALLED", "a", False)]
        assert (await fleet.status()).learners[0].tokens_per_second == 0.0
        assert 'diloco_stalled{learner="a"} 1.0' in metrics_of(fleet)
        await report_losses(fleet, {a: 2.4}, 1)
        assert await warnings_of(fleet) == [("STALLED", "a", True)]
        assert 'diloco_stalled{learner="a"} 0.0' in metrics_of(fleet)


async def test_learner_with_only_forward_passes_is_named_and_not_stalled():
    async with serving(settings=make_settings(num_learners=1, stall_after_s=0.001)) as fleet:
        (a,) = await fleet.seeded("a")
        async with asyncio.timeout(PATIENCE_S):
            while not await warnings_of(fleet):
                await a.send_report(heartbeat=pb.Heartbeat(idle_seconds=0.0))
        assert await warnings_of(fleet) == [("NOT_STEPPING", "a", False)]
        assert taking_part(fleet) == ["a"]
        await report_losses(fleet, {a: 2.4}, 1)
        assert await warnings_of(fleet) == [("NOT_STEPPING", "a", True)]


@pytest.mark.parametrize(
    ("then", "fault"), [("leaves", "left"), ("is silent", "was lost"), ("returns", "was lost")]
)
async def test_a_learner_that_closes_its_stream_is_lost_only_if_it_does_not_leave(then, fault):
    events = []
    settings = make_settings(num_learners=2, quorum=2, grace=False)
    async with serving(settings=settings, on_event=lambda *x: events.append(x)) as fleet:
        a, b = await fleet.seeded("a", "b")
        await merge(fleet, {a: 2.4, b: 2.4}, 1)
        b.hang_up()
        await until(lambda: taking_part(fleet) == ["a"])
        await merge(fleet, {a: 2.4}, 1)
        if then == "leaves":
            await fleet.stub.Leave(pb.LeaveRequest(learner_id="b", incarnation=b.incarnation))
        elif then == "returns":
            await b.open()
        fleet.skip(6.0)
        if then != "returns":
            await merge(fleet, {a: 2.4}, 1)
        faults = [x["text"] for kind, x in events if kind == "fault" and x["text"].startswith("b ")]
        assert faults == [f"b {fault} at global step {2 if then == 'leaves' else 1}"]


async def test_warnings_are_bounded_in_length_number_and_journal():
    kinds = []
    async with serving(on_event=lambda kind, _: kinds.append(kind)) as fleet:
        a, warnings = await fleet.learner("a"), fleet.engine.warnings
        assert a.joined.accepts_warnings
        for _ in range(30):
            await a.send_report(warning=pb.LearnerWarning(reason="?", message="\x1b[2J\n" * 500))
        await until(lambda: warnings.counts[Reason.INTERNAL] == 30)
        [listed] = warnings.to_messages()
        assert listed.message.startswith(r"\x1b[2J \x1b")
        assert (listed.count, len(listed.message)) == (30, MAX_MESSAGE_CHARS)
        assert kinds.count("warning") == 10
        names = [f"learner-{i}" for i in range(MAX_WARNINGS)]
        for name in names:
            warnings.warn(Reason.FRESH_STATE, name, "no peer")
        assert [x.subject for x in warnings.to_messages()] == names


async def send_warning(fleet, learner, reason, message):
    await learner.send_report(warning=pb.LearnerWarning(reason=reason, message=message))
    await report_losses(fleet, {learner: 2.4}, 1)


@pytest.mark.parametrize("end", ["withdrawal", "restart", "drain"])
async def test_a_learner_s_warning_closes_once_its_cause_has_gone(end):
    async with serving(settings=make_settings(num_learners=2, quorum=1)) as fleet:
        a, b = await fleet.seeded("a", "b")
        for learner in (a, b):
            await send_warning(fleet, learner, "CHECKPOINT_FAILED", "the disk is full")
        if end == "withdrawal":
            await send_warning(fleet, b, "CHECKPOINT_FAILED", "")
        elif end == "restart":
            await rejoin(fleet, b)
        else:
            request = admin_pb2.DrainLearnerRequest(request_id="1", learner_id="b")
            await fleet.admin.DrainLearner(request)
            incarnation = fleet.engine.core.state.roster.find("b").incarnation
            fleet.engine.handle(ev.LearnerLeft(learner_id="b", incarnation=incarnation, reason=""))
        assert [x[1:] for x in await warnings_of(fleet)] == [("a", False), ("b", True)]


async def test_the_warning_of_a_past_event_closes_after_ten_syncs():
    async with serving(settings=make_settings(num_learners=1, quorum=1)) as fleet:
        [a] = await fleet.seeded("a")
        for reason in ("FRESH_STATE", "MEMORY_TOO_SMALL"):
            await a.send_report(warning=pb.LearnerWarning(reason=reason, message="why"))
        for num_syncs, is_resolved in ((9, False), (3, True)):
            await merge(fleet, {a: 2.4}, num_syncs * fleet.engine.core.state.num_fragments)
            assert [x[2] for x in await warnings_of(fleet)] == [is_resolved, False]


async def test_the_warning_of_equal_batches_closes_once_the_twin_has_others():
    async with serving(settings=make_settings(num_learners=2, data_mode="shards")) as fleet:
        await fleet.seeded("a", "b")
        roster = fleet.engine.core.state.roster
        found = []
        for name, digest in (("a", 1), ("b", 1), ("a", 3), ("b", 2)):
            signals = pb.TrainingSignals(opening=pb.BatchOpening(digest=digest, local_step=1))
            fleet.engine.health._mistakes.on_step(roster.find(name), signals)
            found += [x[2] for x in await warnings_of(fleet)]
        assert found == [False, False, True]
