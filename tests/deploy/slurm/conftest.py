"""The cluster that all Slurm tests share."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from benchmarks.harness.polling import wait_for
from tests.deploy.slurm.cluster import STATE, print_logs, running_cluster
from tests.support.clusters.host import run


@pytest.fixture(scope="session")
def cluster() -> Iterator[None]:
    if "SLURM_SANDBOX" not in os.environ:
        pytest.skip("run make test-slurm")
    with running_cluster():
        yield


@pytest.fixture
def folder(cluster: None, tmp_path: Path) -> Iterator[Path]:
    """The shared folder of a test's jobs."""
    yield tmp_path
    run("scancel", "--partition=main")
    print_logs(STATE)
    print_logs(tmp_path)
    wait_for(lambda: not run("squeue", "--noheader"), "all jobs are gone")
