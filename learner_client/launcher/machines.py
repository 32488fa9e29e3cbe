"""Makes the machines of an island end as one: all of them succeed, or none does.

A scheduler never restarts a machine that has succeeded, so a replacement for another would wait for
it in vain. A rank inside NCCL may also never notice that its peer has died. The launcher of rank 0
therefore has a connection to every other launcher, which an ``Island`` hands to both.

A `Machines` lasts for one run of the command:

1. It listens on a local socket, whose name the command inherits.
2. The ranks greet it there, and pass it the connections to the other launchers.
3. While the command runs, `poll` notes another machine's failure or loss in ``failed_at``, and
   `report_failure` announces this machine's own.
4. After the command has exited, `agree` waits for the island's outcome. Each machine reports its
   success to the machine of rank 0, which answers only when all have succeeded.
"""

import contextlib
import logging
import math
import secrets
import selectors
import socket
import sys
import threading
import time
from dataclasses import dataclass, field
from typing import Final

from decoupled_diloco.errors import (
    EXIT_OK,
    EXIT_RETRY,
    EXIT_TERMINATED,
    EXIT_TOLD_TO_LEAVE,
    EXIT_USAGE,
)
from learner_client.config.environment import HELLO, LAUNCHER_VARIABLE, TO_ROOT
from learner_client.launcher.verdict import is_own_failure

logger = logging.getLogger(__name__)

_SILENCE_S: Final = 60
"""A machine whose kernel does not answer for this long is lost. A suspended process is not."""
_POLL_S: Final = 0.1
_TOKEN_BYTES: Final = 16

_IDLE: Final = b"i"
"""The sender's ranks have exited, so no other rank waits for them."""
_FAILED: Final = b"f"
"""The sender's command has failed, or the machine of rank 0 passes on the failure of another."""
_DONE: Final = b"d"
"""The sender's command has succeeded. The machine of rank 0 sends it once that holds for all."""
_DRAINED: Final = b"x"
"""An operator has drained the island. Only the machine of rank 0 knows that."""
_OVER: Final = b"o"
"""The run has ended, which also only the machine of rank 0 knows."""


@dataclass(slots=True)
class _Link:
    """A connection to another machine's launcher, with the messages that it has brought."""

    is_to_root: bool
    received: set[bytes] = field(default_factory=set)
    is_open: bool = True

    @property
    def is_done(self) -> bool:
        return bool(self.received & {_DONE, _DRAINED})

    @property
    def is_broken(self) -> bool:
        """Whether the island cannot succeed. The machine of rank 0 leaves first if it does."""
        is_lost = not self.is_open and not (self.is_to_root and self.is_done)
        return is_lost or _FAILED in self.received


class Machines:
    """One launcher's view of its island's other machines. Without any, it changes nothing.

    ``stopped`` is set once this launcher is asked to stop.

    Attributes:
        variables: tell the command's ranks how to reach this launcher.
        failed_at: the monotonic time since which this machine's ranks may wait in vain for those of
            another; infinite until then.
    """

    def __init__(self, stopped: threading.Event) -> None:
        self.variables: dict[str, str] = {}
        self.failed_at = math.inf
        self._stopped = stopped
        self._token = secrets.token_hex(_TOKEN_BYTES)
        self._selector = selectors.DefaultSelector()
        self._ranks: set[socket.socket] = set()
        self._links: dict[socket.socket, _Link] = {}
        self._linking_rank: socket.socket | None = None
        if sys.platform == "linux":
            name = f"diloco-{secrets.token_hex(_TOKEN_BYTES)}"
            server = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            server.bind(f"\0{name}")
            server.listen(socket.SOMAXCONN)
            self._selector.register(server, selectors.EVENT_READ, self._on_caller)
            self.variables[LAUNCHER_VARIABLE] = f"{name}:{self._token}"

    @property
    def is_linked(self) -> bool:
        """Whether the command's ranks have formed an island with those of another machine."""
        return bool(self._links)

    def poll(self, timeout_s: float = _POLL_S) -> None:
        """Handles all that has arrived, after waiting at most ``timeout_s`` for the first."""
        while events := self._selector.select(timeout_s):
            timeout_s = 0.0
            for key, _ in events:
                if self._selector.get_map().get(key.fd) is key:  # It may have been dropped since.
                    key.data(key.fileobj)

    def report_failure(self) -> None:
        """Tells the other machines that this one's command has failed."""
        self.poll(0.0)
        self._send(_FAILED)

    def report_end_of_run(self) -> None:
        """Tells the other machines that a restart would train nothing."""
        self._send(_OVER)

    def agree(self, code: int) -> int:
        """Waits until the island's outcome is known, and returns this machine's exit code.

        Args:
            code: the verdict on this machine's own command. A failure stands, unless the island is
                drained. After the run's end it becomes one that no scheduler retries.
        """
        self.poll(0.0)
        is_done = code in {EXIT_OK, EXIT_TOLD_TO_LEAVE}
        if is_done:
            self._send(_DONE, is_to_root=True)
        while self._is_undecided(code):
            if self._stopped.is_set():
                return EXIT_TERMINATED if is_done else code
            self.poll()
        links = self._links.values()
        if any(_DRAINED in x.received for x in links):
            return EXIT_TOLD_TO_LEAVE
        if is_own_failure(code) and any(_OVER in x.received for x in links):
            logger.error("the command failed after the run's end, so a restart cannot help")
            return EXIT_USAGE
        if code == EXIT_TOLD_TO_LEAVE and not any(x.is_to_root for x in links):
            self._send(_DRAINED)
        elif is_done and any(x.is_broken for x in links):
            logger.error("the command succeeded, but another machine of this island did not")
            return EXIT_RETRY
        elif is_done:
            self._send(_DONE, is_to_root=False)
        return code

    def close(self) -> None:
        """Closes all connections."""
        for key in list(self._selector.get_map().values()):
            assert isinstance(key.fileobj, socket.socket), "only sockets are registered"
            self._drop(key.fileobj)
        self._selector.close()

    def _is_undecided(self, code: int) -> bool:
        links = self._links.values()
        may_succeed = code == EXIT_OK and not any(x.is_broken for x in links)
        return any(x.is_open and not x.is_done and (x.is_to_root or may_succeed) for x in links)

    def _on_caller(self, server: socket.socket) -> None:
        self._selector.register(server.accept()[0], selectors.EVENT_READ, self._on_rank)

    def _on_rank(self, rank: socket.socket) -> None:
        message, descriptors, *_ = socket.recv_fds(rank, len(self._token) + 1, 1)
        token = message[:-1]
        kind = message[-1:]
        if not secrets.compare_digest(token, self._token.encode()):  # Also once it has exited.
            for descriptor in descriptors:
                socket.close(descriptor)
            self._drop(rank)
            if self._ranks == {rank} and not self._stopped.is_set():
                self._send(_IDLE)
            self._ranks.discard(rank)
        elif kind == HELLO:
            self._ranks.add(rank)
        else:
            if rank is not self._linking_rank:
                self._linking_rank = rank
                self._forget_island()
            connection = socket.socket(fileno=descriptors[0])
            _keep_alive(connection)
            self._links[connection] = _Link(is_to_root=kind == TO_ROOT)
            self._selector.register(connection, selectors.EVENT_READ, self._on_machine)

    def _forget_island(self) -> None:
        """Torchrun may start new ranks in place, which wait for no machine of the old island."""
        for connection, link in self._links.items():
            if link.is_open:
                self._drop(connection)
        self._links.clear()
        self.failed_at = math.inf

    def _on_machine(self, connection: socket.socket) -> None:
        link = self._links[connection]
        message = b""
        with contextlib.suppress(OSError):
            message = connection.recv(1)
        if message:
            link.received.add(message)
        else:
            link.is_open = False
            self._drop(connection)
        # The loss of a machine whose ranks have exited need not cut short a final save.
        is_missed = not (link.is_open or link.is_done or _IDLE in link.received)
        if (message == _FAILED or is_missed) and self.failed_at == math.inf:
            logger.warning("another machine of this island has failed, was stopped or is lost")
            self.failed_at = time.monotonic()
            self._send(_FAILED, is_to_root=False)

    def _send(self, message: bytes, *, is_to_root: bool | None = None) -> None:
        for connection, link in self._links.items():
            if is_to_root in {None, link.is_to_root}:
                with contextlib.suppress(OSError):  # Receiving shows that it is closed.
                    connection.send(message, socket.MSG_NOSIGNAL)

    def _drop(self, connection: socket.socket) -> None:
        self._selector.unregister(connection)
        connection.close()


def _keep_alive(connection: socket.socket) -> None:
    """Lets the kernel break the connection once the other machine is silent."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL):
        connection.setsockopt(socket.IPPROTO_TCP, option, math.ceil(_SILENCE_S / 12))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, _SILENCE_S * 1000)
