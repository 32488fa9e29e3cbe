"""The run's curves reach the store and the standbys, and only evaluators add to them."""

import math
import threading
from dataclasses import replace
from functools import reduce

import pytest

from benchmarks.harness.polling import until
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.v1 import admin_pb2 as pb
from decoupled_diloco.values.curves import MAX_EVALUATIONS, MAX_POINTS, Curves, Point
from synchronizer_server.store.disk import DiskStore
from tests.support.synchronizer.access_kit import as_, by_agent, seeded
from tests.support.synchronizer.calls import record_evaluation, train_rounds, train_with
from tests.support.synchronizer.fake_learner import make_settings, refusal, serving
from tests.support.synchronizer.replication_kit import Lineage, Standby, leading

pytestmark = pytest.mark.asyncio

ALONE = make_settings(num_learners=1)
FULL = tuple(Point(step, step, 1 / 3) for step in range(MAX_EVALUATIONS))
LARGE = Curves(term=1, evaluations={str(number): FULL for number in range(MAX_POINTS // len(FULL))})


def steps(curve):
    return [point.global_step for point in curve]


async def test_a_standby_stores_the_curves_and_each_later_version():
    async with leading(Lineage()) as led:
        led.leader.send_file(LARGE)
        async with Standby().following(led.address) as standby:
            await until(lambda: standby.store.read_curves() == LARGE)
            led.leader.send_file(later := replace(LARGE.until(3), chronicle=b"x" * 70_000))
            await until(lambda: standby.store.read_curves() == later)
            assert not standby.errors


async def test_only_evaluators_and_operators_record_and_only_for_published_copies():
    async with serving(settings=ALONE, identify=by_agent) as fleet:
        await seeded(fleet, "learner/a", "a")
        for caller in ("viewer/dashboard", "learner/evaluator"):
            error = await refusal(record_evaluation(as_(fleet, caller), 0, loss=1))
            assert error.reason is Reason.PERMISSION_DENIED
            assert "'evaluator'" in error.message
        evaluator = as_(fleet, "viewer/evaluator-2")
        for step, term in ((1, 1), (0, 2), (0, 0)):
            error = await refusal(record_evaluation(evaluator, step, term, x=1))
            assert error.reason is Reason.MALFORMED
        error = await refusal(record_evaluation(evaluator, 0, **{"\x1b[2J": 1}))
        assert error.reason is Reason.CONFIG_INVALID
        assert not fleet.engine.curves.current
        await record_evaluation(evaluator, 0, loss=1)
        await record_evaluation(as_(fleet, "operator/ada"), 0, accuracy=1)
        assert list(fleet.store.read_curves().evaluations) == ["loss", "accuracy"]


async def test_no_round_waits_for_the_curves_and_a_failed_write_is_repeated(monkeypatch, caplog):
    entered, released = threading.Event(), threading.Event()

    def hang(_):
        entered.set()
        released.wait(60)
        raise DilocoError(Reason.STORAGE_FAILED, "bad disk")

    async with serving(settings=ALONE) as fleet:
        (a,) = await fleet.seeded("a")
        with monkeypatch.context() as patch:
            patch.setattr(fleet.store, "keep_curves", hang)
            recording = record_evaluation(fleet, 0, loss=3.0)
            await until(entered.is_set)
            await train_rounds(fleet, a, 3)
            released.set()
            await recording
        await fleet.engine.curves.flush(60)
        assert "bad disk" in caplog.text
        stored = fleet.store.read_curves()
        assert (steps(stored.losses), steps(stored.evaluations["loss"])) == ([1, 2, 3], [0])


async def test_the_status_has_a_sketch_unless_it_is_asked_for_every_point():
    async with serving() as fleet:
        fleet.engine.curves.current = LARGE
        sketch = (await fleet.status()).curves.evaluations[0].points
        assert len(sketch) <= 24
        assert (sketch[0].global_step, sketch[-1].global_step) == (0, MAX_EVALUATIONS - 1)
        whole = await fleet.admin.GetStatus(pb.GetStatusRequest(lists_curves=True))
        assert len(whole.curves.evaluations[0].points) == MAX_EVALUATIONS


async def test_every_published_loss_survives_a_crash_although_no_file_has_it(tmp_path):
    losses = [3.0, 14.0, math.nan, 2.8]
    async with serving(settings=ALONE, store=DiskStore(tmp_path, "run")) as fleet:
        fleet.engine.curves.save_soon = lambda: None
        await train_with(fleet, *await fleet.seeded("a"), losses)
    for _ in range(2):
        async with serving(settings=ALONE, store=DiskStore(tmp_path, "run")) as fleet:
            points = (await fleet.status()).curves.losses
            assert [x.value for x in points] == pytest.approx(losses, nan_ok=True)
            await fleet.engine.curves.flush(60)


async def test_a_record_holds_only_the_losses_since_the_write_before_the_last():
    async with serving(settings=ALONE) as fleet:
        (a,) = await fleet.seeded("a")
        for _ in range(3):
            await train_rounds(fleet, a, 1)
            await fleet.engine.curves.flush(60)
        await train_rounds(fleet, a, 1)
        assert [x[0] for x in fleet.store.cut().record.extensions.losses] == [3, 4]


async def test_a_loss_that_is_not_finite_is_shown_as_such_and_warned_of():
    async with serving(settings=ALONE) as fleet:
        (a,) = await fleet.seeded("a")
        await train_with(fleet, a, [3.0, math.inf])
        status = await fleet.status()
        assert math.isnan(status.curves.losses[-1].value)
        assert math.isnan(status.learners[0].recent_loss)
        assert (status.health.state, status.warnings[0].reason) == ("degraded", "LOSS_NOT_FINITE")
        await train_with(fleet, a, [2.0])
        assert (await fleet.status()).health.state == "healthy"


async def test_every_point_of_the_sketch_is_a_point_of_the_whole_curve():
    points = [Point(step, step, 14.0 if step == 700 else 3 / step) for step in range(1, 701)]
    async with serving() as fleet:
        whole = fleet.engine.curves.current = reduce(Curves.with_loss, points, Curves())
        sketch = [(x.global_step, x.value) for x in (await fleet.status()).curves.losses]
    assert set(sketch) < {(x.global_step, x.value) for x in whole.losses}
    assert sketch[-1] == (700, 14.0)


async def test_a_rounds_loss_is_the_mean_of_the_steps_since_the_last_round():
    async with serving(settings=ALONE) as fleet:
        (a,) = await fleet.seeded("a")
        for earlier in ([1.0, 2.0], [5.0]):
            for loss in earlier:
                fleet.engine.curves.on_loss("a", loss)
            await train_with(fleet, a, [6.0])
        assert [x.value for x in (await fleet.status()).curves.losses] == pytest.approx([3.0, 5.5])
