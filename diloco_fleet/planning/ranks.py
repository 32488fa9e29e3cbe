"""Sizes the ranks of a learner, each of which holds and sends a range of every fragment."""

import math
from dataclasses import dataclass
from typing import Final, NamedTuple

from decoupled_diloco.config.fields import quantity, setting
from decoupled_diloco.errors import invalid
from decoupled_diloco.layout.in_flight import (
    MAX_FLAT_ELEMENTS,
    MAX_ON_DEVICE,
    MAX_STAGED,
    most_on_device,
    most_pinned,
    most_retained,
)
from decoupled_diloco.layout.ranges import num_relieved_slabs
from decoupled_diloco.rpc.stripes import MAX_CONNECTIONS
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.values.versions import SLAB
from diloco_fleet.planning.model import MOST_OF_LINK, RATE, SIZE, FleetModel
from synchronizer_server.capacity import costs
from synchronizer_server.core.pacing import Pace
from synchronizer_server.core.spans import longest_span, span_of


class UnitCost(NamedTuple):
    """Peak bytes of host memory per parameter, and CPU time per parameter and full sync."""

    memory_bytes: float
    cpu_ns: float


ALONE: Final = UnitCost(memory_bytes=6.0, cpu_ns=6.2)
"""A learner of one rank in `make bench-island` on a 2 GHz Xeon, with `MEASURED_RUN`.

The memory is rounded up to the published copy, plus a copy and an update for each round in flight.
"""

EXCHANGE: Final = UnitCost(memory_bytes=1.6, cpu_ns=7.9)
"""What R ranks together add to `ALONE`: R times the busiest rank's figure, less `ALONE`."""

MEASURED_RUN: Final = RunSettings(num_learners=1)

STATE_COPY_BYTES: Final = 3 * costs.FP32_BYTES
"""Per parameter, the one host copy that checkpoints, snapshots and donations share, with AdamW."""

_MAX_DEVICE_BYTES: Final = MAX_ON_DEVICE * MAX_FLAT_ELEMENTS * costs.FP32_BYTES

_REPLICA_UPDATES: Final = 2
"""Updates in a replica's host memory at its peak: one waits for its step while the next arrives."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Hosts:
    """What the learners' machines can spare beside training.

    Raises:
        UsageError: CONFIG_INVALID, naming the setting.
    """

    ranks: int | None = setting(None, "processes of one learner [default: one per chip]")
    ranks_per_replica: int | None = setting(
        None, "ranks that shard one copy of the model: 1 for DDP [default: all]"
    )
    gpus_per_node: int = setting(8, "ranks on one machine")
    rank_memory: float = quantity(64 * 2.0**30, SIZE, "host memory that one rank can spare")
    rank_cores: float = setting(1.0, "cores that one rank can spare, on average")
    rank_link: float = quantity(10e9, RATE, "a rank's bandwidth to other machines, for gloo")
    rank_routes: bool = setting(True, "every rank reaches the synchronizer, not only rank 0")

    def __post_init__(self) -> None:
        for name, least, example in (
            ("ranks", 1, "8"),
            ("ranks_per_replica", 1, "8"),
            ("gpus_per_node", 1, "8"),
            ("rank_memory", 1e6, "64GiB"),
            ("rank_cores", 0.01, "1"),
            ("rank_link", 1e3, "10Gbit"),
        ):
            if (value := getattr(self, name)) is not None and not least <= value <= 1e15:
                flag = f"--{name.replace('_', '-')} {example}"
                raise invalid(f"{name} is {value}; give {least:g} to 1e15, such as {flag}")
        if self.ranks and self.ranks % (self.ranks_per_replica or 1):
            raise invalid(
                f"{self.ranks} ranks do not form whole replicas of {self.ranks_per_replica}; give "
                "--ranks a multiple of --ranks-per-replica"
            )


@dataclass(frozen=True, slots=True, kw_only=True)
class RankLoad:
    """The needs of a learner's busiest rank, beyond those of training. Every figure is computed.

    Attributes:
        num_ranks: the ranks of one learner.
        num_holders: those that hold a range. A range is at least one slab.
        memory_bytes: peak host memory, with a checkpoint in flight, in the slowest learner.
        checkpoint_bytes: of that, its share of the copy for a checkpoint that its machine makes.
        pinned_bytes: the bound on further host memory that a GPU pins, however slow the learner.
        device_bytes: the bound on GPU memory.
        busy_cores: cores that are busy on average.
        hub_bits_per_s: traffic with the synchronizer, in the busier direction.
        island_bits_per_s: traffic with the other ranks, in each direction.
        network_bits_per_s: the part of that with ranks on other machines.
        machine_bits_per_s: the same for all ranks of its machine together.
    """

    num_ranks: int
    num_holders: int
    memory_bytes: float
    checkpoint_bytes: float
    pinned_bytes: float
    device_bytes: float
    busy_cores: float
    hub_bits_per_s: float
    island_bits_per_s: float
    network_bits_per_s: float
    machine_bits_per_s: float

    def shortages(self, hosts: Hosts) -> list[str]:
        """Returns which of ``memory``, ``cores`` and ``link`` the hosts lack."""
        lacks = {
            "memory": self.memory_bytes + self.pinned_bytes > hosts.rank_memory,
            "cores": self.busy_cores > hosts.rank_cores,
            "link": self.network_bits_per_s > MOST_OF_LINK * hosts.rank_link,
        }
        return [name for name, is_lacking in lacks.items() if is_lacking]


class _Island(NamedTuple):
    """A learner's ranks. Those of a replica are consecutive, and so are those of a machine."""

    num_ranks: int
    per_replica: int
    per_machine: int

    @property
    def replicas(self) -> float:
        return self.num_ranks / self.per_replica

    @property
    def machine_share(self) -> float:
        """The share of the model that one machine holds."""
        return min(self.per_machine / self.per_replica, 1.0)

    def received_bytes(self, together: int) -> float:
        """Returns what a group of consecutive ranks gets from outside, per parameter and sync."""
        owned = together / self.num_ranks
        held = min(together / self.per_replica, 1.0)
        for_push = owned * (1 - held)
        for_update = held * (1 - owned)
        return costs.FP32_BYTES * (for_push + for_update)


def size_rank(model: FleetModel, run: RunSettings, hosts: Hosts) -> RankLoad:
    """Sizes the busiest rank for equal fragments."""
    num_ranks = hosts.ranks or max(int(model.chips // run.num_learners), 1)
    per_replica = min(hosts.ranks_per_replica or num_ranks, num_ranks)
    island = _Island(num_ranks, per_replica, min(hosts.gpus_per_node, num_ranks))
    holders = min(num_ranks, math.ceil(model.params / run.num_fragments / SLAB))
    own = model.params / holders
    relayed = 0.0 if hosts.rank_routes else model.params - own
    wire = [costs.wire_bytes(x) for x in (run.codec_up, run.codec_down)]
    sync_s = run.sync_interval * model.step

    is_needed = run.quorum >= run.num_learners + model.scavenged
    fastest = Pace(run, run.num_fragments, step_s=model.step)
    span = span_of(model.slowest_step, fastest, is_needed=is_needed)
    copy = STATE_COPY_BYTES * model.params * island.machine_share / island.per_machine
    replicated = model.params / per_replica - model.params / num_ranks
    most_owned = own + _taken_from_root(own, holders, run.num_fragments)
    memory = copy + most_owned * _owner_bytes(run, span, is_island=num_ranks > 1)
    memory += replicated * _replica_bytes(run, span)
    if run.keeps_delayed_steps and not is_needed:
        # Its pushed copies wait beside the spares. A learner whom every round needs makes none.
        retained = most_retained(run.overlap, span) / run.num_fragments
        memory += (own + replicated) * costs.FP32_BYTES * retained
    memory += relayed * sum(wire) * _share_in_flight(run)
    fragment_bytes = costs.FP32_BYTES * model.params / run.num_fragments / num_ranks
    on_device = most_on_device(island.replicas, keeps_steps=run.keeps_delayed_steps)
    pinned = most_pinned(
        run.overlap,
        longest_span(run.num_fragments),
        keeps_steps=run.keeps_delayed_steps,
        replicas=island.replicas,
    )

    cpu_ns = own * (ALONE.cpu_ns + _more_wire_bytes(run) * _ns_per_wire_byte())
    cpu_ns += relayed * (2 * sum(wire) * _ns_per_wire_byte())  # Received, and sent on.
    if num_ranks > 1:
        # The exchange was measured without replicas, and its time follows the bytes that it moves.
        measured = island._replace(per_replica=num_ranks).received_bytes(1)
        cpu_ns += own * EXCHANGE.cpu_ns * island.received_bytes(1) / measured

    from_ranks = model.params * island.received_bytes(1)
    from_machines = model.params * island.received_bytes(island.per_machine)
    passed_on = relayed * max(wire)
    passed_far = passed_on * (num_ranks - island.per_machine) / max(num_ranks - 1, 1)
    return RankLoad(
        num_ranks=num_ranks,
        num_holders=holders,
        memory_bytes=memory,
        checkpoint_bytes=copy,
        pinned_bytes=fragment_bytes * pinned,
        device_bytes=min(fragment_bytes * on_device, _MAX_DEVICE_BYTES),
        busy_cores=cpu_ns * 1e-9 / sync_s,
        hub_bits_per_s=8 * (own + relayed) * max(wire) / sync_s,
        island_bits_per_s=8 * (from_ranks + passed_on) / sync_s,
        network_bits_per_s=8 * (from_machines / island.per_machine + passed_far) / sync_s,
        machine_bits_per_s=8 * (from_machines + passed_far) / sync_s,
    )


def hub_connections(num_learners: int, num_ranks: int) -> int:
    """Returns about how many connections the leader and each shard must accept.

    Each rank has one. A learner has more for reports, for recoveries and on a long link.
    """
    return num_learners * (num_ranks + 2 + MAX_CONNECTIONS)


def _taken_from_root(even_share: float, num_holders: int, num_fragments: int) -> float:
    """Returns the parameters that each other rank owns for rank 0. They matter in a small model."""
    if num_holders == 1:
        return 0.0
    num_slabs = num_relieved_slabs(math.ceil(even_share / num_fragments / SLAB))
    return num_slabs * SLAB * num_fragments / (num_holders - 1)


def _owner_bytes(run: RunSettings, span: int, *, is_island: bool) -> float:
    """Returns a rank's peak memory per parameter of its own ranges."""
    in_flight = ALONE.memory_bytes - costs.FP32_BYTES + is_island * EXCHANGE.memory_bytes
    in_flight *= _share_in_flight(run, span) / _share_in_flight(MEASURED_RUN)
    memory = costs.FP32_BYTES * (1 + run.error_feedback) + in_flight
    return memory + _more_wire_bytes(run) * _share_in_flight(run)


def _replica_bytes(run: RunSettings, span: int) -> float:
    """Returns a rank's peak memory per parameter that it holds beyond an even share."""
    updates = min(_REPLICA_UPDATES + span - 1, MAX_STAGED + 1, run.num_fragments)
    copies = run.overlap + span if run.keeps_delayed_steps else 0
    return costs.FP32_BYTES * (updates + copies) / run.num_fragments


def _more_wire_bytes(run: RunSettings) -> float:
    """Returns the bytes per parameter that a push and an update take beyond `MEASURED_RUN`."""
    wire = costs.wire_bytes(run.codec_up) + costs.wire_bytes(run.codec_down)
    return wire - 2 * costs.wire_bytes(MEASURED_RUN.codec_up)


def _share_in_flight(run: RunSettings, span: int = 1) -> float:
    return min((run.overlap + span) / run.num_fragments, 1.0)


def _ns_per_wire_byte() -> float:
    """Returns what one more byte on the wire was measured to cost the synchronizer."""
    more_bytes = 2 * costs.MEASURED_LEARNERS * (costs.wire_bytes("bf16") - costs.wire_bytes("int4"))
    return (costs.CPU_NS["bf16"] - costs.CPU_NS["int4"]) / more_bytes
