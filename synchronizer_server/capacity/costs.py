"""Unit costs of holding and merging a model, per parameter.

The capacity check, ``diloco doctor`` and ``diloco plan`` all use them. Sizes follow from the data
formats. `PROCESS_BYTES`, `SPARE_BYTES` and `CPU_NS` come from `make bench-cost` under the recipe
classic, and each outer optimizer states its own. A test compares all with their recorded results.
"""

from dataclasses import replace
from typing import Final

from decoupled_diloco.codecs import codec_in_force, get_codec
from decoupled_diloco.layout import Layout, ranges_of
from decoupled_diloco.outer import OuterOptimizer
from decoupled_diloco.recipes import CLASSIC
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.values.versions import SLAB
from synchronizer_server.fragments.merger import log_codec
from synchronizer_server.merge.flattening import flattened_matrices
from synchronizer_server.store.range_log import CHECKPOINT_EVERY

FP32_BYTES: Final = 4

PROCESS_BYTES: Final = 300 * 10**6
"""Memory of a process that does not depend on the model."""

SPARE_BYTES: Final = 1.0
"""The least freed memory that a process keeps for reuse."""

MATRIX_COPIES: Final = 4
"""Of the largest matrix: its parts as they arrive, the whole, the squares, and the result."""

MEASURED_PARAMETERS: Final = 100 * 10**6
MEASURED_LEARNERS: Final = 2
CPU_NS: Final = {"bf16": 24.0, "int4": 13.4}
"""CPU time of a full sync without a standby, by the codec of both directions."""

_SHARD_ROUND_S: Final = 0.02
_SHARD_PUSH_S: Final = 0.005
"""CPU time for the messages and files of a shard's round, and for each learner's streams in it.

They come from the small models of `make bench-sharding`.
"""


def state_bytes(run: RunSettings) -> int:
    """Returns the size of the published copy, the residual and the outer optimizer's moments."""
    return FP32_BYTES * (3 + len(OuterOptimizer.named(run.outer_optimizer).extra_state))


def wire_bytes(codec: str) -> float:
    """Returns the size in a codec, without ``+zstd``. ``auto`` counts as its largest choice."""
    return get_codec(codec_in_force(codec)).planned_bytes(SLAB) / SLAB


def entry_bytes(run: RunSettings) -> float:
    """Returns the size of a log entry, which is also what a standby receives in a full sync."""
    return wire_bytes(log_codec(run.codec_up).name)


def memory_bytes(run: RunSettings) -> float:
    """Returns the usual peak memory of a process that holds state, without `PROCESS_BYTES`."""
    update = wire_bytes(run.codec_down)
    pushes = run.num_learners * _held_push_bytes(run) / run.num_fragments
    of_round = pushes + (entry_bytes(run) + state_bytes(run) + update) / run.num_fragments
    work = OuterOptimizer.named(run.outer_optimizer).work_vectors * FP32_BYTES / run.num_fragments
    # A busy hub already holds the next round's pushes, and keeps the last round's memory for reuse.
    in_flight = run.overlap * (of_round + work) + pushes
    return state_bytes(run) + _retained_bytes(run) + in_flight + max(of_round, SPARE_BYTES)


def shares(layout: Layout, num_shards: int) -> list[tuple[int, int]]:
    """Returns each shard's number of parameters, in total and in its largest range."""
    ranges: list[list[int]] = [[] for _ in range(num_shards)]
    for fragment in range(layout.num_fragments):
        for part in ranges_of(layout, fragment, num_shards):
            ranges[part.shard].append(part.num_elements)
    return [(sum(x), max(x, default=0)) for x in ranges]


def least_memory(run: RunSettings, num_parameters: int, largest_range: int) -> float:
    """Returns the bytes without which a process cannot hold one of the `shares`."""
    # A round computes the next state of its range while the current one is still served.
    return state_bytes(run) * (num_parameters + largest_range)


def usual_memory(run: RunSettings, num_parameters: int, largest_range: int) -> float:
    """Returns the usual peak bytes of a process that holds one of the `shares`."""
    least = least_memory(run, num_parameters, largest_range)
    return PROCESS_BYTES + max(least, memory_bytes(run) * num_parameters)


def memory_with_matrices(layout: Layout, run: RunSettings, num_shards: int) -> list[float]:
    """Returns the `usual_memory` of each shard, with the room for `OuterOptimizer.matrix`."""
    matrices = (x for of_fragment in flattened_matrices(layout, run) for x in of_fragment)
    largest = max((x.rows * x.columns for x in matrices), default=0)
    work = MATRIX_COPIES * FP32_BYTES * largest
    return [usual_memory(run, *x) + work for x in shares(layout, num_shards)]


def relay_memory_bytes(run: RunSettings, num_learners: int) -> float:
    """Returns the usual peak memory of a site's relay, without `PROCESS_BYTES`."""
    # A round has the pushes, their sum, its update and the next copy of its fragment.
    of_round = (num_learners + 1) * _held_push_bytes(run) + wire_bytes(run.codec_down) + FP32_BYTES
    in_flight = run.overlap * of_round / run.num_fragments
    return FP32_BYTES + _retained_bytes(run) + in_flight + SPARE_BYTES


def _retained_bytes(run: RunSettings) -> float:
    update = wire_bytes(run.codec_down)
    # Earlier updates are retained only while all together are smaller than their fragment.
    num_smaller = -(-FP32_BYTES // update) - 1
    return update * min(run.retained_updates, max(num_smaller, 1))


def _held_push_bytes(run: RunSettings) -> float:
    return get_codec(codec_in_force(run.codec_up)).format.num_bytes(SLAB) / SLAB


def snapshot_bytes(run: RunSettings, checkpoint_every: int = CHECKPOINT_EVERY) -> float:
    """Returns the average size of the newest checkpoints with their logs.

    That is a snapshot of a synchronizer without shards. With shards, one takes `state_bytes`.
    """
    return state_bytes(run) + entry_bytes(run) * (checkpoint_every - 1) / 2


def store_bytes(run: RunSettings, checkpoint_every: int = CHECKPOINT_EVERY) -> float:
    """Returns the average size of a store, without snapshots."""
    # A replaced checkpoint and its log stay as long as a retained version is built on them.
    replaced = written_bytes(run, checkpoint_every) * (run.retained_updates + 1)
    return snapshot_bytes(run, checkpoint_every) + replaced


def written_bytes(run: RunSettings, checkpoint_every: int = CHECKPOINT_EVERY) -> float:
    """Returns the bytes written to disk in a full sync."""
    return entry_bytes(run) + state_bytes(run) / checkpoint_every


def cpu_ns(run: RunSettings, *, has_standby: bool = False) -> float:
    """Returns the leading replica's CPU time for a full sync.

    It is interpolated linearly from two measurements, by the number of bytes that are moved. The
    outer optimizer's own time comes on top, without its `OuterOptimizer.matrix_ns`.
    """
    moved = _moved_bytes(run) + has_standby * entry_bytes(run)
    return _moving_ns(moved) + OuterOptimizer.named(run.outer_optimizer).cpu_ns


def shard_round_s(run: RunSettings, exchanged_bytes: float) -> float:
    """Returns the CPU time that each of several shards adds to a round, beyond `cpu_ns`.

    ``exchanged_bytes`` are the bytes of the bands that it sends and receives in that round.
    """
    exchange_ns = _moving_ns(exchanged_bytes) - _moving_ns(0.0)
    return _SHARD_ROUND_S + run.num_learners * _SHARD_PUSH_S + 1e-9 * exchange_ns


def relay_cpu_ns(run: RunSettings, num_learners: int) -> float:
    """Returns a relay's CPU time for a full sync, estimated from the bytes that it moves."""
    return _moving_ns((num_learners + 1) * (wire_bytes(run.codec_up) + wire_bytes(run.codec_down)))


def _moving_ns(moved: float) -> float:
    measured = RunSettings.from_recipe(CLASSIC, num_learners=MEASURED_LEARNERS)
    (x0, y0), (x1, y1) = (
        (_moved_bytes(replace(measured, codec_up=codec, codec_down=codec)), ns)
        for codec, ns in CPU_NS.items()
    )
    return y0 + (y1 - y0) / (x1 - x0) * (moved - x0)


def _moved_bytes(run: RunSettings) -> float:
    exchanged = wire_bytes(run.codec_up) + wire_bytes(run.codec_down)
    return run.num_learners * exchanged + entry_bytes(run)
