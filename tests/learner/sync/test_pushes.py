"""How the response to one push affects the next."""

import pytest
import torch

from benchmarks.harness.polling import until
from decoupled_diloco.codecs import Stager
from decoupled_diloco.errors import Reason
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from learner_client.sync.feedback import Feedback
from learner_client.transport.runtime import Runtime
from tests.support.learner.learner_kit import (
    NAME,
    local_vector,
    make_learner,
    make_model,
    make_settings,
    train,
)
from tests.support.learner.scripted_synchronizer import ScriptedSynchronizer

pytestmark = pytest.mark.asyncio


async def push(service, learner, model, global_step: int) -> None:
    """Trains a step, and has fragment 1 pulled and answered."""
    before = sum(learner.status.pushes.values())
    learner._session.exchange.on_schedule(global_step - 1, (1,))
    train(model)
    learner.step(num_tokens=4)
    await until(lambda: service.steps)
    service.pull(NAME, global_step, 1)
    await until(lambda: sum(learner.status.pushes.values()) > before)


async def test_after_a_push_that_failed_a_slow_link_can_show_progress(monkeypatch):
    service, model = ScriptedSynchronizer(make_settings()), make_model()
    offsets, chunks, add = [], [], Stager.add
    async with make_learner(service, model) as learner:
        monkeypatch.setattr("learner_client.sync.push_messages.SMALL_CHUNK_BYTES", 10)
        monkeypatch.setattr(Stager, "add", lambda *x: offsets.append(x[1]) or add(*x))
        for global_step, answer in ((1, Reason.NO_PROGRESS), (5, None), (9, None)):
            service.answer_pushes_with = answer
            del offsets[:]
            await push(service, learner, model, global_step)
            chunks.append(offsets.copy())
            before = learner.status.num_updates
            service.publish(1, global_step, torch.ones_like(local_vector(learner, 1)))
            await until(lambda before=before: learner.status.num_updates > before)
            learner.step(num_tokens=4)
    assert chunks == [[0], [0, 10], [0]]
    assert len(service.pushes) == 2


@pytest.mark.parametrize("reason", ["", Reason.DUPLICATE])
async def test_a_residual_is_kept_only_of_the_very_push_that_was_merged(reason, monkeypatch):
    settings = make_settings(codec_up="int4", error_feedback=True)
    service, model = ScriptedSynchronizer(settings), make_model()
    plain = service._answer

    def answer(header, stager):
        response = plain(header, stager)
        response.reason = reason
        return response

    async with make_learner(service, model) as learner:
        monkeypatch.setattr(service, "_answer", answer)
        await push(service, learner, model, 1)
        before = learner.status.num_updates
        service.publish(1, 1, torch.ones_like(local_vector(learner, 1)))
        await until(lambda: learner.status.num_updates > before)
        learner.step(num_tokens=4)
        await push(service, learner, model, 5)
    assert [x.header.has_feedback for x in service.pushes] == [False, not reason]


async def test_a_residual_is_handed_to_one_push_only():
    """That push overwrites it."""
    feedback, residual = Feedback(), torch.ones(3).numpy()
    feedback.keep(1, term=2, global_step=5, residual=residual)
    assert feedback.take(1, term=2, base_step=1) is None
    assert feedback.take(1, term=2, base_step=5) is residual
    assert feedback.take(1, term=2, base_step=5) is None


async def test_a_push_waits_for_a_copy_in_flight(monkeypatch):
    def read_late(tensors, out):
        flat = torch.cat([x.flatten() for x in tensors])
        out.fill_(torch.nan)
        return lambda: out.copy_(flat)

    service, model = ScriptedSynchronizer(make_settings(codec_up="fp32")), make_model()
    async with make_learner(service, model) as learner:
        monkeypatch.setattr(learner._session.parameters.transfers, "read", read_late)
        base = local_vector(learner, 1)
        await push(service, learner, model, 1)
        assert torch.equal(service.pushes[0].vector, base - local_vector(learner, 1))


@pytest.mark.parametrize("report_after_s", [0.0, 0.01], ids=["old leader", "new leader"])
async def test_a_push_outlasts_the_timeout_until_its_round_is_over(report_after_s):
    settings = make_settings(push_floor_s=0.04, push_timeout_s=0.04, heartbeat_interval_s=0.02)
    service, model = ScriptedSynchronizer(settings), make_model()
    async with make_learner(service, model, _runtime=Runtime(has_threads=False)) as learner:
        service.hold_pushes = True
        learner._session.exchange.on_schedule(0, (1,))
        train(model)
        learner.step(num_tokens=4)
        await until(lambda: service.steps)
        pull = pb.Pull(
            term=1, global_step=1, fragment=1, report_preparing_after_seconds=report_after_s
        )
        service.send_to(NAME, pull=pull)
        heartbeats = service.heartbeats
        await until(lambda: len(service.preparing) + service.heartbeats > heartbeats + 12)
        assert not learner.status.pushes
        reported = {(x.global_step, x.fragment) for x in service.preparing}
        assert reported == ({(1, 1)} if report_after_s else set())
        service.send_to(NAME, schedule=pb.Schedule(global_step=1))
        await until(lambda: learner.status.pushes)
        assert dict(learner.status.pushes) == {"TOO_LATE": 1}


async def test_schedule_inside_a_pull_is_followed():
    service, model = ScriptedSynchronizer(make_settings()), make_model()
    async with make_learner(service, model) as learner:
        learner.step(num_tokens=4)
        await until(lambda: service.steps)
        schedule = pb.Schedule(global_step=0, due_fragments=[3, 1])
        service.send_to(NAME, pull=pb.Pull(term=1, global_step=1, fragment=1, schedule=schedule))
        await until(lambda: service.pushes)
        assert learner._session.exchange.core.due.now() == (3, 1)
