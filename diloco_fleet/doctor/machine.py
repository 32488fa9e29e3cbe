"""Checks this machine's memory, disk and open files against the needs of a process."""

import math
import shutil
import tempfile
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from decoupled_diloco import open_files
from decoupled_diloco.errors import Reason
from decoupled_diloco.machine import nearest_existing
from decoupled_diloco.settings import RunSettings
from diloco_fleet.doctor.findings import Check, Finding, skipped
from diloco_fleet.planning.ranks import STATE_COPY_BYTES, hub_connections
from diloco_fleet.view.learner_table import size
from synchronizer_server.capacity import costs

_LOG_BYTES: Final = 64 << 20
_MARGIN: Final = 1.5
_SOCKETS_PER_RANK: Final = 5
"""Rank 0 of an island has this many sockets for each other rank."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Footprint:
    """Bytes per parameter of one process.

    Attributes:
        memory: host memory, excluding activations and in-flight buffers.
        disk: minimum disk space.
        disk_with_snapshots: disk space with the snapshots that are kept.
        process: host memory that does not depend on the model, in bytes.
    """

    memory: float = 0
    disk: float = 0
    disk_with_snapshots: float = 0
    process: int = costs.PROCESS_BYTES


CPU_LEARNER: Final = Footprint(
    memory=24 + STATE_COPY_BYTES, disk_with_snapshots=32, process=700 << 20
)
GPU_LEARNER: Final = replace(CPU_LEARNER, memory=8 + STATE_COPY_BYTES)
"""Parameters, gradients and AdamW's moments, 16 bytes in fp32, are on the device."""


def synchronizer_footprint(run: RunSettings, num_shards: int = 1) -> Footprint:
    """Returns the needs of a synchronizer with the default ``checkpoint_every``.

    The disk figures are averages over the fragments, which take turns at being checkpointed.
    """
    num_kept = run.keep_snapshots or 2  # A series takes only what it finds, but needs a few.
    if num_shards > 1:
        return Footprint(disk_with_snapshots=costs.state_bytes(run) * num_kept)
    snapshots_and_store = costs.snapshot_bytes(run) * num_kept + costs.store_bytes(run)
    return replace(shard_footprint(run, 1), disk_with_snapshots=math.ceil(snapshots_and_store))


def shard_footprint(run: RunSettings, num_shards: int) -> Footprint:
    """Returns the needs of one shard, per parameter of the whole model."""
    disk = math.ceil(costs.store_bytes(run)) / num_shards
    memory = costs.memory_bytes(run) / num_shards
    return Footprint(memory=memory, disk=disk, disk_with_snapshots=disk)


def relay_footprint(run: RunSettings) -> Footprint:
    """Returns the most that a relay needs: it carries all ranges of all learners."""
    return Footprint(memory=costs.relay_memory_bytes(run, run.num_learners))


def check_memory(free: int | None, footprint: Footprint, num_parameters: int) -> Finding:
    """Whether ``free`` bytes hold one more process; ``num_parameters`` is 0 where not known."""
    if free is None:
        return skipped(Check.MEMORY, "/proc/meminfo does not report the available memory")
    needed = footprint.process + round(footprint.memory * num_parameters)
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
        folder = nearest_existing(folder)
        tempfile.TemporaryFile(dir=folder).close()
        free = shutil.disk_usage(folder).free
    except OSError as error:
        found = Finding(Check.DISK, f"{folder} is not writable: {error.strerror}")
        return found.fail(Reason.STORAGE_FAILED, "give a --run-dir that this user can write to")
    needed = _LOG_BYTES + round(footprint.disk * num_parameters)
    wanted = _LOG_BYTES + round(footprint.disk_with_snapshots * num_parameters)
    found = _room(Check.DISK, f" in {folder}", free, needed, num_parameters)
    remedy = "free some space, or take a larger volume"
    if free < needed:
        return found.fail(Reason.DISK_FULL, remedy)
    if free < wanted:
        return found.warn(f"with snapshots it needs {size(wanted)}: {remedy}")
    return found


def check_open_files(limit: int, run: RunSettings, *, is_server: bool) -> Finding:
    """Says how many connections or ranks the hard limit on open files allows."""
    most = open_files.max_connections(limit)
    if is_server:
        allowed = f"{most:,} connections; every rank of an island takes one"
    else:
        allowed = f"an island of {most // _SOCKETS_PER_RANK:,} ranks"
    detail = f"a process may open {limit:,} files, enough for {allowed}"
    found = Finding(Check.OPEN_FILES, detail, {"limit_files": limit})
    # The sizes of the islands are not known here, so the usual limit always gets a warning.
    needed = max(hub_connections(run.num_learners, 1), open_files.USUAL_LIMIT)
    return found.warn(open_files.REMEDY) if is_server and most < needed else found


def _room(check: Check, where: str, free: int, needed: int, num_parameters: int) -> Finding:
    detail = f"{size(free)} free{where}; one more process needs about {size(needed)}"
    detail += "" if num_parameters else " without its model, which is not known"
    return Finding(check, detail, {"free_bytes": free, "needed_bytes": needed})
