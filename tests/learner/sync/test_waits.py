"""A waiting learner reports why, and `wait_synced` returns whether it has caught up."""

import asyncio
import logging
import sys

import grpc.aio
import pytest
import torch

from benchmarks.harness.polling import until
from decoupled_diloco.tasks import cancel
from learner_client import DilocoError, Learner, Reason, wait_for_settings
from learner_client.core.connection import Event
from learner_client.state.connection import SharedConnection
from tests.support.learner.learner_kit import NAME, local_vector, make_model, train
from tests.support.learner.served_synchronizer import served


def test_wait_synced_applies_missed_updates_and_keeps_other_progress():
    model = make_model()
    with served() as running, Learner(model, address=running.address, learner_id=NAME) as learner:
        service = running.service
        assert learner.wait_synced(60)
        assert not learner.wait_synced(0.05, global_step=1)
        running.away()
        running.wait(lambda: not learner.status.online)
        assert not learner.wait_synced(0.05)
        train(model)
        progress = local_vector(learner, 2)
        running.do(lambda: service.publish(1, 1, torch.ones_like(service.published[1][1])))
        running.back()
        assert learner.wait_synced(60)
        version, vector = service.published[1]
        assert learner.global_version == version
        assert torch.equal(local_vector(learner, 1), vector)
        assert torch.equal(local_vector(learner, 2), progress)


def test_wait_synced_wakes_as_soon_as_an_update_arrives(monkeypatch):
    monkeypatch.setattr("learner_client.step.boundary._POLL_S", 3600.0)
    with (
        served() as running,
        Learner(make_model(), address=running.address, learner_id=NAME) as learner,
    ):
        service, exchange = running.service, learner._session.exchange
        running.wait(lambda: exchange.is_caught_up)
        wait = exchange.wait_for_updates

        def publish_and_wait(timeout_s):
            running.do(lambda: service.publish(1, 1, torch.ones_like(service.published[1][1])))
            wait(timeout_s)

        monkeypatch.setattr(exchange, "wait_for_updates", publish_and_wait)
        assert learner.wait_synced(60, global_step=1)


@pytest.mark.parametrize("package", ["uvloop", "asyncio"])
def test_background_thread_uses_uvloop_only_if_it_is_installed(package, monkeypatch):
    if package == "asyncio":
        monkeypatch.setitem(sys.modules, "uvloop", None)
    with (
        served() as running,
        Learner(make_model(), address=running.address, learner_id=NAME) as learner,
    ):
        assert learner.wait_synced(60)
        assert type(learner._session._worker._loop).__module__.startswith(package)


def test_wait_synced_raises_permanent_errors():
    model = make_model()
    with served() as running, Learner(model, address=running.address, learner_id=NAME) as learner:
        running.away()
        running.service.refuses["Report"] = DilocoError(Reason.FENCED, "another one has this id")
        running.back()
        with pytest.raises(DilocoError, match="another one"):
            learner.wait_synced(60, global_step=1)


@pytest.mark.asyncio
@pytest.mark.parametrize("num_ports", [1, 2])
async def test_a_port_of_something_else_is_named_in_a_warning_with_the_remedy(num_ports, caplog):
    caplog.set_level(logging.WARNING, "learner_client")
    server = grpc.aio.server()
    addresses = [f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}" for _ in range(num_ports)]
    await server.start()
    why = f"{addresses[0]} is not a synchronizer"
    joining = asyncio.create_task(
        Learner(make_model(), address=addresses, learner_id=NAME).__aenter__()
    )
    try:
        await until(lambda: why in caplog.text, timeout_s=60)
        assert "give the --address" in caplog.text
        with pytest.raises(DilocoError, match=why):
            await asyncio.to_thread(wait_for_settings, addresses, timeout_s=60)
    finally:
        await cancel(joining)
        await server.stop(0)


@pytest.mark.parametrize(
    ("steps", "timeout_s", "num_missing"),
    [([3, 1, 2], None, 0), ([3, 1], None, 1), ([3, 1, 2], 5.0, 2)],
    ids=["updates keep arriving", "updates stop", "a timeout is given"],
)
def test_adopt_published_gets_the_final_model_or_warns(
    steps, timeout_s, num_missing, monkeypatch, caplog
):
    """One update arrives in each period of the wait, and the last round's comes first."""
    with (
        served() as running,
        Learner(make_model(), address=running.address, learner_id=NAME) as learner,
    ):
        service, session, coming = running.service, learner._session, iter(steps)
        catch_up, count = session._boundary.catch_up, len(service.published)

        def pass_a_period(until, _timeout_s):
            if step := next(coming, 0):
                p = step % count
                running.do(
                    lambda: service.publish(p, step, torch.ones_like(service.published[p][1]))
                )
                assert catch_up(lambda _: learner.status.versions[p].global_step == step, 60)
            return catch_up(until, 0.0)

        monkeypatch.setattr(session._boundary, "catch_up", pass_a_period)
        session.exchange.on_last_step(3)
        session.exchange.connection.on_event(Event.STOP, "complete")
        assert learner.adopt_published(timeout_s) == 3
    warned = [x for x in caplog.messages if "NO_PROGRESS" in x]
    assert len(warned) == bool(num_missing)
    assert all(f"{num_missing} of {count} fragments" in x for x in warned)


@pytest.mark.parametrize("notices_first", [True, False])
def test_a_reserve_that_runs_out_in_an_outage_is_warned_of_once(caplog, notices_first):
    """A frozen leader breaks no connection, so the reserve may run out before the timeout."""
    connection = SharedConnection("a")
    connection.on_joined(is_seeding=False)
    timeout = DilocoError(Reason.UNAVAILABLE, "no answer")
    if notices_first:
        connection.on_disconnected(timeout)
    connection.on_data_wait("the next lease")
    connection.on_disconnected(timeout)
    connection.on_disconnected(timeout)
    warnings = [x.message for x in caplog.records if x.levelno == logging.WARNING]
    assert "a: joining, offline, UNAVAILABLE: no answer" in warnings, "also in the first outage"
    assert warnings.count("a: training is waiting for data: the next lease") == 1
