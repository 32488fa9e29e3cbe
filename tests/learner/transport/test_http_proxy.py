"""A learner whose only way out is an HTTP proxy, here a real Tinyproxy."""

import contextlib
import shutil
import socket
import subprocess

import pytest

from benchmarks.harness.polling import wait_for
from decoupled_diloco.errors import DilocoError
from decoupled_diloco.security.credentials import Security
from diloco_fleet.local.plan import free_ports
from learner_client import Learner
from tests.support.learner.learner_kit import make_model
from tests.support.learner.served_synchronizer import served

pytestmark = [
    pytest.mark.release,
    pytest.mark.skipif(not shutil.which("tinyproxy"), reason="needs the package tinyproxy-bin"),
]

# The proxy resolves this short form of 127.0.0.1, and the learner takes it for another machine.
REMOTE_HOST = "127.1"


@contextlib.contextmanager
def tinyproxy(folder, allowed_port):
    """Runs a proxy that needs a password and tunnels to one port. Yields its address."""
    (port,) = free_ports(0)
    lines = (
        *(f"Port {port}", "Listen 127.0.0.1", "Timeout 600", f'LogFile "{folder}/proxy.log"'),
        *("BasicAuth site secret", f"ConnectPort {allowed_port}"),
    )
    (folder / "proxy.conf").write_text("\n".join(lines) + "\n")

    def listens():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen(["tinyproxy", "-d", "-c", folder / "proxy.conf"]) as process:
        try:
            wait_for(listens, "tinyproxy")
            yield f"127.0.0.1:{port}"
        finally:
            process.kill()


@pytest.fixture
def join(monkeypatch):
    def create(port, proxy, timeout_s):
        for name in ("grpc_proxy", "no_grpc_proxy", "no_proxy"):
            monkeypatch.delenv(name, raising=False)
        monkeypatch.setenv("https_proxy", f"http://{proxy}")
        return Learner(
            make_model(),
            learner_id="a",
            address=f"{REMOTE_HOST}:{port}",
            security=Security(insecure=True),
            join_timeout_s=timeout_s,
        )

    return create


def test_a_learner_seeds_and_reports_through_the_proxy(tmp_path, join):
    with served() as running:
        port = running.address.rpartition(":")[2]
        with tinyproxy(tmp_path, port) as proxy, join(port, f"site:secret@{proxy}", 60) as learner:
            learner.step(num_tokens=1)
            running.wait(lambda: running.service.steps)
            assert learner.status.online
    assert f"CONNECT {REMOTE_HOST}:{port}" in (tmp_path / "proxy.log").read_text()


@pytest.mark.parametrize(
    ("login", "is_allowed", "words"),
    [("site:secret@", False, "403.*port"), ("", True, "407.*password")],
    ids=["port", "password"],
)
def test_a_refusal_of_the_proxy_is_explained(tmp_path, join, login, is_allowed, words):
    with served() as running:
        port = running.address.rpartition(":")[2]
        with (
            tinyproxy(tmp_path, port if is_allowed else 443) as proxy,
            pytest.raises(DilocoError, match=words),
            join(port, login + proxy, 3),
        ):
            pass
