"""Refuses a model that a synchronizer or one of its shards cannot hold, before it is uploaded.

Only a model that cannot fit is refused. Between the least and the usual need there is a warning.
"""

import logging
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from decoupled_diloco import machine
from decoupled_diloco.config.fields import with_unit
from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.layout import MAX_SHARDS, Layout
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.values.urls import Url
from synchronizer_server.capacity import costs
from synchronizer_server.merge.flattening import warn_of_narrow_tiles, warn_of_one_thread
from synchronizer_server.settings import ServerSettings
from synchronizer_server.shards.description import check_norms_fit
from synchronizer_server.shards.links import ShardView

logger = logging.getLogger(__name__)

_BYTES: Final = {" B": 1.0, " kB": 1e3, " MB": 1e6, " GB": 1e9, " TB": 1e12}
_ITSELF: Final = "the synchronizer"


class Space(NamedTuple):
    """Bytes that a process has or needs. What it has is infinite where that is unknown."""

    memory: float
    disk: float

    def holds(self, needed: Space) -> bool:
        """Whether there is enough of both."""
        return self.memory >= needed.memory and self.disk >= needed.disk


class _Need(NamedTuple):
    least: Space
    usual: Space


def check_capacity(
    settings: ServerSettings, shards: Sequence[ShardView], layout: Layout, run: RunSettings
) -> None:
    """Compares a model with this machine, or with the latest reports of the shards. It blocks.

    Raises:
        UsageError: CONFIG_CONFLICT, with the figures and the number of shards that would do.
            Every learner stops for this code, whereas an old one would retry after a new code.
    """
    if shards:
        check_norms_fit(layout, run)
    else:
        warn_of_one_thread(layout, run, 1)
    warn_of_narrow_tiles(layout, run)
    # With shards, the only large files that this process sees are those of snapshots.
    snapshots = settings.snapshots
    folder = snapshots if shards and isinstance(snapshots, Path) else settings.store
    own = _known(machine.memory_limit(), machine.free_disk(folder))
    holders = {f"shard {x.number} at {x.address}": _space_of(x) for x in shards} or {_ITSELF: own}
    model = _Model(layout, run, settings.checkpoint_every)
    pairs = list(zip(holders.items(), model.needs(len(holders)), strict=True))
    for is_fatal in (True, False):
        short = [
            (name, space, need)
            for (name, space), need in pairs
            if not space.holds(need.least if is_fatal else need.usual)
        ]
        if not short:
            continue
        name, space, need = short[0]
        others = f" (and {len(short) - 1} more)" if len(short) > 1 else ""
        text = (
            f"{layout.num_parameters:,} parameters {'do' if is_fatal else 'may'} not fit: "
            f"{name}{others} {' and '.join(_shortages(space, need))}; "
            f"{model.remedy(list(holders.values()))}"
        )
        if is_fatal:
            logger.error("the run cannot begin: %s", text)
            raise UsageError(Reason.CONFIG_CONFLICT, text)
        logger.warning("%s", text)
    snapshot_bytes = costs.state_bytes(run) * layout.num_parameters
    if shards and not isinstance(snapshots, Url) and own.disk < snapshot_bytes:
        text = "a snapshot needs %s, but only %s are free in %s; make room before you take one"
        logger.warning(text, _size(snapshot_bytes), _size(own.disk), folder)


def has_usual_memory(shards: Sequence[ShardView], layout: Layout, run: RunSettings) -> bool:
    """Whether this machine, or else each shard, has the memory that a run needs if it flattens."""
    limits = [_space_of(x).memory for x in shards] or [machine.memory_limit() or math.inf]
    needs = costs.memory_with_matrices(layout, run, len(limits))
    return all(limit >= need for limit, need in zip(limits, needs, strict=True))


@dataclass(frozen=True, slots=True)
class _Model:
    """The needs of one layout in one run."""

    layout: Layout
    run: RunSettings
    checkpoint_every: int

    def needs(self, num_shards: int) -> list[_Need]:
        """Returns the need of each shard; with 1, the need of a synchronizer without shards."""
        return [self._need(*x) for x in costs.shares(self.layout, num_shards)]

    def _need(self, num_parameters: int, largest_range: int) -> _Need:
        run = self.run
        on_disk = float(costs.state_bytes(self.run))
        if run.total_global_steps:  # a short run gets by with its seed and its log
            num_syncs = run.total_global_steps // self.layout.num_fragments
            on_disk = min(on_disk, costs.FP32_BYTES + num_syncs * costs.entry_bytes(run))
        least = Space(
            costs.least_memory(run, num_parameters, largest_range), on_disk * num_parameters
        )
        usual = Space(
            costs.usual_memory(run, num_parameters, largest_range),
            costs.store_bytes(run, self.checkpoint_every) * num_parameters,
        )
        return _Need(least, usual)

    def remedy(self, spaces: Sequence[Space]) -> str:
        """Names the fewest shards that usually fit if each is as small as the smallest here."""
        smallest = Space(min(x.memory for x in spaces), min(x.disk for x in spaces))
        whole = self._need(self.layout.num_parameters, 0).usual
        ratios = (
            (whole.memory - costs.PROCESS_BYTES) / max(smallest.memory - costs.PROCESS_BYTES, 1),
            whole.disk / max(smallest.disk, 1),
        )
        for count in range(max(math.ceil(max(ratios)), len(spaces) + 1), MAX_SHARDS + 1):
            if all(smallest.holds(x.usual) for x in self.needs(count)):
                return f"give it more, or use {count} shards that each have as much as it has now"
        return "give it more, because no number of shards of that size would do"


def _space_of(shard: ShardView) -> Space:
    info = shard.info
    disk = info.disk_free_bytes if info.HasField("disk_free_bytes") else None
    return _known(info.memory_limit_bytes or None, disk)


def _known(memory: int | None, disk: int | None) -> Space:
    return Space(*(math.inf if x is None else x for x in (memory, disk)))


def _shortages(space: Space, need: _Need) -> Iterator[str]:
    for what, has, least, usual in zip(("memory", "free disk"), space, *need, strict=True):
        if has < usual:
            needs = f"at least {_size(least)}, usually {_size(usual)}"
            yield f"has {_size(has)} of {what} (it needs {needs})"


def _size(num_bytes: float) -> str:
    return with_unit(num_bytes, _BYTES) if num_bytes else "0 B"
