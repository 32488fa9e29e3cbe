"""The plan's formulas for flattening agree with the bands of real models, and with the leader."""

import math
from statistics import fmean

import pytest

from benchmarks.sharded.llama import decoder
from decoupled_diloco.layout import layout_in, ranges_of
from decoupled_diloco.outer.bands import choose_workers
from decoupled_diloco.outer.optimizers.isoloco_wide import MAX_SIDE
from decoupled_diloco.settings import RunSettings
from diloco_fleet.planning.model import MOST_OF_LINK, FleetModel
from diloco_fleet.planning.sizing import Hub, size_hub
from synchronizer_server.capacity import flattening
from synchronizer_server.merge.flattening import busiest_times_s, flattened_matrices

RUN = RunSettings.from_recipe("fast", num_learners=8)
STEP_S = 2.0
LLAMAS = {
    "1B": (2048, 8192, 16, 32_000),
    "8B": (4096, 14336, 32, 128_256),
    "70B": (8192, 28672, 80, 128_256),
}


def plan(name, **hub):
    layout = layout_in(RUN, decoder(*LLAMAS[name]))
    return layout, size_hub(FleetModel(params=layout.num_parameters, step=STEP_S), RUN, Hub(**hub))


@pytest.mark.parametrize("name", LLAMAS)
def test_the_leader_flattens_on_the_planned_hub(name):
    layout, sizing = plan(name)
    budget = flattening.FlatteningBudget(layout, RUN, sizing.num_shards)
    hub = flattening.Hub(sizing.matrices.threads, (math.inf,) * sizing.num_shards)
    assert not budget.find_lack(hub, STEP_S)
    assert sizing.matrices.round_s <= flattening.MOST_LOAD * STEP_S


@pytest.mark.parametrize(
    ("name", "shards"), [("1B", 4), ("8B", 3), ("8B", 16), ("70B", 34), ("70B", 67), ("70B", 106)]
)
def test_the_busiest_shard_has_the_planned_work(name, shards):
    layout, sizing = plan(name, shards=shards, shard_link=1e15)
    planned_s = sizing.matrices.round_s * sizing.matrices.threads
    assert planned_s == pytest.approx(fmean(busiest_times_s(layout, RUN, shards)), rel=0.15)


@pytest.mark.parametrize(("name", "shards"), [("1B", 4), ("8B", 4), ("70B", 106)])
def test_shards_exchange_the_planned_bytes(name, shards):
    layout, sizing = plan(name, shards=shards)
    num_lent = 0
    for fragment, matrices in enumerate(flattened_matrices(layout, RUN)):
        ranges = ranges_of(layout, fragment, shards)
        for band, worker in choose_workers(matrices, MAX_SIDE, ranges).items():
            lenders = (x for x in ranges if x.shard != worker)
            num_lent += sum(band.part_in(x).num_elements for x in lenders)
    planned_bits = shards * sizing.matrices.bits_per_s * sizing.sync_s
    assert planned_bits == pytest.approx(2 * 32 * num_lent, rel=0.2)


def test_a_thousand_cores_flatten_the_real_bands_of_70b_in_time():
    layout, sizing = plan("70B")
    assert sizing.total.cores <= 1000
    working_s = fmean(busiest_times_s(layout, RUN, sizing.num_shards)) / sizing.matrices.threads
    _, longer_side, _, _ = LLAMAS["70B"]
    there_and_back_s = 2 * 32 * MAX_SIDE * longer_side / (MOST_OF_LINK * Hub().shard_link)
    assert working_s + there_and_back_s <= flattening.MOST_LOAD * STEP_S


def test_the_exchange_counts_towards_the_busy_core_of_a_shard():
    _, sizing = plan("70B")
    merging_cores = sizing.params * sizing.unit_costs.cpu_ns * 1e-9 / sizing.sync_s
    assert sizing.sharding_cores > merging_cores / 2, "bands are about half of the traffic"
    assert sizing.num_shards == math.ceil(merging_cores + sizing.sharding_cores)
    assert plan("1B", shards=1)[1].sharding_cores == 0
