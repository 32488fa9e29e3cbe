"""Limits the memory of child processes, and checks that this machine has room for them."""

import contextlib
import os
import shutil
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import click

_CGROUPS: Final = Path("/sys/fs/cgroup")


@dataclass(frozen=True, slots=True)
class Limit:
    """An enforced limit on memory.

    Attributes:
        mechanism: what enforces it, for the output.
        prefix: runs the command that follows it under the limit, in the same process.
    """

    mechanism: str
    prefix: tuple[str, ...]


def memory_limit(stack: ExitStack, name: str, num_bytes: int) -> Limit:
    """Returns a `cgroup_limit`, or a `resource_limit` where no cgroup can be created."""
    try:
        return cgroup_limit(stack, name, num_bytes)
    except OSError:
        return resource_limit(num_bytes)


def cgroup_limit(stack: ExitStack, name: str, num_bytes: int) -> Limit:
    """Creates a cgroup inside this process's own, so that outer limits still apply.

    The stack removes it, which needs its processes to have ended.

    Raises:
        OSError: the cgroup cannot be created, or has no memory controller.
    """
    lines = (x.split(":", 2) for x in Path("/proc/self/cgroup").read_text().splitlines())
    own = {controllers: path.lstrip("/") for _, controllers, path in lines}
    if "memory" in own:
        version, parent = 1, _CGROUPS / "memory" / own["memory"]
        memory = "memory.limit_in_bytes"
        swap = ("memory.memsw.limit_in_bytes", num_bytes)
    else:
        version, parent = 2, _CGROUPS / own.get("", "")
        memory = "memory.max"
        swap = ("memory.swap.max", 0)
    group = parent / f"diloco-{os.getpid()}-{name}"
    group.mkdir()
    stack.callback(group.rmdir)
    _set(group / memory, num_bytes)
    with contextlib.suppress(FileNotFoundError):  # the kernel does not account for swap
        _set(group / swap[0], swap[1])
    prefix = "sh", "-c", 'echo $$ > "$0" && exec "$@"', str(group / "cgroup.procs")
    return Limit(f"a cgroup (v{version}), which also counts cached files", prefix)


def resource_limit(num_bytes: int) -> Limit:
    """Returns a limit on private writable memory, whether or not it has been touched."""
    prefix = "sh", "-c", 'ulimit -d "$0" && exec "$@"', str(num_bytes // 1024)
    return Limit("RLIMIT_DATA, because no cgroup could be created", prefix)


def prefer_for_oom_kill() -> None:
    """Makes the kernel kill this process's descendants first if the machine runs out of memory."""
    _set(Path("/proc/self/oom_score_adj"), 1000)


def check_room(memory_bytes: float, disk_bytes: float, folder: Path) -> None:
    """Raises ClickException unless so much memory, and so much disk in a folder, are free."""
    free_kib = Path("/proc/meminfo").read_text().partition("MemAvailable:")[2].split()[0]
    needs = (
        ("memory", memory_bytes, 1024 * int(free_kib), "end other programs"),
        (f"disk in {folder}", disk_bytes, shutil.disk_usage(folder).free, "set TMPDIR"),
    )
    for what, needed, free, remedy in needs:
        if needed > free:
            raise click.ClickException(
                f"this needs {needed / 1e9:.1f} GB of {what}, but {free / 1e9:.1f} GB are "
                f"available; {remedy}, or see --help for a smaller run"
            )


def _set(file: Path, value: int) -> None:
    with file.open("r+") as opened:  # a missing file is not created
        opened.write(str(value))
