"""`diloco status --context` works wherever kubectl does: behind proxies, and with short tokens."""

import base64
import select
import socket
import socketserver
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.support.chaos.fake_cluster import FakeCluster, kubeconfig, serving
from tests.support.fleet.command_line import diloco
from tests.support.fleet.fake_admin import Admin, served
from tests.support.tls_files import Authority

pytestmark = pytest.mark.integration


@contextmanager
def configured(folder: Path) -> Iterator[tuple[dict[str, Any], Callable[[], None]]]:
    """Yields the kubeconfig of a hub with TLS, and a function that saves it and asks the hub."""
    authority, hub = Authority(folder), FakeCluster()
    own, tls = authority.server(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(own.cert, own.key)
    hub.end("synchronizer-1")
    with kubeconfig(folder, hub) as file, serving(hub, tls) as url, served(Admin("leading")) as pod:
        hub.ports["synchronizer-0"] = int(pod.rpartition(":")[2])
        config = yaml.safe_load(file.read_text())
        config["clusters"][0]["cluster"] = {
            "server": url,
            "certificate-authority": str(authority.ca),
        }

        def ask() -> None:
            file.write_text(yaml.safe_dump(config))
            done = diloco("status", "--context=fake")
            assert (done.exit_code, done.stderr) == (0, "")

        yield config, ask


def with_password(near: socket.socket) -> bool:
    is_admitted = base64.b64encode(b"me:secret") in near.recv(4096)
    near.sendall(b"HTTP/1.1 %s\r\n\r\n" % (b"200 OK" if is_admitted else b"407 No"))
    return is_admitted


def with_socks(near: socket.socket) -> bool:
    is_socks = near.recv(256).startswith(b"\5")
    near.sendall(b"\5\0")
    near.recv(256)
    near.sendall(b"\5\0\0\1" + bytes(6))
    return is_socks


@pytest.mark.parametrize(
    ("scheme", "greet"), [("http://me:secret@", with_password), ("socks5://", with_socks)]
)
def test_the_cluster_is_reached_only_through_its_proxy(tmp_path, scheme, greet):
    def tunnel(near: socket.socket, *_: object) -> None:
        with suppress(OSError), socket.create_connection(("127.0.0.1", port)) as far:
            is_admitted = greet(near)
            while is_admitted and (
                data := (x := select.select([near, far], [], [])[0][0]).recv(9999)
            ):
                (far if x is near else near).sendall(data)

    with (
        configured(tmp_path) as (config, ask),
        socketserver.ThreadingTCPServer(("127.0.0.1", 0), tunnel) as proxy,
        socket.socket() as deaf,
    ):
        cluster = config["clusters"][0]["cluster"]
        port = int(cluster["server"].rpartition(":")[2])
        deaf.bind(("127.0.0.1", 0))
        cluster["server"] = f"https://127.0.0.1:{deaf.getsockname()[1]}"
        cluster["proxy-url"] = f"{scheme}127.0.0.1:{proxy.server_address[1]}"
        threading.Thread(target=proxy.serve_forever, args=(0.01,), daemon=True).start()
        try:
            ask()
        finally:
            proxy.shutdown()


def test_a_short_lived_token_is_not_fetched_for_every_request(tmp_path):
    version = "client.authentication.k8s.io/v1beta1"
    end = f"{datetime.now(UTC) + timedelta(minutes=4):%FT%TZ}"
    credential = (
        f'{{"apiVersion": "{version}", "kind": "ExecCredential", '
        f'"status": {{"token": "mine", "expirationTimestamp": "{end}"}}}}'
    )
    arguments = ["-c", 'echo >>"$0"; echo "$1"', str(tmp_path / "calls"), credential]
    with configured(tmp_path) as (config, ask):
        plugin = {"apiVersion": version, "command": "sh", "args": arguments}
        config["users"][0]["user"] = {"exec": plugin}
        ask()
    # Once for the API and once for the port. A cloud's wrapper of kubectl adds a run to each.
    assert 2 <= len((tmp_path / "calls").read_text()) <= 4
