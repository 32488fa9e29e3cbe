"""The kernel tells a server which account a connection on loopback comes from."""

import os
import socket
import struct
import sys
from unittest import mock

import pytest

from decoupled_diloco.security import accounts
from decoupled_diloco.security.accounts import is_own

OTHER_UID = 54321
on_linux = pytest.mark.skipif(sys.platform != "linux", reason="it needs sock_diag")


@pytest.fixture(params=["127.0.0.1", "::ffff:127.0.0.1", "::1"])
def connection(request):
    """A client's socket, and the two ends as the server sees them."""
    host = request.param.removeprefix("::ffff:")
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        server = socket.create_server((host, 0), family=family)
    except OSError:
        pytest.skip("this machine has no IPv6")
    with server, socket.create_connection((request.param, server.getsockname()[1])) as client:
        accepted, peer = server.accept()
        with accepted:
            yield client, (peer[:2], server.getsockname()[:2])


@on_linux
def test_the_owner_is_admitted_and_another_account_is_not(connection, monkeypatch):
    client, ends = connection
    monkeypatch.delattr(accounts, "_search")
    assert is_own(*ends) is True
    if os.geteuid():
        monkeypatch.setattr(os, "geteuid", lambda: OTHER_UID)
    else:
        os.fchown(client.fileno(), OTHER_UID, -1)
    assert is_own(*ends) is False


@on_linux
@pytest.mark.parametrize("resets", [False, True])
def test_a_closed_socket_does_not_pass_for_roots(connection, resets):
    client, ends = connection
    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", resets, 0))
    client.close()
    assert is_own(*ends) is None


@on_linux
def test_a_listener_on_the_clients_port_is_not_the_client(connection):
    _, (_, server) = connection
    with socket.create_server(("127.0.0.1", 0)) as listener:
        assert is_own(listener.getsockname(), ("127.0.0.1", server[1])) is not True


def test_without_sock_diag_the_client_is_found_among_the_accounts_processes(
    connection, monkeypatch
):
    client, ends = connection
    monkeypatch.delattr(socket, "AF_NETLINK", raising=False)
    monkeypatch.setattr("psutil.pids", lambda: [os.getpid()])
    assert is_own(*ends) is True
    with mock.patch("psutil.Process.uids", return_value=mock.Mock(effective=OTHER_UID)):
        assert is_own(*ends) is False
    client.close()
    assert is_own(*ends) is False
