"""Allows one experiment per fleet. Two would heal and count each other's faults."""

from __future__ import annotations

import errno
import hashlib
import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from decoupled_diloco.errors import Reason, UsageError


@contextmanager
def lock_fleet(fleet: str) -> Iterator[None]:
    """Locks a fleet against other experiments on this machine.

    The lock is an abstract socket. It needs no world-writable file, and the kernel releases it when
    the process exits. On systems other than Linux nothing is locked.

    Args:
        fleet: a readable name for the fleet. It is also the lock's key.

    Raises:
        UsageError: CONFIG_CONFLICT if another experiment holds the lock.
    """
    if sys.platform != "linux":
        yield
        return
    name = b"\0decoupled-diloco-chaos-" + hashlib.sha256(fleet.encode()).hexdigest().encode()
    with socket.socket(socket.AF_UNIX) as held:
        try:
            held.bind(name)
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                f"another `diloco chaos run` is running on {fleet}; wait for it to end, or stop it",
            ) from error
        yield
