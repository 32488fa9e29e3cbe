"""A sampler shows at its start what is wrong with the later stages and epochs of its mixture."""

import contextlib
import functools
import logging
import math
import re
from itertools import islice
from unittest import mock

import pytest

from decoupled_diloco.values.endings import RunProgress
from learner_client import Learner, UsageError
from learner_client.integrations.loading import FleetBatchSampler
from tests.support.learner.learner_kit import alone, make_model, make_settings

SOURCES = {"web": 4000, "code": 2000, "books": 1000}
FIRST_BOOK = 6000


def staged(last, first=(("web", 0.7), ("code", 0.3))):
    return lambda progress: dict(first) if progress < 0.8 else last


def make_learner(**run):
    settings = make_settings(**{"total_global_steps": 0, "total_tokens": 10_000} | run)
    return alone(make_model(), settings=settings)


@contextlib.contextmanager
def standing_at(num_tokens, branch_tokens=0, **run):
    """Yields a learner of a run with 10,000 tokens, which may be a branch."""
    progress = RunProgress(20, 0, num_tokens, 10_000, 10 * bool(branch_tokens), branch_tokens)
    view = Learner._view.fget
    moved = property(lambda learner: view(learner)._replace(progress=progress))
    with mock.patch.object(Learner, "_view", moved), make_learner(**run) as learner:
        yield learner


def test_a_misspelt_name_in_the_last_stage_is_refused_before_the_first_step():
    build = functools.partial(FleetBatchSampler, weights=staged({"web": 0.2, "book": 0.8}))
    refusal = r"'book' has a weight at progress 80\..*the source 'books' never has one"
    early = build(learner := make_learner(), SOURCES, 4)
    with learner:
        with pytest.raises(UsageError, match=refusal):
            build(learner, SOURCES, 4)
        with pytest.raises(UsageError, match=refusal):
            next(iter(early))


@pytest.mark.parametrize(
    ("weights", "fault"),
    [
        (staged({"math": 1}), "'math' has a weight but is no source"),
        (staged({"web-v2": 1}), "'web-v2' has a weight but is no source"),
        (staged({"books2": 1}), "'books2' has a weight but is no source"),
        (staged({"books_hq": 1}), "'books_hq' has a weight but is no source"),
        (staged({"web": 0}), "add up to 0"),
        (staged(None), "TypeError"),
        (lambda progress: [{"web": 1}][int(progress / 0.8)], "IndexError"),
    ],
)
def test_any_other_fault_of_a_later_stage_warns_because_another_sampler_may_take_over(
    caplog, weights, fault
):
    with make_learner() as learner:
        assert len(next(iter(FleetBatchSampler(learner, SOURCES, 4, weights=weights)))) == 4
    assert len(re.findall(rf"STAGES_NOT_FITTED.* at progress 80\..*{fault}", caplog.text)) == 1


def test_past_stages_the_very_end_and_a_sampler_that_is_not_due_are_left_alone(caplog):
    with standing_at(9000) as learner:
        weights = staged({"web": 1}, first={"book": 1})
        next(iter(FleetBatchSampler(learner, SOURCES, 4, weights=weights)))
    with make_learner() as learner:
        FleetBatchSampler(learner, SOURCES, 4, weights=lambda x: [{"web": 1}][int(x)])
        FleetBatchSampler(learner, {"books": 1000}, 4, weights=staged({"books": 1}))
    assert "STAGES_NOT_FITTED" not in caplog.text


def test_a_later_sampler_warns_at_once_of_a_source_with_another_length(caplog):
    with make_learner() as learner:
        FleetBatchSampler(learner, SOURCES, 4)
        FleetBatchSampler(learner, {"web": 4000, "math": 7}, 4)
        assert "STAGES_NOT_FITTED" not in caplog.text
        FleetBatchSampler(learner, {"code": 50}, 4)
    assert "STAGES_NOT_FITTED: source 'code' has 50 samples here and 2,000" in caplog.text


def test_a_function_that_fills_its_own_dictionary_is_checked(caplog):
    def weights(progress):
        shares = {"web": 0.7, "code": 0.3}
        shares["books" if progress < 0.6 else "boks"] = math.sqrt(progress)
        return shares

    with make_learner() as learner:
        FleetBatchSampler(learner, SOURCES, 4, weights=weights)
    assert re.search(r"STAGES_NOT_FITTED.* at progress 60\..*'boks' has a weight", caplog.text)


@pytest.mark.parametrize(
    "case",
    [
        ("own", staged({"books": 1}), None, True),
        ("own", staged({"books": 1}), 0, False),
        ("own", staged({"books": 1}), 0.7, False),
        ("own", staged({"books": 1}), 0.76, True),
        ("parent", staged({"books": 1}), None, False),
        ("parent", staged({"books": 1}), 1, True),
    ],
)
def test_a_cool_down_keeps_the_last_stage_unless_it_says_where_its_stages_begin(caplog, case):
    schedule, weights, branch_progress, has_books = case
    with standing_at(6000, branch_tokens=5000, branch_schedule=schedule) as learner:
        options = {"weights": weights, "branch_progress": branch_progress}
        batch = next(iter(FleetBatchSampler(learner, SOURCES, 4, **options)))
    assert (min(batch) >= FIRST_BOOK) == has_books
    assert "STAGES_NOT_FITTED" not in caplog.text


def test_a_branch_on_other_sources_goes_through_its_own_stages():
    with standing_at(6000, branch_tokens=5000, branch_schedule="own") as learner:
        next(iter(FleetBatchSampler(learner, {"parent": 100}, 4)))
        batch = next(iter(FleetBatchSampler(learner, SOURCES, 4, weights=staged({"books": 1}))))
    assert max(batch) < FIRST_BOOK


def test_a_run_that_is_no_branch_ignores_branch_progress_unless_that_is_invalid():
    build = functools.partial(FleetBatchSampler, weights=staged({"books": 1}))
    with make_learner() as learner:
        assert max(next(iter(build(learner, SOURCES, 4, branch_progress=1)))) < FIRST_BOOK
        for invalid in (-0.1, 80, float("nan"), "1"):
            with pytest.raises(UsageError, match="from 0 to 1"):
                build(learner, SOURCES, 4, branch_progress=invalid)


def train_briefly(lengths, weights, **run):
    """Takes steps of two batches of 4 samples, which have 40 tokens, and reads 5 batches ahead."""
    with make_learner(num_learners=2, **run) as learner:
        batches = iter(FleetBatchSampler(learner, lengths, 4, weights=weights))
        list(islice(batches, 5))
        for _ in range(11):
            list(islice(batches, 2))
            learner.step(num_tokens=40)


@pytest.mark.parametrize(
    "run",
    [
        {"total_tokens": 10**7},
        {"total_tokens": 0, "total_global_steps": 62_500, "num_fragments": 2, "sync_interval": 4},
    ],
)
def test_the_first_steps_forecast_the_epochs_of_a_source_that_only_the_last_stage_reads(
    caplog, run
):
    caplog.set_level(logging.INFO)
    weights = staged({"web": 1, "math": 1}, first={"web": 1})
    train_briefly({"web": 3_600_000, "math": 10_000, "unused": 5}, weights, overlap=1, **run)
    assert caplog.text.count("rest of the run: 20.00 of math, 0.50 of web\n") == 1
    assert re.search(r"SOURCE_REPEATS.*: 20\.00 of math;", caplog.text)


@pytest.mark.parametrize(
    ("lengths", "weights"),
    [(100, None), (SOURCES, None), ({"web": 10**7, "math": 10**5}, {"web": 9, "math": 1})],
)
def test_few_epochs_or_as_many_of_all_data_raise_no_warning(caplog, lengths, weights):
    caplog.set_level(logging.INFO)
    train_briefly(lengths, weights, total_tokens=10**7)
    assert "forecast of the epochs" in caplog.text
    assert "SOURCE_REPEATS" not in caplog.text
