"""Turns the sizes of a plan into values for the Helm chart in k8s/chart."""

from __future__ import annotations

import math
from dataclasses import asdict
from typing import Any, Final

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.settings import RunSettings
from diloco_fleet.planning.model import FleetModel
from diloco_fleet.planning.ranks import STATE_COPY_BYTES, RankLoad, passing_ns
from diloco_fleet.planning.relays import SiteSizing
from diloco_fleet.planning.sizing import Sizing, cores_for
from synchronizer_server.capacity import costs

Values = dict[str, Any]

MARGIN: Final = 1.25
"""Kubernetes kills a process at its limit, and the sizes are computed for equal fragments."""

_GIB: Final = 2**30
_CHECKPOINT_BYTES: Final = STATE_COPY_BYTES + costs.FP32_BYTES
"""Per parameter, in a learner's files."""
_UPLOAD_BYTES_PER_S: Final = 80e6
"""Of one rank, which sends one request at a time. AWS expects 85 to 90 MB/s of a request to S3."""

# The chart's defaults, to which the plan adds or below which it does not go.
_SCRIPT_GIB_PER_GPU: Final = 8
_CORES_PER_GPU: Final = 4
_LEARNER_DISK_GIB: Final = 12
_SERVER_DISK_GIB: Final = 4
_LEAST_MEMORY_GIB: Final = 2
_STOP_S: Final = 50
_CHECKPOINT_EVERY_S: Final = 300
_READY_S: Final = 60
_STEP_TIMEOUT_S: Final = 3600
_STAGED_MIB: Final = 512


def chart_values(
    model: FleetModel, run: RunSettings, sizing: Sizing, rank: RankLoad, *, gpus_per_node: int,
    num_sites: int | None, site: SiteSizing | None,
) -> Values:  # fmt: skip
    """Returns the values that all releases of a fleet share. They name no image and no storage.

    Args:
        model: the parameters and the step time.
        run: the chosen settings.
        sizing: the hub, with a standby.
        rank: the busiest rank of a learner. Each rank has one GPU.
        gpus_per_node: the most ranks in one pod.
        num_sites: datacenters beside the hub. With None, one release runs the whole fleet.
        site: the largest of those datacenters.

    Raises:
        UsageError: CONFIG_CONFLICT if a learner's ranks do not fill whole nodes.
    """
    values: Values = {"learners": run.num_learners}
    if num_sites:
        counts = {
            f"dc-{x + 1}": len(range(x, run.num_learners, num_sites)) for x in range(num_sites)
        }
        values = {"role": "hub", "datacenters": counts, "tls": {"mode": "secrets"}}
    values["run"] = _run(run)
    values |= _learners(model, rank, gpus_per_node)
    values["synchronizer"] = _synchronizer(run, sizing, is_remote=bool(num_sites))
    if site and site.num_learners > 1:
        values["relay"] = _relay(site, sizing.num_shards)
    # The evaluator's claim holds the download, of three copies in fp32, and the exported model.
    fp32_bytes = costs.FP32_BYTES * model.params
    values["evaluator"] = {
        "storage": f"{_gib(MARGIN * 4 * fp32_bytes)}Gi",
        "resources": _server(1, costs.PROCESS_BYTES + fp32_bytes),
    }
    return values


def leader_busy_cores(run: RunSettings, sizing: Sizing, num_streams: int) -> float:
    """Returns the cores that a leader keeps busy by passing so many learners' ranges to shards."""
    return num_streams * sizing.params * passing_ns(run) * 1e-9 / sizing.sync_s


def _run(run: RunSettings) -> Values:
    """Returns what the planner chose, and each other setting that is not at its default."""
    settings, defaults = asdict(run), asdict(RunSettings())
    defaults |= RunSettings.defaults_given(settings)
    del settings["num_learners"]  # The chart counts them.
    chosen = ("quorum", "sync_interval", "codec_up", "codec_down")
    return {name: x for name, x in settings.items() if name in chosen or x != defaults[name]}


def _learners(model: FleetModel, rank: RankLoad, gpus_per_node: int) -> Values:
    gpus = min(gpus_per_node, rank.num_ranks)
    pods, rest = divmod(rank.num_ranks, gpus)
    if rest:
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            f"a learner's {rank.num_ranks} ranks do not fill whole nodes of {gpus} GPUs; change "
            "--chips, -M or --gpus-per-node",
        )
    checkpoint_bytes = _CHECKPOINT_BYTES * model.params
    upload_s = checkpoint_bytes / rank.num_ranks / _UPLOAD_BYTES_PER_S
    storage_gib = _gib(2 * checkpoint_bytes / pods)
    memory_gib = gpus * _SCRIPT_GIB_PER_GPU + _gib(MARGIN * gpus * rank.memory_bytes)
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


def _synchronizer(run: RunSettings, sizing: Sizing, *, is_remote: bool) -> Values:
    fragment = sizing.params / run.num_fragments
    pushes, updates = (
        run.overlap * sizing.num_learners * fragment * costs.wire_bytes(x)
        for x in (run.codec_up, run.codec_down)
    )
    holder = sizing.shard or sizing.synchronizer
    storage, resources = f"{_gib(holder.disk_bytes)}Gi", _server(holder.cores, holder.memory_bytes)
    values: Values = {"shards": sizing.num_shards, "storage": storage, "resources": resources}
    if sizing.shard:
        # The chart exposes no shard, so the leader carries the traffic of other clusters. A
        # fragment's state passes through it for an observer, or for a snapshot without a location.
        memory = costs.PROCESS_BYTES + is_remote * (pushes + updates)
        memory += fragment * costs.state_bytes(run)
        values = {
            "shards": sizing.num_shards,
            "shardStorage": storage,
            "shardResources": resources,
            "resources": _server(cores_for(1.0) if is_remote else 1, memory),
        }
    if (staged_mib := math.ceil(pushes / 2**20)) > _STAGED_MIB:
        values["env"] = [{"name": "DILOCO_MAX_STAGED_MB", "value": str(staged_mib)}]
    return values


def _relay(site: SiteSizing, num_shards: int) -> Values:
    count = site.num_relays
    # When one dies, the others take over its ranges.
    growth = math.ceil(num_shards / max(count - 1, 1)) / math.ceil(num_shards / count)
    resources = _server(site.relay.cores, growth * site.relay.memory_bytes)
    return {"enabled": True, "replicas": count, "resources": resources}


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
