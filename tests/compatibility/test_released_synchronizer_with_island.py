"""An island trains under a release's synchronizer as one process does, with or without parts."""

from __future__ import annotations

import contextlib

import pytest

from diloco_fleet.local.plan import free_ports
from learner_client import Learner
from tests.support.learner import parallel_cases as cases
from tests.support.learner.island_ranks import Job

pytestmark = pytest.mark.release

NUM_ROUNDS = 4


@contextlib.contextmanager
def serving(source, folder):
    folder.mkdir()
    [port] = free_ports(0)
    with source.start(
        *("synchronizer_server.cli", "serve", "--address", f"127.0.0.1:{port}", "--store", "store"),
        *("--num-learners", 1, "--num-fragments", 3, "--overlap", 1, "--sync-interval", 1),
        *("--codec-up", "int4+zstd", "--codec-down", "int4+zstd", "--push-floor-s", 30),
        log=folder / "synchronizer.log",
    ):
        yield f"127.0.0.1:{port}"


def test_rank_0_relays_the_bits_of_one_process(sources, tmp_path):
    model = cases.plain_model()
    with (
        serving(sources["released"], tmp_path / "one") as address,
        Learner(model, learner_id="one", address=address) as learner,
    ):
        expected = cases.rounds_of(learner, model, NUM_ROUNDS)
    with (
        serving(sources["released"], tmp_path / "island") as address,
        contextlib.closing(Job(cases.__name__, tmp_path)) as job,
    ):
        job.run(cases.enter, "tensor", address, {})
        assert job.run(cases.rounds, NUM_ROUNDS) == [expected] * 4
        job.run(cases.leave)
