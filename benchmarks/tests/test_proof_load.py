"""The proof of the load: what it reads off a synchronizer, and learners that come and go."""

import asyncio

import pytest

from benchmarks.harness.polling import until
from benchmarks.harness.synchronizer import Values
from benchmarks.load.stubs import LATE_ITSELF, Lateness, Plan, Stubs, Tally
from benchmarks.proofs.load import Measured, problems, quantile
from tests.support.synchronizer.fake_learner import make_settings, serving

GOOD = {
    "participation": 0.9, "measured_h": 24.0, "loop_delay_p99_ms": 20.0,
    "memory_slope_mb_per_min": 0.1,
}  # fmt: skip


def buckets(**counts: float) -> Values:
    name = "diloco_event_loop_delay_seconds_bucket"
    return {(name, (("le", bound),)): count for bound, count in counts.items()}


def measured(**tally: object) -> Measured:
    return Measured(window_s=600.0, tally=Tally(killed=1, left=1, **tally))  # type: ignore[arg-type]


def test_how_late_the_loop_was_lies_within_its_bucket_and_counts_the_window_alone() -> None:
    seen = Measured(
        before=buckets(**{"0.01": 500.0, "0.1": 500.0, "+Inf": 600.0}),
        after=buckets(**{"0.01": 1400.0, "0.1": 1500.0, "+Inf": 1600.0}),
    )
    assert seen.delay_s(0.9) == pytest.approx(0.01)
    assert seen.delay_s(0.95) == pytest.approx(0.055)
    assert seen.delay_s(1.0) == pytest.approx(0.1)
    assert Measured().delay_s(0.99) == 0.0


def test_the_slope_of_memory_is_that_of_the_second_half() -> None:
    memory = [(float(t), 100.0 + (t if t < 50 else 50.0 + 0.1 * (t - 50))) for t in range(101)]
    figures = Measured(memory=memory, window_s=100.0).figures()
    assert figures["memory_slope_mb_per_min"] == pytest.approx(6.0)
    assert figures["memory_mb"] == pytest.approx(155.0)


def test_participation_and_measured_h_are_those_of_the_window() -> None:
    names = (
        "diloco_round_live_total", "diloco_round_contributions_total",
        "diloco_inner_steps_per_merge_sum", "diloco_inner_steps_per_merge_count",
    )  # fmt: skip
    before = {(name, ()): 100.0 for name in names}
    after = dict(zip(before, (300.0, 280.0, 340.0, 110.0), strict=True))
    figures = Measured(before=before, after=after).figures()
    assert figures["participation"] == pytest.approx(0.9)
    assert figures["measured_h"] == pytest.approx(24.0)


@pytest.mark.parametrize(
    ("tally", "figure", "told"),
    [
        ({"errors": {"Report TOO_MANY_STREAMS": 3}}, {}, "3 x Report TOO_MANY_STREAMS"),
        ({"refused": {"CORRUPT": 2}}, {}, "2 x refused, CORRUPT, which is not policy"),
        ({"dropped": {"QUARANTINED": 1}}, {}, "1 x dropped, QUARANTINED, which is not policy"),
        ({"dropped": {"NO_PROGRESS": 1}}, {}, "1 x dropped, NO_PROGRESS, which is not policy"),
        ({"declined": {"INTERNAL": 1}}, {}, "1 x not met, INTERNAL, which is not policy"),
        ({"failures": ["stub-001: fenced"]}, {}, "stub-001: fenced"),
        ({"digest_mismatches": 1}, {}, "1 updates were not"),
        ({}, {"participation": 0.6}, "participation"),
        ({}, {"measured_h": 30.0}, "measured H"),
        ({}, {"loop_delay_p99_ms": 900.0}, "event loop"),
        ({}, {"memory_slope_mb_per_min": 1.1}, "memory grew"),
    ],
)
def test_whatever_is_not_as_promised_is_told(
    tally: dict[str, object], figure: dict[str, float], told: str
) -> None:
    (found,) = problems(measured(**tally), GOOD | figure, 24)
    assert told in found


def test_late_and_old_is_what_pushes_may_be() -> None:
    fine = measured(dropped={"TOO_LATE": 5, "STALE_BASE": 1}, refused={"ALREADY_MERGED": 1})
    assert problems(fine, GOOD, 24) == []
    assert problems(Measured(), GOOD, 24) == ["nobody came and went"]


def test_a_push_that_does_not_come_is_blamed_on_its_process_only_where_that_was_late() -> None:
    """Ten seconds later nobody remembers."""
    lateness = Lateness()
    lateness.woken(5.0, 5.0)
    assert lateness.blame("NO_PROGRESS") == "NO_PROGRESS"
    lateness.woken(7.2, 5.1)
    assert lateness.blame("NO_PROGRESS") == LATE_ITSELF
    assert lateness.blame("QUARANTINED") == "QUARANTINED"
    (told,) = problems(measured(dropped={LATE_ITSELF: 1}), GOOD, 24)
    assert "late itself, which is not policy" in told
    lateness.woken(17.3, 17.3)
    assert lateness.sum_s == pytest.approx(0.0)
    assert lateness.blame("NO_PROGRESS") == "NO_PROGRESS"


def test_calls_that_the_synchronizer_refused_or_held_back_are_told() -> None:
    refused = ("diloco_refused_calls_total", (("method", "Report"), ("reason", "NO_PROGRESS")))
    delayed = ("diloco_delayed_messages_total", ())
    seen = measured()
    seen.before, seen.after = {refused: 2.0}, {refused: 2.0, delayed: 0.0}
    assert problems(seen, GOOD, 24) == []
    seen.after = {refused: 5.0, delayed: 1.0}
    assert problems(seen, GOOD, 24) == [
        "3 x Report was refused, NO_PROGRESS", "1 x messages were held back",
    ]  # fmt: skip


def test_a_quantile_is_a_value_that_was_there() -> None:
    assert quantile([3.0, 1.0, 2.0], 0.99) == 3.0
    assert quantile([3.0, 1.0, 2.0], 0.0) == 1.0
    assert quantile([], 0.5) == 0.0


@pytest.mark.release
@pytest.mark.asyncio
async def test_learners_go_with_and_without_a_word_and_come_back_while_rounds_go_on() -> None:
    """The same code as in the proof, against a synchronizer in this process."""
    settings = make_settings(num_learners=6, num_fragments=8, startup_wait_s=5.0, push_floor_s=5.0)
    async with serving(settings=settings) as fleet:
        tally, go, stop = Tally(), asyncio.Event(), asyncio.Event()
        plan = Plan(
            address=fleet.address, first=0, number=6, pace_s=0.1, churn_s=0.3, seed=1
        )  # fmt: skip
        stubs = asyncio.ensure_future(Stubs(plan, tally).run(go, stop))
        await fleet.committed_is(2)
        assert tally.lives == 6
        go.set()
        await until(lambda: tally.lives >= 8 or stubs.done())
        before = fleet.committed
        await fleet.committed_is(before + 2)
        stop.set()
        await asyncio.wait_for(stubs, 20.0)
        assert tally.killed >= 1
        assert tally.accepted > 0
        assert not tally.errors
        assert not tally.failures
        assert set(tally.refused) <= {"ALREADY_MERGED", "STALE_BASE"}
