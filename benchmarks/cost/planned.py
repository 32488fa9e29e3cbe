"""The figures of `diloco plan`, in the units in which the benchmarks measure them."""

import json
import subprocess
from pathlib import Path
from typing import Final, NamedTuple

from benchmarks.harness.process import DILOCO, environment
from benchmarks.harness.released import import_variables
from decoupled_diloco.settings import RunSettings
from diloco_fleet.planning.model import FleetModel
from diloco_fleet.planning.ranks import Hosts, size_rank
from diloco_fleet.planning.sizing import Hub, size_hub

PLAN_FOR_70B: Final = "plan --params 70e9 --learners 8 --step 2 -H 12 --recipe fast --link 100Gbit"


class Planned(NamedTuple):
    """The planned costs of a fleet without a standby.

    Attributes:
        hub_ns: CPU time of the leader and all shards, per parameter and sync.
        learner_ns: the same for a learner of one rank.
        peak_bytes: memory of a process that holds the model.
        network_bytes: what that process receives and sends in a sync.
    """

    hub_ns: float
    learner_ns: float
    peak_bytes: float
    network_bytes: float


def planned_costs(run: RunSettings, params: float, width: int, num_shards: int = 1) -> Planned:
    """Sizes a fleet as `diloco plan` does."""
    model = FleetModel(params=params)
    sizing = size_hub(model, run, Hub(shards=num_shards, width=width))
    holder = sizing.shard or sizing.synchronizer
    ns_per_core = 1e9 * sizing.sync_s / params
    bits_per_s = holder.in_bits_per_s + holder.out_bits_per_s + 2 * sizing.matrices.bits_per_s
    added_cores = sizing.matrices.busy_cores + sizing.sharding_cores
    return Planned(
        hub_ns=sizing.unit_costs.cpu_ns + added_cores * ns_per_core,
        learner_ns=size_rank(model, run, Hosts(ranks=1)).busy_cores * ns_per_core,
        peak_bytes=holder.memory_bytes,
        network_bytes=bits_per_s * sizing.sync_s / 8,
    )


def cores_for_70b(source: Path) -> int:
    """Returns the cores of the hub in `PLAN_FOR_70B`, as a source tree computes them."""
    command = [*DILOCO, *PLAN_FOR_70B.split(), "--json"]
    printed = subprocess.check_output(command, env=environment(import_variables(source)))
    return int(json.loads(printed)["sizing"]["total"]["cores"])
