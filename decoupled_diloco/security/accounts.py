"""Finds out whether a connection on loopback comes from this process's own account.

The kernel knows who owns the client's socket, so a client needs no credential. An SSH tunnel counts
as the account that it has logged in to. Root is admitted too: it can read every file anyway, and
``kubectl port-forward`` connects as root.
"""

import contextlib
import functools
import ipaddress
import os
import socket
import struct
from typing import Final

import psutil

from decoupled_diloco.errors import DilocoError, Reason

Endpoint = tuple[str, int]
"""An IP address and a TCP port."""

# The messages of sock_diag(7).
_NETLINK_SOCK_DIAG: Final = 4
_SOCK_DIAG_BY_FAMILY: Final = 20
_NLM_F_REQUEST: Final = 1
_ANY_COOKIE: Final = b"\xff" * 8
_HEADER: Final = struct.Struct("=IHH8x")  # length, type, flags
_REQUEST: Final = struct.Struct("=BB6x2s2s16s16s4x8s")  # family, protocol, ports, hosts, cookie
_RESPONSE: Final = struct.Struct("=6x2s56xII")  # the peer's port, uid, inode

_recent_clients: dict[int, None] = {}
"""The ids of the processes in which `_search` has found a client."""


def is_own(client: Endpoint, server: Endpoint) -> bool | None:
    """Whether this account or root holds the client's end; None if the client has closed it."""
    with contextlib.suppress(AttributeError, OSError):  # macOS, or a sandbox without sock_diag
        if (uid := _ask_linux(client, server)) is not None:
            return uid in (0, os.geteuid())
        # A kernel that cannot look up TCP sockets would not find the listening one either.
        if _ask_linux(server, (server[0], 0)) is not None:
            return None
    return _search(client, server)


def require_own(client: Endpoint, server: Endpoint) -> None:
    """Refuses a client unless it `is_own`.

    Raises:
        DilocoError: PERMISSION_DENIED, or UNAVAILABLE if the client has closed its end.
    """
    if not (found := is_own(client, server)):
        raise DilocoError(
            Reason.UNAVAILABLE if found is None else Reason.PERMISSION_DENIED,
            f"port {server[1]} admits only the account that serves it (uid {os.geteuid()}); use "
            "that account, or start the server with TLS, or with --insecure to admit everybody",
        )


def _ask_linux(client: Endpoint, server: Endpoint) -> int | None:
    """Returns the uid of the open socket that connects two ends. A listener's peer has port 0."""
    source, target = _address(client[0]), _address(server[0])
    request = _REQUEST.pack(
        socket.AF_INET if source.version == 4 else socket.AF_INET6,
        socket.IPPROTO_TCP,
        client[1].to_bytes(2),
        server[1].to_bytes(2),
        source.packed,
        target.packed,
        _ANY_COOKIE,
    )
    header = _HEADER.pack(_HEADER.size + _REQUEST.size, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel:
        kernel.send(header + request)
        response = kernel.recv(8192, socket.MSG_DONTWAIT)  # The kernel answers during `send`.
    if _HEADER.unpack_from(response)[1] != _SOCK_DIAG_BY_FAMILY:
        return None
    peer_port, uid, inode = _RESPONSE.unpack_from(response, _HEADER.size)
    # The remains of a closed socket have no inode, and appear to be root's. Without any remains,
    # the kernel answers with whichever socket listens on the client's port.
    return uid if inode and int.from_bytes(peer_port) == server[1] else None


def _search(client: Endpoint, server: Endpoint) -> bool:
    """Looks for the client's socket in this account's processes, recent clients first."""
    wanted = [(_address(host), port) for host, port in (client, server)]
    for pid in (*_recent_clients, *reversed(psutil.pids())):
        try:
            process = psutil.Process(pid)
            if process.uids().effective not in (0, os.geteuid()):
                continue
            ends = [(x.laddr, x.raddr) for x in process.net_connections("tcp") if x.raddr]
        except psutil.Error:
            _recent_clients.pop(pid, None)
            continue
        if any([(_address(x.ip), x.port) for x in pair] == wanted for pair in ends):
            _recent_clients[pid] = None
            return True
    return False


@functools.lru_cache(maxsize=16)  # Every call asks about the same few addresses.
def _address(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    """Parses an address. gRPC reaches IPv4 addresses through IPv6 sockets, which map them."""
    address = ipaddress.ip_address(host)
    return getattr(address, "ipv4_mapped", None) or address
