"""Where a trainer's count continues, for each kind of start."""

from dataclasses import asdict, replace

import pytest

from learner_client.integrations.count import Count, Start, continued

PLAN = Count(limit=30, epoch_batches=19, step_batches=2)
BRANCH = {"parent_steps": 20, "fleet_steps": 20, "decays": True}


@pytest.mark.parametrize(
    ("num_steps", "own", "facts", "place"),
    [
        (14, PLAN, {}, (14, 1, 8)),
        (14, PLAN.after(10), {}, (14, 1, 8)),
        (14, PLAN.after(20), {}, (20, 2, 0)),
        (14, PLAN, {"is_same_data": False, "counts_epochs": True}, (14, 1, 8)),
        (14, replace(PLAN, limit=9), {"is_same_data": False, "counts_epochs": True}, (0, 0, 0)),
        (14, replace(PLAN, limit=15, epoch_batches=10), {"counts_epochs": True}, (7, 1, 4)),
        (14, replace(PLAN, epoch_batches=10), {}, (14, 1, 4)),
        (30, PLAN, {}, (30, 3, 0)),
        (30, PLAN, {"may_repeat": True}, (0, 0, 0)),
        (30, replace(PLAN, stage=1), {}, (0, 0, 0)),
    ],
    ids=[
        *("restart", "older checkpoint", "newer checkpoint", "other order", "other data"),
        *("resized in epochs", "resized in steps", "complete", "chained job", "second stage"),
    ],
)
def test_the_place_after_a_start(num_steps, own, facts, place):
    count = continued(PLAN.after(num_steps), Start(own=own, **facts))
    assert (count.step, count.epoch, count.batch) == place
    assert count.is_complete == (count.step == 30)


@pytest.mark.parametrize(
    ("limit", "facts", "step", "is_own"),
    [
        (30, {}, 24, False),
        (30, {"is_same_data": False}, 24, False),
        (30, {"is_same_data": False, "counts_epochs": True}, 0, True),
        (30, {"branch_schedule": "own"}, 0, True),
        (10, {}, 0, True),
        (10, {"decays": False}, 0, False),
        (22, {"run_steps": 22}, 0, False),
    ],
)
def test_a_branch_continues_the_count_unless_it_is_a_fine_tuning(limit, facts, step, is_own):
    start = Start(own=replace(PLAN, limit=limit, branch_step=5), **BRANCH | facts)
    count = continued(PLAN.after(24), start)
    assert (count.step, count.has_own_schedule) == (step, is_own)
    restarted = continued(count.after(3), replace(start, is_same_data=True))
    assert (restarted.step, restarted.has_own_schedule) == (step + 3, is_own)


def test_a_record_of_a_later_release_is_read():
    assert Count.read(asdict(PLAN) | {"unknown": 1}) == PLAN
    assert Count.read({}) is None
