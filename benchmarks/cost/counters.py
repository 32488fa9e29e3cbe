"""The kernel's counters of disk and network traffic and of memory, for another process."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path


def peak_memory(pid: int) -> int:
    """The most bytes that were ever resident."""
    return 1024 * _field(pid, "status", "VmHWM")


def written_to_disk(pid: int) -> int:
    """Bytes of pages written to files, through any call or mapping. A tmpfs does not count."""
    return _field(pid, "io", "write_bytes")


def received_by_connection(pid: int) -> dict[str, int]:
    """Bytes received on each open TCP connection."""
    command = ["ss", "--tcp", "--info", "--numeric", "--processes", "--oneline", "--no-header"]
    listing = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    return parse_connections(listing, pid)


def parse_connections(listing: str, pid: int) -> dict[str, int]:
    """Maps the two addresses of each connection of a process in ss's output to bytes received."""
    return {
        " ".join(line.split()[3:5]): int(match[1])
        for line in listing.splitlines()
        if f",pid={pid}," in line and (match := re.search(r"\bbytes_received:(\d+)", line))
    }


def _field(pid: int, file: str, name: str) -> int:
    return int(Path(f"/proc/{pid}/{file}").read_text().partition(f"\n{name}:")[2].split()[0])
