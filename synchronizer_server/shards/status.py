"""Describes a synchronizer's shards for the status, whatever its role."""

from decoupled_diloco.v1 import admin_pb2 as pb
from synchronizer_server.shards.group import Shards


def shard_statuses(shards: Shards | None) -> list[pb.ShardStatus]:
    """Returns the status of every shard, in order."""
    return [
        pb.ShardStatus(
            address=view.address,
            connected=view.is_connected,
            reason="" if view.error is None else view.error.reason,
            message="" if view.error is None else view.error.message,
            num_parameters=view.num_parameters,
            num_rounds=view.num_rounds,
            num_relayed=view.num_relayed,
            info=view.info,
            slowdown=0.0 if view.slowdown is None else view.slowdown.lost_share,
            stalled_seconds=view.stalled_s,
        )
        for view in (() if shards is None else shards.views)
    ]
