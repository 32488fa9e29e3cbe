"""The unit costs agree with the recorded results of `make bench-cost` and `make bench-outer`."""

import json
from pathlib import Path
from statistics import median

import pytest

from decoupled_diloco.outer import OuterOptimizer
from decoupled_diloco.recipes import FINETUNE
from decoupled_diloco.settings import RunSettings
from diloco_fleet.planning.chart_values import MARGIN
from synchronizer_server.capacity import costs
from tests.support.run_settings import paper_settings

RESULTS = Path(__file__).parents[3] / "benchmarks/speed/results"
RECORD = json.loads((RESULTS / "cost-classic.json").read_text())
FIGURES = RECORD["figures"]
CASE = f"{costs.MEASURED_PARAMETERS // 10**6}M x {costs.MEASURED_LEARNERS}"


def recorded(what, codec, suffix=""):
    return max(FIGURES[f"{what}: {CASE}, {codec}{suffix}"])


def run_in(codec, **changes):
    changes = {"num_learners": costs.MEASURED_LEARNERS} | changes
    return paper_settings(codec_up=codec, codec_down=codec, **changes)


@pytest.mark.parametrize("codec", costs.CPU_NS)
def test_cpu_is_as_recorded(codec):
    measured = recorded("synchronizer CPU, ns per parameter and sync", codec, ", today")
    assert costs.cpu_ns(run_in(codec)) == pytest.approx(measured, rel=0.15), "update CPU_NS"


@pytest.mark.parametrize(("name", "row"), [("isoloco", "isoloco, tile 64"), ("cgad", "cgad")])
def test_cpu_of_an_outer_optimizer_is_as_recorded(name, row):
    times = json.loads((RESULTS / "outer.json").read_text())["1024 columns"]
    measured = median(times[row]) - median(times["nesterov"])
    assert OuterOptimizer.named(name).cpu_ns == pytest.approx(measured, rel=0.15), "update it"


def test_cpu_of_flattening_is_as_recorded():
    measured = median(json.loads((RESULTS / "flattening-xeon.json").read_text())["layer"])
    planned = OuterOptimizer.named("isoloco-wide").matrix_ns(4096)
    assert planned == pytest.approx(measured, rel=0.15), "update it"


@pytest.mark.parametrize("codec", costs.CPU_NS)
def test_memory_covers_the_recorded_peak_closely(codec):
    measured = 1e6 * recorded("leader's peak memory, MB", codec)
    usual = costs.PROCESS_BYTES + costs.MEASURED_PARAMETERS * costs.memory_bytes(run_in(codec))
    state = costs.MEASURED_PARAMETERS * costs.state_bytes(run_in(codec))
    assert state < measured <= usual <= 1.3 * measured


@pytest.mark.parametrize("codec", costs.CPU_NS)
@pytest.mark.parametrize(
    ("target", "cost"),
    [("the leader's disk", costs.written_bytes), ("the standby", costs.entry_bytes)],
)
def test_traffic_is_as_recorded(codec, target, cost):
    measured = recorded(f"bytes per parameter and sync to {target}", codec)
    assert cost(run_in(codec)) == pytest.approx(measured, rel=0.02)


@pytest.mark.parametrize("cost", [costs.cpu_ns, costs.memory_bytes])
def test_costs_grow_with_the_codec_and_the_learners(cost):
    by_codec = [cost(run_in(x, num_learners=16)) for x in ("int4", "int8", "auto", "fp32")]
    assert by_codec == sorted(set(by_codec))
    assert cost(run_in("int4+zstd", num_learners=16)) == by_codec[0] > cost(run_in("int4")) > 0


@pytest.mark.parametrize(
    ("millions", "num_fragments", "num_learners", "peak_mb"),
    [(108.6, 12, 2, 2145), (108.6, 12, 24, 3065), (108.6, 3, 8, 4032), (54.5, 3, 8, 2245)],
)
def test_a_pods_limit_covers_a_busy_hub(millions, num_fragments, num_learners, peak_mb):
    """Each peak is the highest that we saw while light clients pushed without a pause."""
    run = RunSettings.from_recipe(FINETUNE, num_fragments=num_fragments, num_learners=num_learners)
    usual_mb = costs.PROCESS_BYTES / 1e6 + millions * costs.memory_bytes(run)
    assert usual_mb / 1.1 < peak_mb < 0.95 * MARGIN * usual_mb
