"""Drops a pod's or a container's traffic with the other side of a partition, using nftables.

This file runs in the target's network namespace with NET_ADMIN. A user's image has Python but may
have no ``nft``, so the file imports only the standard library and speaks netlink.
The constants are those of ``linux/netfilter/nf_tables.h``.

======================  ==================================================================
``hold TABLE SECONDS``  creates an empty table, and removes it after that time or on SIGTERM
``apply TABLE RULES``   replaces the table's rules; see `apply` for the JSON object
``remove TABLE``        removes the table, which also ends ``hold``
======================  ==================================================================
"""

import json
import os
import signal
import socket
import struct
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Final

NETLINK_NETFILTER: Final = 12
_SO_SNDBUFFORCE: Final = 32
_NFTABLES: Final = 10
_ERROR = 2
_BATCH_BEGIN = 16
_BATCH_END = 17
_NEW_TABLE = 0
_GET_TABLE = 1
_DELETE_TABLE = 2
_NEW_CHAIN = 3
_NEW_RULE = 6
_REQUEST = 0x1
_CREATE = 0x400
_APPEND = 0x800
_NESTED: Final = 0x8000
_INPUT_HOOK = 1
_OUTPUT_HOOK = 3
_IP_HEADER = 1
_TCP_HEADER = 2
_EQUAL = 0
_NOT_EQUAL = 1
DROP = 0
ACCEPT = 1
_POLL_S: Final = 1.0


def apply(
    table: str,
    *,
    deny: Sequence[str],
    allow: Sequence[str] = (),
    remote_ports: Sequence[int] = (),
    local_ports: Sequence[int] = (),
    direction: str = "both",
) -> None:
    """Replaces the table's rules atomically.

    The first argument that matches a TCP packet decides. Loopback and unmatched packets pass. No
    rule looks at the state of a connection, so open connections fall silent too.

    Args:
        table: the table's name.
        deny: hosts whose packets are dropped. A name that does not resolve is ignored.
        allow: hosts whose packets pass.
        remote_ports: ports of other hosts whose packets are dropped.
        local_ports: ports of this pod whose packets are dropped.
        direction: the packets that are filtered: ``inbound``, ``outbound`` or ``both``.

    Raises:
        OSError: the kernel rejected the rules.
    """
    hosts = [(x, DROP) for x in _resolve(deny)] + [(x, ACCEPT) for x in _resolve(allow)]
    messages = [*_removal(table), _message(_NEW_TABLE, _CREATE, _text(1, table))]
    # The offsets are those of the peer's address, the peer's port and our port.
    for chain, hook, (peer, peer_port, own_port) in (
        ("inbound", _INPUT_HOOK, (12, 0, 2)),
        ("outbound", _OUTPUT_HOOK, (16, 2, 0)),
    ):
        if direction not in (chain, "both"):
            continue
        rules = [
            (_match(_IP_HEADER, 9, bytes([socket.IPPROTO_TCP]), _NOT_EQUAL), ACCEPT),
            (_match(_IP_HEADER, peer, bytes([127])), ACCEPT),
            *((_match(_IP_HEADER, peer, address), verdict) for address, verdict in hosts),
            *((_match(_TCP_HEADER, peer_port, struct.pack("!H", x)), DROP) for x in remote_ports),
            *((_match(_TCP_HEADER, own_port, struct.pack("!H", x)), DROP) for x in local_ports),
        ]
        hooked = _nested(4, _number(1, hook), _number(2, 0))
        messages.append(_message(_NEW_CHAIN, _CREATE, _text(1, table), _text(3, chain), hooked))
        for match, verdict in rules:
            body = _text(1, table), _text(2, chain), _nested(4, match, _verdict(verdict))
            messages.append(_message(_NEW_RULE, _CREATE | _APPEND, *body))
    _commit(messages)


def remove(table: str) -> None:
    """Removes the table. A missing one is not an error."""
    _commit(_removal(table))


def hold(table: str, seconds: float) -> None:
    """Keeps the container running, and heals the partition if the experiment never does."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    deadline = time.monotonic() + seconds
    _commit([_message(_NEW_TABLE, _CREATE, _text(1, table))])
    try:
        while time.monotonic() < deadline and _exists(table):
            time.sleep(_POLL_S)
    finally:
        remove(table)
    # The command that removed the table would be killed with the container.
    time.sleep(_POLL_S)


def _resolve(hosts: Iterable[str]) -> Iterator[bytes]:
    for host in hosts:
        with suppress(socket.gaierror):
            found = socket.getaddrinfo(host, None, socket.AF_INET, socket.SOCK_STREAM)
            yield from {socket.inet_aton(str(info[4][0])) for info in found}


def _exists(table: str) -> bool:
    with suppress(FileNotFoundError):
        _send(_message(_GET_TABLE, 0, _text(1, table)))
        return True
    return False


def _removal(table: str) -> list[bytes]:
    """Returns messages that delete a table, which they create first in case it is missing."""
    name = _text(1, table)
    return [_message(_NEW_TABLE, _CREATE, name), _message(_DELETE_TABLE, 0, name)]


def _match(header: int, offset: int, value: bytes, operator: int = _EQUAL) -> bytes:
    """Returns expressions that load bytes of a header into register 1 and compare them."""
    load = _number(1, 1), _number(2, header), _number(3, offset), _number(4, len(value))
    compare = _number(1, 1), _number(2, operator), _nested(3, attribute(1, value))
    return _expression("payload", *load) + _expression("cmp", *compare)


def _verdict(code: int) -> bytes:
    return _expression("immediate", _number(1, 0), _nested(2, _nested(2, _number(1, code))))


def _expression(name: str, *attributes: bytes) -> bytes:
    return _nested(1, _text(1, name), _nested(2, *attributes))


def attribute(kind: int, value: bytes) -> bytes:
    """Encodes a netlink attribute, padded to a multiple of four bytes."""
    return struct.pack("=HH", 4 + len(value), kind) + value + bytes(-len(value) % 4)


def _nested(kind: int, *attributes: bytes) -> bytes:
    return attribute(kind | _NESTED, b"".join(attributes))


def _number(kind: int, value: int) -> bytes:
    return attribute(kind, struct.pack("!I", value))


def _text(kind: int, value: str) -> bytes:
    return attribute(kind, value.encode() + b"\0")


def _message(command: int, flags: int, *attributes: bytes) -> bytes:
    return _frame(_NFTABLES << 8 | command, flags, b"".join(attributes))


def _frame(kind: int, flags: int = 0, body: bytes = b"") -> bytes:
    body = struct.pack("!BBH", socket.AF_INET, 0, _NFTABLES) + body
    return struct.pack("=IHHII", 16 + len(body), kind, _REQUEST | flags, 0, 0) + body


def _commit(messages: Iterable[bytes]) -> None:
    _send(b"".join([_frame(_BATCH_BEGIN), *messages, _frame(_BATCH_END)]))


def _send(data: bytes) -> None:
    """Sends messages and raises the kernel's first error as an OSError."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER) as kernel:
        # A batch must fit into the buffer. The default suffices for about 500 hosts.
        with suppress(PermissionError):
            kernel.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, max(len(data), 1 << 16))
        kernel.send(data)
        # The kernel has handled the messages when send() returns, and does not confirm success.
        with suppress(BlockingIOError):
            answer = kernel.recv(1 << 16, socket.MSG_DONTWAIT)
            kind, code = struct.unpack_from("=4xH10xi", answer)
            if kind == _ERROR and code:
                raise OSError(-code, os.strerror(-code))


def main(command: str, table: str, argument: str = "") -> None:
    """Runs one command. Exits with a one-line message if the kernel rejects it."""
    try:
        if command == "hold":
            hold(table, float(argument))
        elif command == "apply":
            apply(table, **json.loads(argument))
        else:
            remove(table)
    except OSError as error:
        sys.exit(f"nftables is unusable ({error.strerror}); it needs nf_tables and NET_ADMIN")


if __name__ == "__main__":
    main(*sys.argv[1:])
