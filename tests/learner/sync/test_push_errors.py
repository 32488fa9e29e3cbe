"""A learner names the cause when its pushes fail while its other calls work, as behind a proxy."""

import pytest

from benchmarks.harness.polling import until
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from learner_client.transport.runtime import Runtime
from tests.support.learner.learner_kit import NAME, make_learner, make_model, make_settings, train
from tests.support.learner.scripted_synchronizer import ScriptedSynchronizer
from tests.support.scripted.environment import virtual

CAUSE = "a proxy limits the size of requests"


def warnings_of(caplog):
    return [record.message for record in caplog.records if CAUSE in record.message]


async def push(service, learner, model, global_step):
    """Trains a step, pulls a fragment, ends the round and waits until the push has ended."""
    num_steps, num_pushes = len(service.steps), sum(learner.status.pushes.values())
    learner._session.exchange.on_schedule(global_step - 1, (global_step % 4,))
    train(model)
    learner.step(num_tokens=1)
    await until(lambda: len(service.steps) > num_steps)
    service.pull(NAME, global_step, global_step % 4)
    service.send_to(NAME, schedule=pb.Schedule(global_step=global_step))
    await until(lambda: sum(learner.status.pushes.values()) > num_pushes)


@virtual
async def test_a_join_that_times_out_while_the_seed_is_retried_names_the_error():
    service = ScriptedSynchronizer(make_settings())
    service.refuses["Push"] = DilocoError(Reason.UNAVAILABLE, CAUSE)
    runtime = Runtime(has_threads=False)
    with pytest.raises(DilocoError, match=f"seeding.*UNAVAILABLE: {CAUSE}"):
        async with make_learner(service, make_model(), _runtime=runtime, join_timeout_s=0.5):
            pass


@pytest.mark.parametrize("reason", [Reason.UNAVAILABLE, Reason.OVERSIZED], ids=["reset", "413"])
@pytest.mark.asyncio
async def test_undelivered_pushes_are_logged_once_until_their_fragments_arrive(reason, caplog):
    service, model = ScriptedSynchronizer(make_settings()), make_model()
    async with make_learner(service, model) as learner:
        # Fragments 1 and 3 fail, and both arrive in the next cycle. Then fragment 0 fails.
        for global_step in range(1, 9):
            fails = global_step in (1, 3, 8)
            service.refuses = {"Push": DilocoError(reason, CAUSE)} if fails else {}
            await push(service, learner, model, global_step)
            before, fragment = learner.status.num_updates, global_step % 4
            service.publish(fragment, global_step, service.published[fragment][1] * 0 + 1)
            await until(lambda before=before: learner.status.num_updates > before)
            assert len(warnings_of(caplog)) == (2 if global_step == 8 else 1)
        assert dict(learner.status.pushes) == {reason: 3, "ACCEPTED": 5}


@virtual
async def test_a_push_that_times_out_while_it_is_retried_logs_the_error(caplog):
    service = ScriptedSynchronizer(make_settings(push_floor_s=0.2, push_timeout_s=0.2))
    model = make_model()
    async with make_learner(service, model, _runtime=Runtime(has_threads=False)) as learner:
        service.refuses["Push"] = DilocoError(Reason.UNAVAILABLE, CAUSE)
        await push(service, learner, model, 1)
        assert dict(learner.status.pushes) == {"TOO_LATE": 1}
        assert len(warnings_of(caplog)) == 1


@pytest.mark.asyncio
async def test_a_push_that_succeeds_on_a_retry_is_not_logged(caplog):
    service, model = ScriptedSynchronizer(make_settings()), make_model()
    async with make_learner(service, model) as learner:
        service.cut_push_at = 1
        await push(service, learner, model, 1)
        assert len(service.push_offsets) > 1
        assert dict(learner.status.pushes) == {"ACCEPTED": 1}
        assert not [record for record in caplog.records if record.levelname == "WARNING"]
