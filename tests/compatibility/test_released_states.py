"""A release's checkpoints continue every loader, and give each rank its own optimizer state."""

import contextlib

import pytest

from tests.compatibility.record_states import NUM_SAMPLES, RANK_STATES, train_on_loaders
from tests.compatibility.versions import NEWEST, in_ci, recorded, unpack
from tests.support.learner import state_cases
from tests.support.learner.island_ranks import Job


@pytest.mark.parametrize("release", in_ci("0.4.0", NEWEST, first="0.4.0"))
def test_every_loader_finishes_its_second_epoch(release, tmp_path):
    before = unpack(recorded(release) / "states.tar.xz", tmp_path)["loaders"]
    after = train_on_loaders(tmp_path / "loaders", 6)
    for name in before:
        assert sorted(before[name][NUM_SAMPLES:] + after[name]) == list(range(NUM_SAMPLES)), name


@pytest.mark.integration
@pytest.mark.parametrize("release", in_ci(NEWEST, first="0.4.0"))
def test_every_rank_restores_the_state_that_only_it_had(release, tmp_path):
    readings = unpack(recorded(release) / "states.tar.xz", tmp_path)
    with contextlib.closing(Job(state_cases.__name__, tmp_path)) as job:
        for way in RANK_STATES:
            restored = job.run(state_cases.restart, way, str(tmp_path / way), 0)
            assert restored == [x | {"source": "checkpoint"} for x in readings[way]], way
            assert restored[0]["state"] != restored[1]["state"]
