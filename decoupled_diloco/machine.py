"""Reads the cores, memory and disk space of this machine, within the cgroups of this process."""

import math
import os
import shutil
import socket
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import psutil

from decoupled_diloco import presence

_ROOT: Final = Path("/")


class _Files(NamedTuple):
    """The names of a cgroup's files, and of what ``memory.stat`` counts as cache and as held."""

    limit: str
    usage: str
    cache: str
    held: tuple[str, ...]


class MemoryGroup(NamedTuple):
    """A cgroup that limits memory.

    Attributes:
        name: the same for all processes in it, and different on every machine.
        limit_bytes: the most that they can hold together, with swap.
        held_bytes: what they hold now, without cached files, which the kernel can drop.
    """

    name: str
    limit_bytes: int
    held_bytes: int


_FILES: Final = {
    "": _Files("memory.max", "memory.current", "inactive_file", ("anon", "shmem")),
    "memory": _Files(
        "memory.limit_in_bytes",
        "memory.usage_in_bytes",
        "total_inactive_file",
        ("total_rss", "total_shmem"),
    ),
}
"""By controller, which is empty in cgroup v2."""

_CPU_FILES: Final = {"": ("cpu.max",), "cpu": ("cpu.cfs_quota_us", "cpu.cfs_period_us")}
"""Likewise, the files that hold the quota and its period."""


def identity(root: Path = _ROOT) -> str:
    """Returns a name that all processes of this machine share, on Linux in any container."""
    try:
        return (root / "proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return socket.gethostname()


def cores(root: Path = _ROOT) -> float:
    """Returns the cores that this process may use, within the CPU quotas of its cgroups."""
    count = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
    found = [float(count or 1)]
    for folder, controller in _folders(root, _CPU_FILES):
        with suppress(OSError, ValueError):  # not mounted here, or "max"
            text = " ".join((folder / x).read_text() for x in _CPU_FILES[controller])
            quota, period = map(int, text.split())
            if quota > 0:
                found.append(quota / period)
    return min(found)


def free_memory(root: Path = _ROOT) -> int | None:
    """Returns the bytes available to a new process, or None if unknown."""
    found = []
    with suppress(OSError, KeyError):
        found.append(_numbers(root / "proc/meminfo")["MemAvailable:"] * 1024)
        for folder, files in _cgroups(root):
            with suppress(OSError, ValueError):  # not mounted here, or "max"
                room = _number(folder / files.limit) - _number(folder / files.usage)
                found.append(max(0, room + _numbers(folder / "memory.stat").get(files.cache, 0)))
    return min(found, default=None)


def memory_limit(root: Path = _ROOT) -> int | None:
    """Returns the most bytes that this process could hold, with swap, or None if unknown."""
    try:
        return _limit_of(_cgroups(root), root)
    except OSError, KeyError:
        return None


def memory_groups(root: Path = _ROOT) -> list[MemoryGroup]:
    """Returns the cgroups that allow this process less than the machine has, innermost first."""
    found = []
    cgroups = _cgroups(root)
    for index, (folder, files) in enumerate(cgroups):
        with suppress(OSError, KeyError, ValueError):  # not mounted here
            limit = _limit_of(cgroups[index:], root)
            if limit < _limit_of((), root):
                # The path would not do, because each container sees its own cgroup as the root.
                stat = _numbers(folder / "memory.stat")
                held = sum(stat.get(x, 0) for x in files.held)
                found.append(MemoryGroup(f"{identity(root)}/{folder.stat().st_ino}", limit, held))
    return found


def resident_memory() -> int:
    """Returns the bytes that this process has in memory."""
    return int(psutil.Process().memory_info().rss)


def free_disk(folder: Path) -> int | None:
    """Returns the free bytes of the volume that holds a folder or will hold it; None if unknown."""
    try:
        usage = shutil.disk_usage(nearest_existing(folder))
    except OSError:
        return None
    return usage.free if usage.total else None  # some network file systems report only zeros


def nearest_existing(folder: Path) -> Path:
    """Returns a folder if it exists, and otherwise its nearest parent that does."""
    return next(x for x in (folder, *folder.absolute().parents) if presence.exists(x))


def _cgroups(root: Path) -> list[tuple[Path, _Files]]:
    """Returns the memory cgroup of this process, and its ancestors."""
    return [(folder, _FILES[controller]) for folder, controller in _folders(root, _FILES)]


def _folders(root: Path, wanted: Collection[str]) -> list[tuple[Path, str]]:
    """Returns this process's cgroups for some controllers and their ancestors, with each name."""
    found = []
    with suppress(OSError):
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            for controller in (x for x in controllers.split(",") if x in wanted):
                own = Path(path.lstrip("/"))
                mount = root / "sys/fs/cgroup" / controller
                found += [(mount / x, controller) for x in (own, *own.parents)]
    return found


def _limit_of(cgroups: Sequence[tuple[Path, _Files]], root: Path) -> int:
    machine = _numbers(root / "proc/meminfo")
    memory = machine["MemTotal:"] * 1024
    swap = machine.get("SwapTotal:", 0) * 1024
    both = math.inf
    for folder, files in cgroups:
        memory = _lowered(memory, folder / files.limit)
        swap = _lowered(swap, folder / "memory.swap.max")
        both = min(both, _lowered(memory + swap, folder / "memory.memsw.limit_in_bytes"))
    return int(min(memory + swap, both))


def _lowered(limit: int, path: Path) -> int:
    try:
        return min(limit, _number(path))
    except OSError, ValueError:  # not mounted here, or "max"
        return limit


def _number(path: Path) -> int:
    return int(path.read_text())


def _numbers(path: Path) -> dict[str, int]:
    return {words[0]: int(words[1]) for words in map(str.split, path.read_text().splitlines())}
