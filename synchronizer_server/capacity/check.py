"""Refuses a model that a synchronizer or one of its shards cannot hold, before it is uploaded.

Only a model that cannot fit is refused. Between the least and the usual need there is a warning.
"""

import logging
import math
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from decoupled_diloco import machine
from decoupled_diloco.config.fields import with_unit
from decoupled_diloco.errors import conflict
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
    free = machine.free_disk(folder)
    own = Space(machine.memory_limit() or math.inf, math.inf if free is None else free)
    holders = {f"shard {x.number} at {x.address}": _space_of(x) for x in shards} or {_ITSELF: own}
    need_of = partial(_need, layout, run, settings.checkpoint_every)
    needs = [need_of(share) for share in costs.shares(layout, len(holders))]
    for is_fatal in (True, False):
        short = [
            (name, space, need)
            for (name, space), need in zip(holders.items(), needs, strict=True)
            if not space.holds(need.least if is_fatal else need.usual)
        ]
        if not short:
            continue
        name, space, need = short[0]
        others = f" (and {len(short) - 1} more)" if len(short) > 1 else ""
        text = (
            f"{layout.num_parameters:,} parameters {'do' if is_fatal else 'may'} not fit: "
            f"{name}{others} {' and '.join(_shortages(space, need))}; "
            f"{_remedy(layout, need_of, holders.values())}"
        )
        if is_fatal:
            logger.error("the run cannot begin: %s", text)
            raise conflict(text)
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


def _need(layout: Layout, run: RunSettings, checkpoint_every: int, share: tuple[int, int]) -> _Need:
    """Returns the need of a process that holds one of the `costs.shares`."""
    num_parameters, _ = share
    on_disk = float(costs.state_bytes(run))
    if run.total_global_steps:  # a short run gets by with its seed and its log
        num_syncs = run.total_global_steps // layout.num_fragments
        on_disk = min(on_disk, costs.FP32_BYTES + num_syncs * costs.entry_bytes(run))
    stored = costs.store_bytes(run, checkpoint_every)
    return _Need(
        least=Space(costs.least_memory(run, *share), on_disk * num_parameters),
        usual=Space(costs.usual_memory(run, *share), stored * num_parameters),
    )


def _remedy(
    layout: Layout, need_of: Callable[[tuple[int, int]], _Need], spaces: Collection[Space]
) -> str:
    """Names the fewest shards that usually fit if each is as small as the smallest here."""
    smallest = Space(min(x.memory for x in spaces), min(x.disk for x in spaces))
    whole = need_of((layout.num_parameters, 0)).usual
    ratios = (
        (whole.memory - costs.PROCESS_BYTES) / max(smallest.memory - costs.PROCESS_BYTES, 1),
        whole.disk / max(smallest.disk, 1),
    )
    for count in range(max(math.ceil(max(ratios)), len(spaces) + 1), MAX_SHARDS + 1):
        if all(smallest.holds(need_of(x).usual) for x in costs.shares(layout, count)):
            return f"give it more, or use {count} shards that each have as much as it has now"
    return "give it more, because no number of shards of that size would do"


def _space_of(shard: ShardView) -> Space:
    info = shard.info
    disk = info.disk_free_bytes if info.HasField("disk_free_bytes") else math.inf
    return Space(info.memory_limit_bytes or math.inf, disk)


def _shortages(space: Space, need: _Need) -> Iterator[str]:
    for what, has, least, usual in zip(("memory", "free disk"), space, *need, strict=True):
        if has < usual:
            needs = f"at least {_size(least)}, usually {_size(usual)}"
            yield f"has {_size(has)} of {what} (it needs {needs})"


def _size(num_bytes: float) -> str:
    return with_unit(num_bytes, _BYTES) if num_bytes else "0 B"
