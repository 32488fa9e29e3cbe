"""Sizes a site's relays, and its link to the hub with and without them."""

from __future__ import annotations

import math
from dataclasses import dataclass

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.outer import OuterOptimizer
from decoupled_diloco.settings import RunSettings
from diloco_fleet.planning.sizing import Hub, Resources, Sizing, cores_for
from synchronizer_server.capacity import costs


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
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            f"--sites is {num_sites}, but there are only {sizing.num_learners} learners; give "
            "fewer sites or a larger -M",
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
