"""The checkpoints and states that a release's islands wrote open with the same values."""

import contextlib

import pytest

from tests.compatibility import record_checkpoints
from tests.compatibility.record_checkpoints import ISLANDS, continue_island, restart
from tests.compatibility.versions import NEWEST, in_ci, recorded, unpack
from tests.support.learner.island_ranks import Job


@pytest.fixture(params=in_ci("0.3.0", NEWEST, first="0.3.0"))
def readings(request, tmp_path):
    """Unpacks the files into ``tmp_path``. An island has a reading for each rank."""
    return unpack(recorded(request.param) / "checkpoint-2/files.tar.xz", tmp_path)


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    with contextlib.closing(
        Job(record_checkpoints.__name__, tmp_path_factory.mktemp("job"))
    ) as job:
        yield job


@pytest.mark.parametrize("writer", ["plain", "fsdp", "ddp"])
def test_a_single_process_restores_a_checkpoint(readings, writer, tmp_path):
    expected = readings[writer] if writer == "plain" else readings[writer][0]
    assert restart("plain", str(tmp_path / writer), 0) == expected


@pytest.mark.integration
@pytest.mark.parametrize("kind", ISLANDS)
def test_every_rank_restores_its_own_state(readings, job, kind, tmp_path):
    assert job.run(restart, kind, str(tmp_path / kind), 0) == readings[kind]


@pytest.mark.integration
def test_an_island_continues_from_its_state_dict(readings, job, tmp_path):
    assert job.run(continue_island, str(tmp_path / "state.safetensors"), 0) == readings["state"]
