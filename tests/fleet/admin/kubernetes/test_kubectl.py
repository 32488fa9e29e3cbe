"""The real kubectl carries requests and ports to a fake cluster, and ends with its caller."""

import os
import signal
import socket
import socketserver
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import psutil
import pytest

from benchmarks.harness.polling import wait_for
from decoupled_diloco.errors import Reason, UsageError
from diloco_fleet.admin.kubernetes.cluster import open_cluster
from diloco_fleet.admin.kubernetes.kubectl import Forward
from tests.support.chaos.fake_cluster import NAMESPACE, FakeCluster, kubeconfig
from tests.support.messages import raises

pytestmark = pytest.mark.integration

POD = "synchronizer-0"


@pytest.fixture
def fake(tmp_path: Path) -> Iterator[FakeCluster]:
    with kubeconfig(tmp_path, made := FakeCluster()):
        yield made


class Shout(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        self.request.sendall(self.request.recv(1024).upper())


def answer_at(address: str) -> bytes:
    """Returns nothing if the connection is refused or ends."""
    host, port = address.split(":")
    with suppress(ConnectionError), socket.create_connection((host, int(port)), 60) as near:
        near.sendall(b"hello")
        return near.recv(1024)
    return b""


def test_a_port_outlives_its_pod_and_ends_with_the_block(fake: FakeCluster) -> None:
    before = psutil.Process().children()
    with (
        socketserver.TCPServer(("127.0.0.1", 0), Shout) as server,
        closing(open_cluster(NAMESPACE)) as cluster,
        Forward(cluster, POD, 50051) as forward,
    ):
        assert forward.wait() == ""
        assert answer_at(forward.address) == b"", "the pod's port is closed, which ends kubectl"
        threading.Thread(target=server.handle_request, daemon=True).start()
        fake.ports[POD] = server.server_address[1]
        assert wait_for(lambda: answer_at(forward.address), "an answer") == b"HELLO"
    assert set(psutil.Process().children()) <= set(before)


def test_a_pod_that_does_not_run_is_named(fake: FakeCluster) -> None:
    fake.pod(POD)["status"]["phase"] = "Pending"
    with closing(open_cluster(NAMESPACE)) as cluster, Forward(cluster, POD, 1) as forward:
        assert "Pending" in forward.wait()


@pytest.mark.usefixtures("fake")
def test_kubectl_ignores_ctrl_c_and_ends_when_its_caller_is_killed() -> None:
    script = f"""
import signal
from diloco_fleet.admin.kubernetes.cluster import open_cluster
cluster = open_cluster("{NAMESPACE}")
signal.signal(signal.SIGINT, lambda *_: print(len(cluster.pods()), flush=True))
print(flush=True)
while True: signal.pause()
"""
    command = (sys.executable, "-c", script)
    with subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True) as caller:
        try:
            caller.stdout.readline()
            children = psutil.Process(caller.pid).children(recursive=True)
            os.killpg(caller.pid, signal.SIGINT)
            assert caller.stdout.readline() == b"6\n"
        finally:
            caller.kill()

    def has_ended(process: psutil.Process) -> bool:
        with suppress(psutil.NoSuchProcess):
            return process.status() == psutil.STATUS_ZOMBIE
        return True

    assert children
    wait_for(lambda: all(map(has_ended, children)), "kubectl has ended")


@pytest.mark.usefixtures("fake")
def test_an_unknown_context_or_a_missing_kubectl_gets_the_remedy(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    with raises(Reason.ENGINE_UNAVAILABLE, "nowhere", "--context", kind=UsageError):
        open_cluster(NAMESPACE, "nowhere")
    monkeypatch.setenv("PATH", str(tmp_path))
    with raises(Reason.ENGINE_UNAVAILABLE, "not found", "install kubectl", kind=UsageError):
        open_cluster(NAMESPACE)
