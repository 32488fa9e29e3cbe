"""Checks this machine's memory and disk against the sizing in docs/deploy-kubernetes.md."""

from __future__ import annotations

import math
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from decoupled_diloco.errors import Reason
from decoupled_diloco.settings import RunSettings
from diloco_fleet.doctor.findings import Check, Finding, skipped
from diloco_fleet.view.learner_table import size
from synchronizer_server.fragments.merger import log_codec
from synchronizer_server.store.logs import CHECKPOINT_EVERY

_CHECKPOINT_BYTES: Final = 12
"""Per parameter: published copy, residual and momentum in fp32."""
_LOG_BYTES: Final = 64 << 20
_MARGIN: Final = 1.5
_CGROUP_FILES: Final = {
    "": ("memory.max", "memory.current", "inactive_file"),
    "memory": ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_inactive_file"),
}
"""Names of the limit, usage and reclaimable cache, by controller (empty in cgroup v2)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Footprint:
    """Bytes per parameter of one process.

    Attributes:
        memory: host memory, excluding activations and in-flight buffers.
        disk: minimum disk space.
        disk_with_snapshots: disk space with the snapshots that are kept.
        process: host memory that does not depend on the model, in bytes.
    """

    memory: int
    disk: int
    disk_with_snapshots: int
    process: int = 700 << 20


CPU_LEARNER: Final = Footprint(memory=24, disk=0, disk_with_snapshots=32)
GPU_LEARNER: Final = Footprint(memory=8, disk=0, disk_with_snapshots=32)
"""Parameters, gradients and AdamW's moments, 16 bytes in fp32, are on the device."""


def synchronizer_footprint(run: RunSettings) -> Footprint:
    """Returns the needs of a synchronizer with the default ``checkpoint_every``.

    The disk figures are averages over the fragments, which take turns at being checkpointed.
    """
    entry = log_codec(run.codec_up).format.kind.bits / 8
    newest = _CHECKPOINT_BYTES + entry * (CHECKPOINT_EVERY - 1) / 2
    # A replaced checkpoint and its log stay as long as a retained version is built on them.
    replaced = (_CHECKPOINT_BYTES / CHECKPOINT_EVERY + entry) * (run.retained_updates + 1)
    return Footprint(
        memory=17,
        disk=math.ceil(newest + replaced),
        disk_with_snapshots=math.ceil(newest * (1 + run.keep_snapshots) + replaced),
        process=300 * 10**6,
    )


def free_memory(root: Path = Path("/")) -> int | None:
    """Returns the bytes available to a new process within its cgroups, or None if unknown."""
    found = []
    with suppress(OSError, KeyError):
        found.append(_numbers(root / "proc/meminfo")["MemAvailable:"] * 1024)
        found.extend(_room_in_cgroups(root))
    return min(found, default=None)


def _room_in_cgroups(root: Path) -> Iterator[int]:
    for line in (root / "proc/self/cgroup").read_text().splitlines():
        _, controller, path = line.split(":", 2)
        if controller not in _CGROUP_FILES:
            continue
        limit, usage, cache = _CGROUP_FILES[controller]
        own = Path(path.lstrip("/"))
        for group in (own, *own.parents):
            folder = root / "sys/fs/cgroup" / controller / group
            with suppress(OSError, ValueError):  # not mounted here, or "max"
                room = int((folder / limit).read_text()) - int((folder / usage).read_text())
                yield max(0, room + _numbers(folder / "memory.stat").get(cache, 0))


def _numbers(path: Path) -> dict[str, int]:
    return {words[0]: int(words[1]) for words in map(str.split, path.read_text().splitlines())}


def check_memory(free: int | None, footprint: Footprint, num_parameters: int) -> Finding:
    """Whether ``free`` bytes hold one more process; ``num_parameters`` is 0 where not known."""
    if free is None:
        return skipped(Check.MEMORY, "/proc/meminfo does not report the available memory")
    needed = footprint.process + footprint.memory * num_parameters
    found = _room(Check.MEMORY, "", free, needed, num_parameters)
    remedy = "end other processes, raise the container's limit, or take a larger machine"
    if free < needed:
        return found.fail(Reason.OUT_OF_MEMORY_BUDGET, remedy)
    if free < _MARGIN * needed:
        return found.warn(f"little is left for activations and buffers: {remedy}")
    return found


def check_disk(folder: Path, footprint: Footprint, num_parameters: int) -> Finding:
    """Checks that a folder, or its nearest existing parent, is writable and has enough space."""
    try:
        folder = next(x for x in (folder, *folder.absolute().parents) if x.exists())
        tempfile.TemporaryFile(dir=folder).close()
        free = shutil.disk_usage(folder).free
    except OSError as error:
        found = Finding(Check.DISK, f"{folder} is not writable: {error.strerror}")
        return found.fail(Reason.STORAGE_FAILED, "give a --run-dir that this user can write to")
    needed = _LOG_BYTES + footprint.disk * num_parameters
    wanted = _LOG_BYTES + footprint.disk_with_snapshots * num_parameters
    found = _room(Check.DISK, f" in {folder}", free, needed, num_parameters)
    remedy = "free some space, or take a larger volume"
    if free < needed:
        return found.fail(Reason.DISK_FULL, remedy)
    if free < wanted:
        return found.warn(f"with snapshots it needs {size(wanted)}: {remedy}")
    return found


def _room(check: Check, where: str, free: int, needed: int, num_parameters: int) -> Finding:
    detail = f"{size(free)} free{where}; one more process needs about {size(needed)}"
    detail += "" if num_parameters else " without its model, which is not known"
    return Finding(check, detail, {"free_bytes": free, "needed_bytes": needed})
