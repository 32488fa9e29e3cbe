"""Gives each test real clusters of its own, so that any test can run alone."""

import contextlib
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support.clusters.control_plane import ControlPlane
from tests.support.clusters.host import GATEWAY, run
from tests.support.clusters.local import LocalCluster


@pytest.fixture(scope="session")
def _router() -> None:
    assert not run("ip", "route"), "the tests have a network namespace of their own"
    run("ip", "link", "set", "lo", "up")
    run("ip", "address", "add", f"{GATEWAY}/32", "dev", "lo")
    # Packets for a lost node vanish without an ICMP error.
    run("ip", "route", "add", "blackhole", "10.0.0.0/8")
    Path("/proc/sys/net/ipv4/ip_forward").write_text("1")


@pytest.fixture
def start_cluster(
    _router: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Callable[..., LocalCluster]]:
    """Starts a cluster and adds its context to KUBECONFIG. The first is the current context."""
    planes: list[ControlPlane] = []
    monkeypatch.setenv("KUBECACHEDIR", str(tmp_path / "cache"))
    with contextlib.ExitStack() as stack:

        def start(name: str, *, nodes: int) -> LocalCluster:
            planes.append(ControlPlane(tmp_path / name, name, len(planes) + 1))
            monkeypatch.setenv("KUBECONFIG", ":".join(str(x.kubeconfig) for x in planes))
            cluster = LocalCluster(planes[-1], nodes)
            stack.enter_context(cluster.running())
            return cluster

        yield start


@pytest.fixture
def report(capsys: pytest.CaptureFixture[str]) -> Callable[[str], None]:
    """Prints a measurement, also if the test passes."""

    def write(text: str) -> None:
        with capsys.disabled():
            sys.stdout.write(f"\n{text}\n")
            sys.stdout.flush()

    return write
