"""The verdicts of `make bench-island`, and its fleet at a small size."""

import json
import statistics
from pathlib import Path

import pytest

from benchmarks.harness.output import FOLDERS
from benchmarks.island import hosts
from benchmarks.speed.island import (
    LABELS,
    OURS,
    RANKS,
    TORCHFT,
    ZERO,
    beyond_bounds,
    busiest,
    measure,
    table,
    zero_table,
)
from decoupled_diloco.settings import RunSettings
from diloco_fleet.planning.model import FleetModel
from diloco_fleet.planning.ranks import ALONE, EXCHANGE, Hosts, size_rank


@pytest.mark.parametrize(
    ("system", "key", "bound"),
    [(OURS, "memory", 0.35), (OURS, "cpu", 0.75), (OURS, "step", 0.5), (ZERO, "memory", 0.4)],
)
def test_one_busy_rank_fails_the_benchmark(system, key, bound):
    def with_busy_rank(figure):
        share = dict.fromkeys(LABELS, 1.0)
        return {1: [[dict.fromkeys(LABELS, 4.0)]], RANKS: [[share, share | {key: figure}, share]]}

    assert not beyond_bounds(system, with_busy_rank(3.9 * bound))
    (failure,) = beyond_bounds(system, with_busy_rank(4.1 * bound))
    assert key in failure


def test_tables_compare_the_busiest_ranks():
    single, idle, busy = (dict.fromkeys(LABELS, x) for x in (4.0, 1.0, 2.0))
    by_ranks = {1: [[single]], RANKS: [[idle, busy]]}
    assert table({OURS: by_ranks, TORCHFT: by_ranks}).count("| 4 | 2 | 0.5 |") == 2 * len(LABELS)
    assert "| 4 | 2 | 0.5 |" in zero_table(by_ranks)


def test_the_planner_has_the_published_costs():
    seen = json.loads((FOLDERS["bench"] / "island-xeon.json").read_text())[OURS]
    for key, alone, exchange in zip(("memory", "cpu"), ALONE, EXCHANGE, strict=True):
        one, many = (statistics.median(busiest(seen[str(x)], key)) for x in (1, RANKS))
        assert (alone, (alone + exchange) / RANKS) == pytest.approx((one, many), rel=0.05)


def test_the_planner_covers_the_latest_costs():
    seen = json.loads((FOLDERS["bench"] / "island.json").read_text())[OURS]
    for key, alone, exchange in zip(("memory", "cpu"), ALONE, EXCHANGE, strict=True):
        one, many = (statistics.median(busiest(seen[str(x)], key)) for x in (1, RANKS))
        assert one < 1.05 * alone
        assert many < 1.05 * (alone + exchange) / RANKS


@pytest.mark.release
@pytest.mark.parametrize("per_replica", [4, 2, 1], ids=["fsdp", "hsdp", "ddp"])
@pytest.mark.parametrize(("recipe", "interval"), [("fast", 12), ("classic", 24)])
def test_the_plan_is_within_a_quarter_of_what_two_hosts_pay(
    tmp_path, recipe, interval, per_replica
):
    settings = {"recipe": recipe, "sync_interval": interval, "num_fragments": interval}
    settings |= {"codec_up": "int4", "codec_down": "int4", "outer_optimizer": "nesterov"}
    flags = [f"--{name.replace('_', '-')}={value}" for name, value in settings.items()]
    model = FleetModel(params=150e6, speed_spread=0.0)
    paid = hosts.measure(tmp_path, model.params / 1e6, per_replica, 2, *flags)
    island = Hosts(ranks=hosts.NUM_RANKS, ranks_per_replica=per_replica, gpus_per_node=2)
    rank = size_rank(model, RunSettings.from_recipe(num_learners=1, **settings), island)
    per_sync = interval * model.step / 8 / model.params
    planned = hosts.Paid(
        memory=(rank.memory_bytes - rank.checkpoint_bytes) / model.params,
        from_ranks=rank.island_bits_per_s * per_sync,
        from_machines=rank.machine_bits_per_s * per_sync,
        num_distinct=per_replica,
    )
    print(f"planned: {planned}\nmeasured: {paid}")
    assert planned._asdict() == pytest.approx(paid._asdict(), rel=0.25)
    assert paid.num_distinct == per_replica, "replicas must stay equal"


@pytest.mark.release
def test_every_rank_of_a_small_island_measures_itself():
    ranks = measure(OURS, 2, 5, Path())
    assert len(ranks) == 2
    assert all(x["memory"] > 0 and x["cpu"] > x["step"] > 0 for x in ranks)
