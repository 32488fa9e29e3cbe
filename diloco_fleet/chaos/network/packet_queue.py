"""A minimal NFQUEUE client. The kernel holds each packet until this process gives a verdict.

Encoding and decoding are pure, and `PacketQueue` is the netlink socket. Only packet numbers are
requested, never their content.
"""

import errno
import os
import socket
import struct
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from diloco_fleet.chaos.network.packet_filter import ACCEPT, DROP, NETLINK_NETFILTER, attribute

QUEUE_PACKETS: Final = 20_000
"""Capacity of a queue in packets. The kernel drops the excess."""

_SOL_NETLINK: Final = 270
_NETLINK_NO_ENOBUFS: Final = 5
_SO_RCVBUFFORCE: Final = 33
_RECEIVE_BYTES: Final = 8 << 20
_DATAGRAM_BYTES: Final = 1 << 13
_DATAGRAMS: Final = 256
"""Maximum number of datagrams read at once."""

_QUEUES: Final = Path("/proc/thread-self/net/netfilter/nfnetlink_queue")
_ANSWER_S: Final = 5.0

_REQUEST: Final = 1
_ACKNOWLEDGE: Final = 4
_ERROR: Final = 2
"""Netlink's message type for errors and acknowledgements."""

_SUBSYSTEM: Final = 3 << 8
_PACKET = 0
_VERDICT = 1
_CONFIG = 2
_VERDICT_UP_TO = 3
_OF_PACKET = 1
_OF_VERDICT = 2
_COMMAND = 1
_COPY = 2
_LENGTH = 3
_MASK = 4
_FLAGS = 5
_BIND: Final = 1
_COPY_NUMBER: Final = 1
_KEEP_WHOLE: Final = 4
"""Queues GSO packets without segmenting them (NFQA_CFG_F_GSO)."""

_TYPE_MASK: Final = 0x3FFF

_MESSAGE: Final = struct.Struct("=IHHII")
_FAMILY: Final = struct.Struct("!BBH")
_ATTRIBUTE: Final = struct.Struct("=HH")
_CODE: Final = struct.Struct("=i")
_U32: Final = struct.Struct("!I")


@dataclass(frozen=True, slots=True)
class Answer:
    """The kernel's answer to the message with this number: an errno, or 0 for success."""

    sequence: int
    code: int


def _message(kind: int, queue: int, attributes: bytes, sequence: int = 0) -> bytes:
    body = _FAMILY.pack(socket.AF_UNSPEC, 0, queue) + attributes
    flags = _REQUEST | (_ACKNOWLEDGE if sequence else 0)
    size = _MESSAGE.size + len(body)
    return _MESSAGE.pack(size, _SUBSYSTEM | kind, flags, sequence, 0) + body


def encode_setup(queue: int) -> list[bytes]:
    """Encodes the messages that bind a queue. They are numbered from 1 and acknowledged."""
    flags = _U32.pack(_KEEP_WHOLE)
    settings = (
        attribute(_COMMAND, struct.pack("!BxH", _BIND, 0)),
        attribute(_LENGTH, _U32.pack(QUEUE_PACKETS)),
        attribute(_FLAGS, flags) + attribute(_MASK, flags),
        attribute(_COPY, struct.pack("!IB", 0, _COPY_NUMBER)),
    )
    return [_message(_CONFIG, queue, x, sequence) for sequence, x in enumerate(settings, start=1)]


def encode_drop(queue: int, packet: int) -> bytes:
    """Encodes the verdict that drops a packet."""
    return _message(_VERDICT, queue, attribute(_OF_VERDICT, struct.pack("!II", DROP, packet)))


def encode_accept_up_to(queue: int, packet: int) -> bytes:
    """Encodes the verdict that accepts a packet and all earlier ones."""
    verdict = attribute(_OF_VERDICT, struct.pack("!II", ACCEPT, packet))
    return _message(_VERDICT_UP_TO, queue, verdict)


def decode(datagram: bytes) -> Iterator[int | Answer]:
    """Decodes a datagram from the kernel, skipping unknown message types.

    A packet that waits for a verdict is yielded as its number, which increases modulo 2**32.
    """
    while datagram:
        size, kind, _, sequence, _ = _MESSAGE.unpack_from(datagram)
        body = datagram[_MESSAGE.size : size]
        if kind == _ERROR:
            yield Answer(sequence=sequence, code=-_CODE.unpack_from(body)[0])
        elif kind == _SUBSYSTEM | _PACKET:
            yield _packet_number(body)
        datagram = datagram[size + -size % 4 :]


def _packet_number(body: bytes) -> int:
    offset = _FAMILY.size
    while True:
        size, kind = _ATTRIBUTE.unpack_from(body, offset)
        if kind & _TYPE_MASK == _OF_PACKET:
            return int(_U32.unpack_from(body, offset + _ATTRIBUTE.size)[0])
        offset += size + -size % 4


class PacketQueue(socket.socket):
    """One NFQUEUE in this process's network namespace. It is readable when packets have arrived.

    When it is closed or the process exits, the kernel drops the waiting packets. Rules with
    ``--queue-bypass`` then pass all traffic.

    Raises:
        OSError: EADDRINUSE if the queue is already bound; otherwise the kernel's error.
    """

    def __init__(self, number: int) -> None:
        super().__init__(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER)
        self.number = number
        self._waiting: list[int] = []
        self._answered = 0
        try:
            self.bind((0, 0))
            self.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _RECEIVE_BYTES)
            # Packets that do not fit are dropped, as on a link, and not reported as an error.
            self.setsockopt(_SOL_NETLINK, _NETLINK_NO_ENOBUFS, 1)
            self._set_up()
        except BaseException:
            self.close()
            raise

    def arrived(self) -> list[int]:
        """Returns the numbers of the arrived packets without blocking."""
        found = self._waiting
        self._waiting = []
        with suppress(BlockingIOError):
            for _ in range(_DATAGRAMS):
                found += self._receive()
        return found

    def _set_up(self) -> None:
        self.settimeout(_ANSWER_S)
        try:
            for sequence, message in enumerate(encode_setup(self.number), start=1):
                self.send(message)
                while self._answered != sequence:
                    self._waiting += self._receive()
        except PermissionError as error:
            # The kernel returns EPERM both without NET_ADMIN and for a queue that is in use.
            if self.number in _bound():
                raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE)) from error
            raise
        self.setblocking(False)

    def _receive(self) -> list[int]:
        datagram, sender = self.recvfrom(_DATAGRAM_BYTES)
        if sender[0] != 0:
            return []  # not the kernel
        packets = []
        for message in decode(datagram):
            if isinstance(message, int):
                packets.append(message)
            elif message.code == 0:
                self._answered = message.sequence
            elif message.code != errno.ENOENT:
                raise OSError(message.code, os.strerror(message.code))
            # ENOENT: the packet went with its interface.
        return packets


def _bound() -> set[int]:
    """Returns the numbers of the queues that have a listener."""
    with suppress(OSError):
        return {int(line.split()[0]) for line in _QUEUES.read_text(encoding="ascii").splitlines()}
    return set()
