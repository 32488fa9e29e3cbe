"""Sizes a synchronizer and its shards for a model, from the unit costs."""

import math
from dataclasses import dataclass, replace
from typing import Final

from decoupled_diloco.config.fields import quantity, setting
from decoupled_diloco.errors import invalid
from decoupled_diloco.layout import MAX_SHARDS
from decoupled_diloco.outer import OuterOptimizer
from decoupled_diloco.settings import RunSettings
from diloco_fleet.planning.model import MOST_OF_LINK, RATE, SIZE, FleetModel
from synchronizer_server.capacity import costs
from synchronizer_server.capacity.flattening import MOST_LOAD

_MOST_BUSY_CORES: Final = 1.0
"""Per process, on average. One thread moves its bytes, and one merges."""
_CORES_PER_BUSY_CORE: Final = 2
_DISK_MARGIN: Final = 1.25
"""A store is above its average size while several fragments wait for their checkpoints."""

_LONGER_SIDE: Final = 3.5
"""Of a layer's largest matrix, in widths, as in Llama 3."""
_LONGEST_SIDE: Final = 4
"""Of the parts into which a vocabulary's matrix is cut."""
_EXCESS_BANDS: Final = 2 / 3
"""What the busiest of many shards gets beyond its range if the shards do not balance their work."""
_MOVED_SHARE: Final = 0.3
"""Of the largest matrix: what travels for each cut, with the bands that idler shards take."""
_REMOTE_SHARE: Final = 3 / 4
"""Of a band that its shard must gather."""
_MOST_EXCHANGING: Final = 0.6
"""The share of a round's time for which bands may travel."""

# Sizes the hub's work on whole matrices, for outer optimizers such as ``isoloco-wide``.


@dataclass(frozen=True, slots=True, kw_only=True)
class MatrixLoad:
    """What `OuterOptimizer.matrix` adds to a hub. Without that hook, every figure is 0.

    Attributes:
        width: the shorter side of most matrices.
        busy_cores: cores that are busy on average, over all shards of the leader.
        threads: threads, and cores, to provide in each process that holds the model.
        round_s: the time that the busiest process then needs for a round, with its waits for bands.
        keeps_up: whether the shards' link is fast enough for the leader to flatten every round.
        memory_bytes: working memory of each such process.
        bits_per_s: average rate at which a shard sends to other shards, and also receives.
    """

    width: int = 0
    busy_cores: float = 0.0
    threads: int = 0
    round_s: float = 0.0
    keeps_up: bool = True
    memory_bytes: float = 0.0
    bits_per_s: float = 0.0


def usual_width(params: float) -> int:
    """Returns the width of a dense transformer: 2,048 at 1B, 4,096 at 8B and 8,192 at 64B."""
    return math.ceil(2048 * math.cbrt(params / 1e9))


def size_matrices(model: FleetModel, run: RunSettings, hub: Hub, num_shards: int) -> MatrixLoad:
    """Provides threads for twice the average load, and for the busiest shard to keep up."""
    width = hub.width or usual_width(model.params)
    optimizer = OuterOptimizer.named(run.outer_optimizer)
    if not (element_s := 1e-9 * optimizer.matrix_ns(width)):
        return MatrixLoad()
    period_s = run.sync_interval * model.step / run.num_fragments
    fragment = model.params / run.num_fragments
    own = fragment / num_shards
    largest = min(_LONGER_SIDE * width**2, fragment)
    largest_part = min(_LONGEST_SIDE * width**2, fragment)
    band = min(_LONGER_SIDE * width * min(width, optimizer.band_side or width), fragment)
    cuts_per_shard = (num_shards - 1) / num_shards
    if optimizer.band_side:  # See `choose_workers`.
        busiest = min(math.ceil(own / band) * band, fragment)
    else:
        busiest = max(own + _EXCESS_BANDS * band * cuts_per_shard, band)
    moved = min(_MOVED_SHARE * largest, own / 2) * cuts_per_shard
    element_bits = 2 * 8 * costs.FP32_BYTES
    travel_s = element_bits / (MOST_OF_LINK * hub.shard_link)
    # The busiest shard moves twice the average, but waits only for its first and its last band.
    most_moved = 2 * moved
    waiting_s = min(most_moved, _REMOTE_SHARE * band) * travel_s
    working_s = MOST_LOAD * period_s - min(waiting_s, _MOST_EXCHANGING * period_s)
    threads = math.ceil(element_s * max(2 * own / period_s, busiest / working_s))
    return MatrixLoad(
        width=width,
        busy_cores=fragment * element_s / period_s,
        threads=threads,
        round_s=busiest * element_s / threads + waiting_s,
        keeps_up=most_moved * travel_s <= _MOST_EXCHANGING * period_s,
        memory_bytes=costs.MATRIX_COPIES * costs.FP32_BYTES * largest_part,
        bits_per_s=element_bits * moved / period_s,
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class Hub:
    """The machines that are available to the synchronizers.

    Raises:
        UsageError: CONFIG_INVALID, naming the setting.
    """

    shard_memory: float = quantity(
        64 * 2.0**30, SIZE, "memory that one synchronizer shard may have"
    )
    shard_link: float = quantity(
        10e9, RATE, "a synchronizer shard's bandwidth per second and direction"
    )
    hub_link: float = quantity(
        math.inf, RATE, "bandwidth between the hub and all sites, which its shards share"
    )
    shards: int | None = setting(
        None, "number of synchronizer shards [default: the fewest that suffice]"
    )
    standby: bool = setting(False, "add a standby, with shards of its own")
    width: int | None = setting(
        None,
        "shorter side of most of the model's matrices, for flattening [default: that of a dense "
        "transformer with --params]",
    )

    def __post_init__(self) -> None:
        if not costs.PROCESS_BYTES < self.shard_memory < math.inf:
            why = f"shard_memory is {self.shard_memory:g} bytes; give more than "
            why += f"{costs.PROCESS_BYTES / 1e6:g}MB, with a unit, such as 64GiB"
        elif not 1e3 <= self.shard_link < math.inf:
            why = f"shard_link is {self.shard_link:g} bit/s; give at least 1kbit, such as 10Gbit"
        elif not self.hub_link >= 1e3:
            why = f"hub_link is {self.hub_link:g} bit/s; give at least 1kbit, such as 10Gbit"
        elif self.shards is not None and not 1 <= self.shards <= MAX_SHARDS:
            why = f"shards is {self.shards}; between 1 and {MAX_SHARDS}"
        elif self.width is not None and not 2 <= self.width <= 2**20:
            why = f"width is {self.width}; give the matrices' shorter side, from 2 to {2**20}"
        else:
            return
        raise invalid(why)

    def loads(self, memory_bytes: float, busy_cores: float, bits_per_s: float) -> dict[str, float]:
        """Returns how many of these machines some work fills, by resource."""
        return {
            "memory": memory_bytes / (self.shard_memory - costs.PROCESS_BYTES),
            "cpu": busy_cores / _MOST_BUSY_CORES,
            "link": bits_per_s / (MOST_OF_LINK * self.shard_link),
        }


@dataclass(frozen=True, slots=True, kw_only=True)
class UnitCosts:
    """What a sizing multiplies the parameters by; see `synchronizer_server.capacity.costs`.

    Attributes:
        cpu_ns: CPU time of a full sync.
        memory_bytes: peak memory, without the processes themselves.
        store_bytes: average size of the stores.
        written_bytes: written to disk in a full sync.
    """

    cpu_ns: float
    memory_bytes: float
    store_bytes: float
    written_bytes: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Resources:
    """The needs of one process, or of several together.

    Attributes:
        cores: cores to provide, twice those that are busy on average.
        memory_bytes: peak memory.
        disk_bytes: disk space, with the snapshots if it keeps them.
        written_bytes_per_s: average rate of writes to the disk, without snapshots.
        in_bits_per_s: average rate of payloads that it receives.
        out_bits_per_s: average rate of payloads that it sends.
    """

    cores: int
    memory_bytes: float
    disk_bytes: float
    written_bytes_per_s: float = 0.0
    in_bits_per_s: float = 0.0
    out_bits_per_s: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Sizing:
    """The processes of a hub. Every figure is computed.

    Attributes:
        params: parameters of the model.
        num_learners: M, with the scavenged learners.
        codec: the codec of the pushes.
        sync_s: the time of a full sync, H inner steps.
        unit_costs: the costs of one parameter with these settings.
        matrices: the work on whole matrices. The resources include its cores and memory.
        sharding_cores: cores that the shards' rounds and their exchange of bands keep busy, over
            all shards of the leader. The resources include them too.
        num_shards: S. With 1, the synchronizer holds the model itself.
        shards_needed: the fewest shards for ``memory``, ``cpu`` and ``link``, each taken alone.
        num_replicas: 2 with a standby, else 1.
        synchronizer: the leader, and likewise the standby.
        shard: one shard; None if S is 1.
        total: all processes of all replicas.
        shared_snapshot_bytes: space in the folder or bucket to which shards write; 0 if S is 1.
    """

    params: float
    num_learners: int
    codec: str
    sync_s: float
    unit_costs: UnitCosts
    matrices: MatrixLoad
    sharding_cores: float
    num_shards: int
    shards_needed: dict[str, int]
    num_replicas: int
    synchronizer: Resources
    shard: Resources | None
    total: Resources
    shared_snapshot_bytes: float

    def shortages(self) -> list[str]:
        """Returns for which of ``memory``, ``cpu`` and ``link`` the shards are too few."""
        return [name for name, least in self.shards_needed.items() if least > self.num_shards]


def cores_for(busy_cores: float) -> int:
    """Returns the cores to provide for a process that keeps so many busy on average."""
    return math.ceil(_CORES_PER_BUSY_CORE * busy_cores)


def with_scavenged(model: FleetModel, run: RunSettings) -> RunSettings:
    """Returns the settings with as many learners as take part at night."""
    return replace(run, num_learners=run.num_learners + model.scavenged)


def size_hub(model: FleetModel, run: RunSettings, hub: Hub) -> Sizing:
    """Sizes the hub for equal fragments. If the most shards are too few, it uses those."""
    run = with_scavenged(model, run)
    params = model.params
    sync_s = run.sync_interval * model.step
    unit = UnitCosts(
        cpu_ns=costs.cpu_ns(run, has_standby=hub.standby),
        memory_bytes=costs.memory_bytes(run),
        store_bytes=costs.store_bytes(run),
        written_bytes=costs.written_bytes(run),
    )
    busy_cores = params * unit.cpu_ns * 1e-9 / sync_s
    to_standby = hub.standby * costs.entry_bytes(run)
    bits_in = 8 * params * run.num_learners * costs.wire_bytes(run.codec_up) / sync_s
    bits_out = 8 * params * (run.num_learners * costs.wire_bytes(run.codec_down) + to_standby)
    bits_out /= sync_s
    bits = max(bits_in, bits_out)
    needed = _shards_needed(model, run, hub, (params * unit.memory_bytes, busy_cores, bits))
    count = hub.shards or min(max(needed.values()), MAX_SHARDS)
    matrices, sharding_cores = _added_work(model, run, hub, count)
    # The oldest goes once the next is complete. An automatic series thins out if the disk is full.
    snapshots = ((run.keep_snapshots or 2) + 1) * params
    own_snapshots = snapshots * costs.snapshot_bytes(run) if count == 1 else 0.0
    own_memory = costs.PROCESS_BYTES + matrices.memory_bytes
    holder = Resources(
        cores=_holder_cores((busy_cores + sharding_cores) / count, matrices.threads),
        memory_bytes=own_memory + params * unit.memory_bytes / count,
        disk_bytes=_DISK_MARGIN * params * unit.store_bytes / count + own_snapshots,
        written_bytes_per_s=params * unit.written_bytes / sync_s / count,
        in_bits_per_s=bits_in / count,
        out_bits_per_s=bits_out / count,
    )
    coordinator = Resources(cores=1, memory_bytes=costs.PROCESS_BYTES, disk_bytes=0.0)
    replica = [holder] if count == 1 else [coordinator, *[holder] * count]
    return Sizing(
        params=params,
        num_learners=run.num_learners,
        codec=run.codec_up,
        sync_s=sync_s,
        unit_costs=unit,
        matrices=matrices,
        sharding_cores=sharding_cores,
        num_shards=count,
        shards_needed=needed,
        num_replicas=1 + hub.standby,
        synchronizer=replica[0],
        shard=None if count == 1 else holder,
        total=_total(replica, 1 + hub.standby),
        shared_snapshot_bytes=0.0 if count == 1 else snapshots * costs.state_bytes(run),
    )


def _holder_cores(busy_cores: float, num_threads: int) -> int:
    """The thread that merges is one of those that flatten. The one that moves bytes is not."""
    cores = cores_for(busy_cores)
    return max(cores - 1, 1) + num_threads if num_threads else cores


def _added_work(
    model: FleetModel, run: RunSettings, hub: Hub, num_shards: int
) -> tuple[MatrixLoad, float]:
    """Returns ``matrices`` and ``sharding_cores`` of a `Sizing`, which depend on the shards."""
    matrices = size_matrices(model, run, hub, num_shards)
    if num_shards == 1:
        return matrices, 0.0
    period_s = run.sync_interval * model.step / run.num_fragments
    exchanged_bytes = 2 * matrices.bits_per_s * period_s / 8
    return matrices, num_shards * costs.shard_round_s(run, exchanged_bytes) / period_s


def _shards_needed(
    model: FleetModel, run: RunSettings, hub: Hub, work: tuple[float, float, float]
) -> dict[str, int]:
    """Returns the fewest shards by resource for `_added_work` and ``work``, as in `Hub.loads`."""
    memory_bytes, busy_cores, bits_per_s = work

    def least(resource: str, count: int) -> int:
        own, sharding_cores = _added_work(model, run, hub, count)
        memory = memory_bytes + count * own.memory_bytes
        link = bits_per_s + count * own.bits_per_s
        needed = math.ceil(hub.loads(memory, busy_cores + sharding_cores, link)[resource])
        return least(resource, needed) if count < needed <= MAX_SHARDS else needed

    return {resource: least(resource, 1) for resource in ("memory", "cpu", "link")}


def _total(replica: list[Resources], num_replicas: int) -> Resources:
    return Resources(
        cores=num_replicas * sum(x.cores for x in replica),
        memory_bytes=num_replicas * sum(x.memory_bytes for x in replica),
        disk_bytes=num_replicas * sum(x.disk_bytes for x in replica),
        written_bytes_per_s=num_replicas * sum(x.written_bytes_per_s for x in replica),
        # Only the leading replica talks to the learners.
        in_bits_per_s=sum(x.in_bits_per_s for x in replica),
        out_bits_per_s=sum(x.out_bits_per_s for x in replica),
    )
