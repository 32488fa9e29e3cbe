"""A learner behind a real nginx: its defaults are explained, and the documented settings work."""

import contextlib
import os
import re
import shutil
import socket
import subprocess
from pathlib import Path

import pytest
from torch import nn

from benchmarks.harness.polling import wait_for
from decoupled_diloco.errors import DilocoError, Reason
from diloco_fleet.local.plan import free_ports
from learner_client import Learner, State
from tests.support.learner.served_synchronizer import served

pytestmark = [
    pytest.mark.release,
    pytest.mark.skipif(shutil.which("nginx") is None, reason="make test-services provides nginx"),
]

GUIDE = (Path(__file__).parents[3] / "docs/proxies.md").read_text()
(DOCUMENTED,) = re.findall(r"```nginx\n(.*?)```", GUIDE, re.DOTALL)


def without(directive):
    changed = re.sub(directive, "", DOCUMENTED)
    assert changed != DOCUMENTED
    return changed


@contextlib.contextmanager
def nginx(folder, server, upstream):
    """Runs nginx with one server block, and yields its address."""
    (port,) = free_ports(0)
    server = server.replace("listen 50051", f"listen 127.0.0.1:{port}")
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    paths = "".join(f"{kind}_temp_path {folder}/{kind};" for kind in kinds)
    (folder / "nginx.conf").write_text(
        f"{'user root;' if os.geteuid() == 0 else ''} daemon off; master_process off;"
        f"pid {folder}/pid; events {{}} http {{ access_log off; {paths}"
        f"{server.replace('synchronizer:50051', upstream)} }}"
    )

    def listens():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    log = folder / "nginx.log"
    with subprocess.Popen(["nginx", "-e", log, "-c", folder / "nginx.conf"]) as process:
        try:
            wait_for(listens, "nginx", ended=lambda: log.read_text() if process.poll() else "")
            yield f"127.0.0.1:{port}"
        finally:
            process.kill()


def join(address, timeout_s):
    """Each fragment of the model is above nginx's default limit of 1 MiB."""
    model = nn.Sequential(*(nn.Linear(750, 750, bias=False) for _ in range(3)))
    return Learner(model, learner_id="a", address=address, join_timeout_s=timeout_s)


def test_a_learner_joins_with_the_documented_settings(tmp_path):
    with (
        served() as running,
        nginx(tmp_path, DOCUMENTED, running.address) as address,
        join(address, 60) as learner,
    ):
        assert learner.status.state is State.TRAINING


@pytest.mark.parametrize(
    ("server", "words"),
    [
        (without("client_max_body_size 0;"), "proxy.*client_max_body_size 0"),
        (without(" http2"), "answers in HTTP/1.*enable HTTP/2 in the proxy"),
        (DOCUMENTED.replace("grpc_pass synchronizer:50051", "return 502"), "cannot reach"),
    ],
    ids=["size", "http1", "upstream"],
)
def test_the_error_names_the_setting_that_is_missing(tmp_path, server, words):
    with (
        served() as running,
        nginx(tmp_path, server, running.address) as address,
        pytest.raises(DilocoError, match=words) as caught,
        join(address, 5),
    ):
        pass
    assert caught.value.reason in {Reason.OVERSIZED, Reason.UNAVAILABLE}
    assert not re.search("http2 header|RST_STREAM|ipv4:", str(caught.value))
