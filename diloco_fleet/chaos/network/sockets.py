"""Finds out which process is at the other end of a loopback connection. Linux only."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path


def has_connection(pid: int, local_port: int, remote_port: int) -> bool:
    """Returns whether a process of this user holds the TCP connection between two ports."""
    wanted = {f"socket:[{inode}]" for inode in _inodes(local_port, remote_port)}
    return not wanted.isdisjoint(_open_files(pid))


def _inodes(local_port: int, remote_port: int) -> Iterator[str]:
    # gRPC connects to IPv4 addresses from IPv6 sockets where the kernel has those.
    for table in ("tcp", "tcp6"):
        with suppress(FileNotFoundError):
            for row in Path("/proc/net", table).read_text(encoding="ascii").splitlines()[1:]:
                _, local, remote, *rest = row.split()
                if local.endswith(f":{local_port:04X}") and remote.endswith(f":{remote_port:04X}"):
                    yield rest[6]


def _open_files(pid: int) -> Iterator[str]:
    with suppress(OSError):  # the process has ended
        for descriptor in os.listdir(f"/proc/{pid}/fd"):
            with suppress(OSError):  # the file has been closed
                yield os.readlink(f"/proc/{pid}/fd/{descriptor}")
