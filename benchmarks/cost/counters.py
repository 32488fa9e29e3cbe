"""The kernel's counters of disk and network traffic and of memory, for another process."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path


def peak_memory(pid: int) -> int:
    """The most bytes that were ever resident."""
    return 1024 * _field(pid, "status", "VmHWM")


def resident_memory(pid: int) -> int:
    """The bytes that are resident now."""
    return 1024 * _field(pid, "status", "VmRSS")


def allocated_memory(pid: int) -> int:
    """The resident bytes without those of files, which the kernel may evict at any time."""
    return 1024 * (_field(pid, "status", "RssAnon") + _field(pid, "status", "RssShmem"))


def written_to_disk(pid: int) -> int:
    """Bytes of pages written to files, through any call or mapping. A tmpfs does not count."""
    return _field(pid, "io", "write_bytes")


def received_by_connection(pid: int) -> dict[str, int]:
    """Bytes received on each open TCP connection."""
    return parse_connections(_list_connections(), pid)


def network_bytes(pid: int) -> int:
    """Bytes received and sent on all open TCP connections."""
    listing = _list_connections()
    counters = ("bytes_received", "bytes_acked")
    return sum(sum(parse_connections(listing, pid, x).values()) for x in counters)


def parse_connections(listing: str, pid: int, counter: str = "bytes_received") -> dict[str, int]:
    """Maps the two addresses of each connection of a process in ss's output to a counter."""
    return {
        " ".join(line.split()[3:5]): int(match[1])
        for line in listing.splitlines()
        if f",pid={pid}," in line and (match := re.search(rf"\b{counter}:(\d+)", line))
    }


def _list_connections() -> str:
    command = ["ss", "--tcp", "--info", "--numeric", "--processes", "--oneline", "--no-header"]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout


def _field(pid: int, file: str, name: str) -> int:
    return int(Path(f"/proc/{pid}/{file}").read_text().partition(f"\n{name}:")[2].split()[0])
