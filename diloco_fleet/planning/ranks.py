"""Sizes the ranks of a learner, each of which holds and sends a range of every fragment."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final, NamedTuple

from decoupled_diloco.config.fields import quantity, setting
from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.layout.in_flight import most_on_device, most_pinned, most_retained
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


ALONE: Final = UnitCost(memory_bytes=5.0, cpu_ns=3.8)
"""A learner of one rank in `make bench-island`, which uses `MEASURED_RUN`."""

EXCHANGE: Final = UnitCost(memory_bytes=1.4, cpu_ns=6.9)
"""What R ranks together add to `ALONE`: R times the busiest rank's figure, less `ALONE`."""

MEASURED_RUN: Final = RunSettings(codec_up="int4", codec_down="int4")

STATE_COPY_BYTES: Final = 3 * costs.FP32_BYTES
"""Per parameter, the one host copy that checkpoints, snapshots and donations share, with AdamW."""

_EXCHANGED_BYTES: Final = 2 * costs.FP32_BYTES
"""Per parameter and full sync, between the ranks: once for the push, and once for the update."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Hosts:
    """What the learners' machines can spare beside training.

    Raises:
        UsageError: CONFIG_INVALID, naming the setting.
    """

    ranks: int | None = setting(None, "processes of one learner [default: one per chip]")
    rank_memory: float = quantity(64 * 2.0**30, SIZE, "host memory that one rank can spare")
    rank_cores: float = setting(1.0, "cores that one rank can spare, on average")
    rank_link: float = quantity(10e9, RATE, "a rank's bandwidth to the others, for gloo")
    rank_routes: bool = setting(True, "every rank reaches the synchronizer, not only rank 0")

    def __post_init__(self) -> None:
        for name, least, example in (
            ("ranks", 1, "8"),
            ("rank_memory", 1e6, "64GiB"),
            ("rank_cores", 0.01, "1"),
            ("rank_link", 1e3, "10Gbit"),
        ):
            if (value := getattr(self, name)) is not None and not least <= value <= 1e15:
                why = f"{name} is {value}; give {least:g} to 1e15, such as {example}"
                raise UsageError(Reason.CONFIG_INVALID, why)


@dataclass(frozen=True, slots=True, kw_only=True)
class RankLoad:
    """The needs of a learner's busiest rank, beyond those of training. Every figure is computed.

    Attributes:
        num_ranks: the ranks of one learner.
        num_holders: those that hold a range. A range is at least one slab.
        memory_bytes: peak host memory, with a checkpoint in flight, in the slowest learner.
        pinned_bytes: the bound on further host memory that a GPU pins, however slow the learner.
        device_bytes: the bound on GPU memory.
        busy_cores: cores that are busy on average.
        hub_bits_per_s: traffic with the synchronizer, in the busier direction.
        island_bits_per_s: traffic with the other ranks, in each direction.
    """

    num_ranks: int
    num_holders: int
    memory_bytes: float
    pinned_bytes: float
    device_bytes: float
    busy_cores: float
    hub_bits_per_s: float
    island_bits_per_s: float

    def shortages(self, hosts: Hosts) -> list[str]:
        """Returns which of ``memory``, ``cores`` and ``link`` the hosts lack."""
        lacks = {
            "memory": self.memory_bytes + self.pinned_bytes > hosts.rank_memory,
            "cores": self.busy_cores > hosts.rank_cores,
            "link": self.island_bits_per_s > MOST_OF_LINK * hosts.rank_link,
        }
        return [name for name, is_lacking in lacks.items() if is_lacking]


def size_rank(model: FleetModel, run: RunSettings, hosts: Hosts) -> RankLoad:
    """Sizes the busiest rank for equal fragments, in an island whose model is sharded."""
    num_ranks = hosts.ranks or max(int(model.chips // run.num_learners), 1)
    holders = min(num_ranks, math.ceil(model.params / run.num_fragments / SLAB))
    is_island, sync_s = num_ranks > 1, run.sync_interval * model.step
    wire = [costs.wire_bytes(x) for x in (run.codec_up, run.codec_down)]
    more_wire = sum(wire) - 2 * costs.wire_bytes(MEASURED_RUN.codec_up)
    in_flight = ALONE.memory_bytes - costs.FP32_BYTES + is_island * EXCHANGE.memory_bytes
    in_flight *= _share_in_flight(run, _slowest_span(model, run)) / _share_in_flight(MEASURED_RUN)
    memory = costs.FP32_BYTES * (1 + run.error_feedback) + in_flight
    memory += more_wire * _share_in_flight(run)
    cpu_ns = ALONE.cpu_ns + is_island * EXCHANGE.cpu_ns + more_wire * _ns_per_wire_byte()
    own, copy = model.params / holders, STATE_COPY_BYTES * model.params / num_ranks
    relayed = 0.0 if hosts.rank_routes else model.params - own
    fragment_bytes = costs.FP32_BYTES * model.params / run.num_fragments / num_ranks
    span, keeps_steps = longest_span(run.num_fragments), run.keeps_delayed_steps
    if keeps_steps:
        retained = most_retained(run.overlap, _slowest_span(model, run))
        memory += costs.FP32_BYTES * retained / run.num_fragments
    return RankLoad(
        num_ranks=num_ranks,
        num_holders=holders,
        memory_bytes=own * memory + copy + relayed * sum(wire) * _share_in_flight(run),
        pinned_bytes=fragment_bytes * most_pinned(run.overlap, span, keeps_steps=keeps_steps),
        device_bytes=fragment_bytes * most_on_device(),
        busy_cores=(own * cpu_ns + relayed * _passing_ns(run)) * 1e-9 / sync_s,
        hub_bits_per_s=8 * (own + relayed) * max(wire) / sync_s,
        island_bits_per_s=8 * (is_island * own * _EXCHANGED_BYTES + relayed * max(wire)) / sync_s,
    )


def hub_connections(num_learners: int, num_ranks: int) -> int:
    """Returns about how many connections the leader and each shard must accept.

    Each rank has one. A learner has more for reports, for recoveries and on a long link.
    """
    return num_learners * (num_ranks + 2 + MAX_CONNECTIONS)


def _passing_ns(run: RunSettings) -> float:
    """Returns the CPU time per parameter and full sync to receive payloads and send them on."""
    wire = costs.wire_bytes(run.codec_up) + costs.wire_bytes(run.codec_down)
    return 2 * wire * _ns_per_wire_byte()


def _slowest_span(model: FleetModel, run: RunSettings) -> int:
    """Returns the span of the slowest learner, at the pace of the fastest."""
    step_s = model.step * (1.0 + model.speed_spread)
    if model.stragglers:
        step_s *= model.slowdown
    if model.slowdown_every < math.inf:
        step_s *= model.slowdown
    pace = Pace(run, run.num_fragments, step_s=model.step)
    return span_of(step_s, pace, is_needed=run.quorum >= run.num_learners + model.scavenged)


def _share_in_flight(run: RunSettings, span: int = 1) -> float:
    return min((run.overlap + span) / run.num_fragments, 1.0)


def _ns_per_wire_byte() -> float:
    """Returns what one more byte on the wire was measured to cost the synchronizer."""
    more_bytes = 2 * costs.MEASURED_LEARNERS * (costs.wire_bytes("bf16") - costs.wire_bytes("int4"))
    return (costs.CPU_NS["bf16"] - costs.CPU_NS["int4"]) / more_bytes
