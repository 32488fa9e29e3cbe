"""The fleet that all cluster tests share, and its watcher."""

import os
import signal
from collections.abc import Iterator
from types import FrameType

import pytest

from tests.deploy.k8s.cluster import Cluster
from tests.deploy.k8s.watcher import Watcher


def _interrupt(_signal: int, _frame: FrameType | None) -> None:
    raise KeyboardInterrupt


@pytest.fixture(scope="session", autouse=True)
def _nodes_are_opened_again() -> Iterator[None]:
    """Uncordons the nodes even if SIGTERM stops the tests, as their script does."""
    before = signal.signal(signal.SIGTERM, _interrupt)
    yield
    signal.signal(signal.SIGTERM, before)


@pytest.fixture(scope="session")
def fleet() -> Cluster:
    """Redis, two synchronizers, three learners, an evaluator: applied, and started once.

    Where that fails it does for every test at once, with the same words.
    """
    cluster = Cluster(os.environ["K8S_NAMESPACE"])
    cluster.apply()
    cluster.wait_started()
    return cluster


@pytest.fixture(scope="session")
def watcher(fleet: Cluster) -> Iterator[Watcher]:
    """Watches from its first use to the end."""
    watching = Watcher(fleet)
    watching.start()
    yield watching
    watching.stop()
