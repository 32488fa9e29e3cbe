"""Sizes the sites' links with relays, and with a part of the shards in each, as in the paper."""

import math
from dataclasses import dataclass, replace
from typing import Final

from decoupled_diloco.errors import conflict
from decoupled_diloco.layout import MAX_SHARDS
from decoupled_diloco.outer import OuterOptimizer
from decoupled_diloco.settings import RunSettings
from diloco_fleet.planning.model import MOST_OF_LINK, FleetModel
from diloco_fleet.planning.sizing import Hub, Resources, Sizing, cores_for, size_hub, with_scavenged
from synchronizer_server.capacity import costs

_FEWEST_SITES: Final = 3
"""With two, a hub in either site has the same traffic."""
_PLAIN_OPTIMIZER: Final = "nesterov"

# Sizes a site's relays, and its link to the hub with and without them.


@dataclass(frozen=True, slots=True, kw_only=True)
class SiteSizing:
    """The largest site of a fleet. Every figure is computed.

    Attributes:
        num_learners: its learners.
        num_relays: the fewest that suffice on machines like the shards', and at most one per shard.
        relay: the busiest of them, with its traffic to the learners and to the hub.
        direct_bits_per_s: the link's average rate in each direction without a relay.
        up_bits_per_s: its rate towards the hub with relays.
        down_bits_per_s: its rate from the hub with relays.
    """

    num_learners: int
    num_relays: int
    relay: Resources
    direct_bits_per_s: float
    up_bits_per_s: float
    down_bits_per_s: float


def size_site(run: RunSettings, sizing: Sizing, hub: Hub, num_sites: int) -> SiteSizing:
    """Sizes one of several sites that share the learners evenly.

    Raises:
        UsageError: CONFIG_CONFLICT for more sites than learners.
    """
    if num_sites > sizing.num_learners:
        raise conflict(
            f"--sites is {num_sites}, but there are only {sizing.num_learners} learners; give "
            "fewer sites or a larger -M"
        )
    count = math.ceil(sizing.num_learners / num_sites)
    num_shards = sizing.num_shards
    per_s = sizing.params / sizing.sync_s
    up, down = (8 * per_s * costs.wire_bytes(x) for x in (run.codec_up, run.codec_down))
    is_summed = OuterOptimizer.named(run.outer_optimizer).push is OuterOptimizer.push
    memory = sizing.params * costs.relay_memory_bytes(run, count)
    busy_cores = per_s * costs.relay_cpu_ns(run, count) * 1e-9
    bits_in = is_summed * count * up + down
    bits_out = count * down + is_summed * up
    load = max(hub.loads(memory, busy_cores, max(bits_in, bits_out)).values())
    # A relay carries the ranges of whole shards.
    num_relays = math.ceil(num_shards / max(math.floor(num_shards / load), 1))
    share = math.ceil(num_shards / num_relays) / num_shards
    return SiteSizing(
        num_learners=count,
        num_relays=num_relays,
        relay=Resources(
            cores=cores_for(share * busy_cores),
            memory_bytes=costs.PROCESS_BYTES + share * memory,
            disk_bytes=0.0,
            in_bits_per_s=share * bits_in,
            out_bits_per_s=share * bits_out,
        ),
        direct_bits_per_s=count * max(up, down),
        up_bits_per_s=up if is_summed else count * up,
        down_bits_per_s=down,
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class SiteShards:
    """A fleet whose sites divide the leader's shards evenly. Rates are for the busier direction.

    Attributes:
        run: the settings that this layout sustains.
        sizing: its processes.
        num_sites: the sites. One with several learners has relays.
        shards_per_site: the fewest that have enough memory, CPU and bandwidth.
        hub_bits_per_s: what the link of a single hub would carry instead.
        site_bits_per_s: what a site's link carries without flattening.
        flattening_bits_per_s: what flattening adds to that.
        can_flatten: whether the link has room for it. If not, ``run`` does not flatten.
        standby_bits_per_s: what a standby outside the sites receives while it follows.
    """

    run: RunSettings
    sizing: Sizing
    num_sites: int
    shards_per_site: int
    hub_bits_per_s: float
    site_bits_per_s: float
    flattening_bits_per_s: float
    can_flatten: bool
    standby_bits_per_s: float


def hub_traffic(model: FleetModel, run: RunSettings, num_sites: int | None) -> float:
    """Returns the bit/s between a hub and all sites. By default, each learner is a site."""
    run = with_scavenged(model, run)
    count = _count_sites(run, num_sites)
    return count * _rate(model, run, max(_site_bytes(run, count)))


def offer_site_shards(
    model: FleetModel, run: RunSettings, hub: Hub, num_sites: int | None
) -> SiteShards | None:
    """Returns the layout if a link is the hub's limit, and the sites' links can take its place."""
    count = _count_sites(run, num_sites)
    needed = size_hub(model, run, hub).shards_needed
    needs_link = needed["link"] > max(needed["memory"], needed["cpu"])
    central = hub_traffic(model, run, num_sites)
    is_limit = central > MOST_OF_LINK * hub.hub_link or needs_link
    per_site = math.ceil(max(needed.values()) / count)
    if not is_limit or count < _FEWEST_SITES or count * per_site > MAX_SHARDS:
        return None

    # A site sends its push to the other sites' shards, and its shards send them their updates.
    exchanged = sum(_site_bytes(run, count))
    log = _rate(model, run, costs.entry_bytes(run))
    plain = _rate(model, run, exchanged) * (count - 1) / count + hub.standby * log / count
    if model.transfer_s(plain) > MOST_OF_LINK:
        return None
    # A site's shards are neighbors, so they exchange bands with other sites as a single one does.
    spare = replace(hub, shard_link=max(model.link - plain, 1e3))
    matrices = size_hub(model, run, replace(spare, shards=count)).matrices
    if not matrices.keeps_up:
        run = replace(run, outer_optimizer=_PLAIN_OPTIMIZER)
    machines = min(hub, spare, key=lambda x: x.shard_link)
    sizing = size_hub(model, run, replace(machines, shards=count * per_site))
    return SiteShards(
        run=run,
        sizing=replace(sizing, shards_needed=needed),
        num_sites=count,
        shards_per_site=per_site,
        hub_bits_per_s=central,
        site_bits_per_s=plain,
        flattening_bits_per_s=matrices.bits_per_s,
        can_flatten=matrices.keeps_up,
        standby_bits_per_s=log,
    )


def _count_sites(run: RunSettings, num_sites: int | None) -> int:
    return min(num_sites or run.num_learners, run.num_learners)


def _site_bytes(run: RunSettings, num_sites: int) -> tuple[float, float]:
    """Returns what an average site sends and receives, per parameter and sync."""
    is_summed = OuterOptimizer.named(run.outer_optimizer).push is OuterOptimizer.push
    num_pushes = 1 if is_summed else run.num_learners / num_sites
    return num_pushes * costs.wire_bytes(run.codec_up), costs.wire_bytes(run.codec_down)


def _rate(model: FleetModel, run: RunSettings, bytes_per_parameter: float) -> float:
    return 8 * model.params * bytes_per_parameter / (run.sync_interval * model.step)
