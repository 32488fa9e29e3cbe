"""Shared fixtures: a fake container engine and a fake cluster."""

from collections.abc import Iterator
from typing import Any, cast

import pytest

from diloco_fleet.admin.kubernetes.cluster import Cluster
from diloco_fleet.chaos.docker import links
from diloco_fleet.chaos.docker.injector import DockerInjector
from diloco_fleet.chaos.kubernetes.injector import KubernetesInjector
from tests.support.chaos.fake_cluster import NOWHERE, FakeCluster, cluster_of
from tests.support.chaos.fake_engine import PROJECT, FakeEngine, FakeHold, FakeHost


@pytest.fixture
def engine() -> FakeEngine:
    return FakeEngine()


@pytest.fixture
def host(engine: FakeEngine) -> FakeHost:
    return FakeHost(engine)


@pytest.fixture
def injector(engine: FakeEngine, host: FakeHost, monkeypatch: pytest.MonkeyPatch) -> DockerInjector:
    monkeypatch.setattr(links, "PacketDelay", FakeHold)
    return DockerInjector(cast("Any", engine), PROJECT, host)


@pytest.fixture
def fake() -> FakeCluster:
    return FakeCluster()


@pytest.fixture
def cluster(fake: FakeCluster) -> Iterator[Cluster]:
    with cluster_of(fake) as made:
        yield made


@pytest.fixture
def pod_injector(cluster: Cluster) -> Iterator[KubernetesInjector]:
    """Returns an injector for the pods of `fake`."""
    with KubernetesInjector([cluster], NOWHERE) as made:
        yield made
