"""The cost of the round trip: the rate of a learner's connections, and the trips of a relay."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from decoupled_diloco.rpc.extra_connections import connections_for
from decoupled_diloco.rpc.stripes import MAX_STRIPED_SIBLINGS, MIN_STRIPED_BYTES, SEND_BUFFER_BYTES
from decoupled_diloco.settings import RunSettings
from diloco_fleet.planning.model import FleetModel

_RELAY_ROUND_TRIPS: Final = 2
"""The leader asks a relay for the norms of its pushes, and then for their sum."""


def at_distance(
    model: FleetModel, run: RunSettings, *, num_senders: int, num_shards: int, is_relayed: bool
) -> FleetModel:
    """Returns the model with the link that a learner can fill, and the whole time of a commit.

    Args:
        model: has the link and its latency.
        run: determines the size of a push.
        num_senders: the ranks of a learner that connect to the hub.
        num_shards: the processes that they send to.
        is_relayed: whether relays send in their place, one range for each shard.
    """
    round_trip_s = 2 * model.latency
    num_parts = num_shards if is_relayed else max(num_senders, num_shards)
    part_bytes = model.fragment_bits(run.codec_up, run.num_fragments) / 8 / num_parts
    num_connections = num_parts
    if num_parts <= MAX_STRIPED_SIBLINGS * num_shards and part_bytes >= MIN_STRIPED_BYTES:
        num_connections *= connections_for(round_trip_s)
    return replace(
        model,
        link=min(model.link, num_connections * 8 * SEND_BUFFER_BYTES / round_trip_s),
        commit=model.commit + is_relayed * _RELAY_ROUND_TRIPS * round_trip_s,
    )
