"""Where a trainer's count continues, for each kind of start."""

from dataclasses import asdict, replace

import pytest

from learner_client.core.trainer_count import (
    Count,
    Data,
    Start,
    begun,
    continued,
    is_fine_tuning,
    role_of,
)

PLAN = Count(limit=30, epoch_batches=19, step_batches=2)
BRANCH = {"parent_steps": 20, "fleet_steps": 20, "decays": True}


def resumed(recorded, start):
    """Returns the count after a restart, and whether the run gets a warning."""
    finding = role_of(recorded, start)
    return continued(recorded, start, finding.role), bool(finding.doubt)


@pytest.mark.parametrize(
    ("num_steps", "own", "facts", "place"),
    [
        (14, PLAN, {}, (14, 1, 8)),
        (14, PLAN.after(10), {}, (14, 1, 8)),
        (14, PLAN.after(20), {}, (20, 2, 0)),
        (14, PLAN.after(20), {"may_go_back": True}, (14, 1, 8)),
        (14, PLAN, {"data": Data.NEW, "counts_epochs": True}, (14, 1, 8)),
        (14, replace(PLAN, limit=9), {"data": Data.NEW, "counts_epochs": True}, (0, 0, 0)),
        (14, replace(PLAN, limit=15, epoch_batches=10), {"counts_epochs": True}, (7, 1, 4)),
        (14, replace(PLAN, epoch_batches=10), {}, (14, 1, 4)),
        (30, PLAN, {}, (30, 3, 0)),
        (30, PLAN, {"may_repeat": True}, (30, 3, 0)),
        (30, replace(PLAN, stage=1), {}, (0, 0, 0)),
    ],
    ids=[
        *(
            "restart",
            "older checkpoint",
            "newer checkpoint",
            "restored",
            "other order",
            "other data",
        ),
        *("resized in epochs", "resized in steps", "complete", "chained job", "second stage"),
    ],
)
def test_the_place_after_a_start(num_steps, own, facts, place):
    count, _ = resumed(PLAN.after(num_steps), Start(own=own, **facts))
    assert (count.step, count.epoch, count.batch) == place
    assert count.is_complete == (count.step == 30)


@pytest.mark.parametrize(
    ("limit", "facts", "step", "is_own"),
    [
        (30, {}, 24, False),
        (30, {"data": Data.NEW}, 24, False),
        (30, {"data": Data.NEW, "counts_epochs": True}, 0, True),
        (30, {"is_declared": True}, 0, True),
        (10, {}, 0, True),
        (10, {"decays": False}, 0, False),
        (22, {"run_steps": 22}, 0, False),
    ],
)
def test_a_branch_continues_the_count_unless_it_is_a_fine_tuning(limit, facts, step, is_own):
    facts, recorded = BRANCH | facts, PLAN.after(24)
    is_declared = facts.pop("is_declared", False)
    start = Start(own=replace(PLAN, limit=limit, branch_step=5), **facts)
    is_guessed = is_fine_tuning(recorded, start)
    count = begun(recorded, start, has_own_schedule=is_declared or is_guessed)
    assert (count.step, count.has_own_schedule) == (step, is_own)
    restarted, _ = resumed(count.after(3), replace(start, data=Data.LATEST))
    assert (restarted.step, restarted.has_own_schedule) == (step + 3, is_own)


THIRD = replace(PLAN, stage=2)
SHARING = replace(THIRD, is_shifted=True).after(14)
"""The count of a trainer that reads on in the data of the one before it."""


@pytest.mark.parametrize(
    ("recorded", "facts", "expected"),
    [
        (THIRD.after(14), {"data": Data.EARLIER}, (30, False)),
        (THIRD.after(14), {}, (14, False)),
        (THIRD.after(30), {"data": Data.NEW}, (0, True)),
        (PLAN.after(30), {"data": Data.NEW}, (0, True)),
        (SHARING, {}, (30, True)),
        (replace(SHARING, limit=50), {}, (30, False)),
        (SHARING, {"is_stage_stated": True}, (30, False)),
        (THIRD.after(30), {"data": Data.UNSEEN}, (30, True)),
        (replace(THIRD, stage=40).after(14), {"data": Data.NEW}, (30, True)),
        (PLAN.after(14), {"data": Data.NEW}, (14, True)),
        (PLAN.after(30), {"may_repeat": True}, (30, True)),
    ],
    ids=[
        *("from the top", "from its own stage", "from the next stage", "the next after one"),
        *("shared data", "shared data and another limit", "stated", "data of its own"),
        *("beyond the record", "other order", "chained job"),
    ],
)
def test_a_first_trainer_loses_steps_only_by_proof_or_with_a_warning(recorded, facts, expected):
    count, has_warned = resumed(recorded, Start(own=PLAN, **facts))
    assert (count.step, has_warned) == expected


def test_a_record_of_release_0_5_0_has_no_plateaus():
    assert Count.read({k: x for k, x in asdict(PLAN).items() if k != "plateaus"}) == PLAN


def test_a_record_of_a_later_release_is_read():
    assert Count.read(asdict(PLAN) | {"unknown": 1}) == PLAN
    assert Count.read({}) is None


@pytest.mark.parametrize(
    ("own", "is_warned"),
    [
        (PLAN, False),
        (replace(PLAN, limit=15, epoch_batches=10), True),
        (replace(PLAN, limit=57, epoch_batches=38), True),
    ],
)
def test_a_trainer_that_takes_no_step_warns_if_its_plan_is_not_the_completed_one(own, is_warned):
    start = Start(own=own, counts_epochs=True, decays=True)
    count, has_warned = resumed(PLAN.after(30), start)
    assert (count.is_complete, has_warned) == (True, is_warned)
