"""Turns the sizes of a plan into values for the Helm chart in k8s/chart."""

import math
from collections.abc import Mapping
from typing import Any, Final

from decoupled_diloco.errors import conflict
from decoupled_diloco.settings import RunSettings
from diloco_fleet.planning.model import MOST_OF_LINK, FleetModel
from diloco_fleet.planning.planner import Plan, chosen_settings, learner_settings
from diloco_fleet.planning.ranks import STATE_COPY_BYTES, RankLoad
from diloco_fleet.planning.site_shards import SiteSizing
from diloco_fleet.planning.sizing import Hub, Sizing, cores_for
from synchronizer_server.capacity import costs
from synchronizer_server.rpc.limits import OWN_STREAMS, STREAMS_PER_RANK, PeerBounds

Values = dict[str, Any]

MARGIN: Final = 1.25
"""Kubernetes kills a process at its limit, and the sizes are computed for equal fragments."""

_GIB: Final = 2**30
_CHECKPOINT_BYTES: Final = STATE_COPY_BYTES + costs.FP32_BYTES
"""Per parameter, in a learner's files."""
_UPLOAD_BYTES_PER_S: Final = 80e6
"""Of one rank, which sends one request at a time. AWS expects 85 to 90 MB/s of a request to S3."""
_DISK_BYTES_PER_S: Final = 125e6
"""Assumed for a cloud's network disk without provisioned throughput."""
_ROUTER_BITS_PER_S: Final = 10e9
"""Assumed for one router with two to four cores."""
_CONNECTION_BYTES: Final = 2 * 2**16
"""A router's two buffers."""
_STREAMS_PER_PART: Final = 2 * STREAMS_PER_RANK
"""A rank checks its route to the leader during each long transfer."""
_MESSAGES_PER_PART: Final = 16
"""Per round: a push, a fetch and their checks count twice each. Catching up doubles that."""

# The chart's defaults, to which the plan adds or below which it does not go.
_SCRIPT_GIB_PER_GPU: Final = 8
_CORES_PER_GPU: Final = 4
_LEARNER_DISK_GIB: Final = 12
_SERVER_DISK_GIB: Final = 4
_LEAST_MEMORY_GIB: Final = 2
_STOP_S: Final = 50
_SERVER_GRACE_S: Final = 60
_EVALUATOR_GRACE_S: Final = 120
_CHECKPOINT_EVERY_S: Final = 300
_READY_S: Final = 60
_STEP_TIMEOUT_S: Final = 3600
_STAGED_MIB: Final = 512


def chart_values(plan: Plan) -> Values:
    """Returns the values that all releases of a fleet share. They name no image and no storage.

    The plan must have a standby. Each rank has one GPU. Without sites, one release runs the fleet.

    Raises:
        UsageError: CONFIG_CONFLICT if a learner's ranks do not fill whole nodes.
    """
    run = plan.chosen
    sizing = plan.sizing
    rank = plan.sized.rank
    values: Values = {"learners": run.num_learners}
    if num_sites := plan.num_sites:
        counts = {
            f"dc-{x + 1}": len(range(x, run.num_learners, num_sites)) for x in range(num_sites)
        }
        values = {"role": "hub", "datacenters": counts}
    values["run"] = chosen_settings(run)
    del values["run"]["num_learners"]  # The chart counts them.
    values |= _learners(plan.model, rank, plan.hosts.gpus_per_node)
    variables = {f"DILOCO_{name.upper()}": x for name, x in learner_settings(run).items()}
    values["learner"] |= _variables("env", variables)
    values["synchronizer"] = _synchronizer(run, sizing, rank, is_remote=bool(num_sites))
    if num_sites and sizing.shard:
        values["router"] = _router(run, sizing, rank, plan.hub)
    if plan.site and plan.site.num_learners > 1:
        values["relay"] = _relay(run, plan.site, sizing, rank)
    # The evaluator's claim holds the download, of three copies in fp32, and the exported model.
    fp32_bytes = costs.FP32_BYTES * sizing.params
    export_s = fp32_bytes * (2 / _DISK_BYTES_PER_S + 1 / _UPLOAD_BYTES_PER_S)
    values["evaluator"] = {
        "storage": f"{_gib(MARGIN * 4 * fp32_bytes)}Gi",
        "resources": _server(1, costs.PROCESS_BYTES + fp32_bytes),
        **_grace(_EVALUATOR_GRACE_S, export_s),
    }
    return values


def _learners(model: FleetModel, rank: RankLoad, gpus_per_node: int) -> Values:
    gpus = min(gpus_per_node, rank.num_ranks)
    pods, rest = divmod(rank.num_ranks, gpus)
    if rest:
        raise conflict(
            f"a learner's {rank.num_ranks} ranks do not fill whole nodes of {gpus} GPUs; change "
            "--chips, -M or --gpus-per-node"
        )
    checkpoint_bytes = _CHECKPOINT_BYTES * model.params
    upload_s = checkpoint_bytes / rank.num_ranks / _UPLOAD_BYTES_PER_S
    storage_gib = _gib(2 * checkpoint_bytes / pods)
    rank_bytes = MARGIN * rank.memory_bytes + rank.pinned_bytes
    memory_gib = gpus * _SCRIPT_GIB_PER_GPU + _gib(gpus * rank_bytes)
    cores = gpus * _CORES_PER_GPU + cores_for(gpus * rank.busy_cores)
    return {
        "learner": {
            "pods": pods,
            "gpus": gpus,
            "maxStepSeconds": max(_READY_S, math.ceil(10 * model.step)),
            "stepTimeoutSeconds": max(_STEP_TIMEOUT_S, math.ceil(10 * model.step)),
            # The last step, an upload that is under way, and the last checkpoint.
            "stopTimeoutSeconds": _STOP_S + math.ceil(model.step + 2 * upload_s),
            "resources": _resources(cores, memory_gib, _LEARNER_DISK_GIB + storage_gib),
        },
        "checkpoints": {
            "storage": f"{storage_gib}Gi",
            "everySeconds": max(_CHECKPOINT_EVERY_S, math.ceil(4 * upload_s)),
        },
    }


def _in_flight(run: RunSettings, sizing: Sizing) -> tuple[float, float]:
    """Returns the bytes of all learners' pushes, and of their updates, in the open rounds."""
    elements = run.overlap * sizing.num_learners * sizing.params / run.num_fragments
    return elements * costs.wire_bytes(run.codec_up), elements * costs.wire_bytes(run.codec_down)


def _peer_limits(num_parts: int, round_s: float) -> dict[str, int]:
    """Returns the limits to raise at a server that gets so many parts per round and peer."""
    default = PeerBounds()
    limits = {}
    if (streams := OWN_STREAMS + _STREAMS_PER_PART * num_parts) > default.max_island_streams:
        limits["DILOCO_MAX_PEER_STREAMS"] = streams
    if (rate := _MESSAGES_PER_PART * num_parts / round_s) > default.peer_message_rate:
        limits["DILOCO_PEER_MESSAGE_RATE"] = math.ceil(rate)
    return limits


def _variables(key: str, variables: Mapping[str, object]) -> Values:
    return {key: [{"name": x, "value": str(y)} for x, y in variables.items()]} if variables else {}


def _grace(default_s: int, work_s: float) -> Values:
    """Returns a longer grace period, if some work at a stop would take much of the default."""
    return {"graceSeconds": default_s + math.ceil(work_s)} if work_s > default_s / 2 else {}


def _synchronizer(run: RunSettings, sizing: Sizing, rank: RankLoad, *, is_remote: bool) -> Values:
    pushes, updates = _in_flight(run, sizing)
    round_s = sizing.sync_s / run.num_fragments
    num_parts = rank.num_holders + sizing.num_shards - 1
    holder = sizing.shard or sizing.synchronizer
    storage = f"{_gib(holder.disk_bytes)}Gi"
    resources = _server(holder.cores, holder.memory_bytes)
    values: Values = {"shards": sizing.num_shards, "storage": storage, "resources": resources}
    threads = {"DILOCO_THREADS": sizing.matrices.threads} if sizing.matrices.threads > 1 else {}
    if sizing.shard:
        # The leader carries the traffic of other clusters while they cannot reach the router. A
        # fragment's state passes through it for a snapshot without a location.
        memory = costs.PROCESS_BYTES + is_remote * (pushes + updates)
        memory += sizing.params / run.num_fragments * costs.state_bytes(run)
        values = {
            "shards": sizing.num_shards,
            "shardStorage": storage,
            "shardResources": resources,
            "resources": _server(cores_for(1.0) if is_remote else 1, memory),
        }
        # The leader passes on the parts of all learners under its own identity.
        passed_on = sizing.num_learners * math.ceil(num_parts / sizing.num_shards)
        values |= _variables("shardEnv", _peer_limits(passed_on, round_s) | threads)
    variables = _peer_limits(num_parts, round_s) | ({} if sizing.shard else threads)
    if (staged_mib := math.ceil(pushes / 2**20)) > _STAGED_MIB:
        variables["DILOCO_MAX_STAGED_MB"] = staged_mib
    # A stopping process reads its store once more, to repair it while it has the state.
    scrub_s = sizing.params * sizing.unit_costs.store_bytes / sizing.num_shards / _DISK_BYTES_PER_S
    return values | _variables("env", variables) | _grace(_SERVER_GRACE_S, scrub_s)


def _router(run: RunSettings, sizing: Sizing, rank: RankLoad, hub: Hub) -> Values:
    """Sizes it for machines like the shards'. Each byte enters and leaves, and a pod may fail."""
    bits_per_s = sizing.total.in_bits_per_s + sizing.total.out_bits_per_s
    count = math.ceil(bits_per_s / min(MOST_OF_LINK * hub.shard_link, _ROUTER_BITS_PER_S))
    # Every rank comes to know every shard, and the kernel's buffers count towards a pod's memory.
    num_connections = sizing.num_learners * rank.num_holders * sizing.num_shards
    memory = sum(_in_flight(run, sizing)) + num_connections * _CONNECTION_BYTES
    return {"enabled": True, "replicas": count + 1, "resources": _server(2, memory / count)}


def _relay(run: RunSettings, site: SiteSizing, sizing: Sizing, rank: RankLoad) -> Values:
    count = site.num_relays
    num_shards = sizing.num_shards
    # When one dies, the others take over its ranges.
    most_shards = math.ceil(num_shards / max(count - 1, 1))
    growth = most_shards / math.ceil(num_shards / count)
    resources = _server(site.relay.cores, growth * site.relay.memory_bytes)
    num_parts = most_shards * (math.ceil(rank.num_holders / num_shards) + 1)
    limits = _peer_limits(num_parts, sizing.sync_s / run.num_fragments)
    return {"enabled": True, "replicas": count, "resources": resources} | _variables("env", limits)


def _server(cores: int, memory_bytes: float) -> Values:
    return _resources(cores, max(_gib(MARGIN * memory_bytes), _LEAST_MEMORY_GIB), _SERVER_DISK_GIB)


def _resources(cores: int, memory_gib: int, disk_gib: int) -> Values:
    memory = f"{memory_gib}Gi"
    return {
        "requests": {"cpu": cores, "memory": memory, "ephemeral-storage": "1Gi"},
        "limits": {"cpu": 2 * cores, "memory": memory, "ephemeral-storage": f"{disk_gib}Gi"},
    }


def _gib(num_bytes: float) -> int:
    return math.ceil(num_bytes / _GIB)
