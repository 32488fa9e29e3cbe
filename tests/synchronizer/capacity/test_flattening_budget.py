"""Whether a hub can afford to flatten follows from the unit costs, and names what it lacks."""

import math

import pytest

from decoupled_diloco.layout import TensorSpec, layout_in
from decoupled_diloco.recipes import RECIPES
from synchronizer_server.capacity.flattening import FlatteningBudget, Hub
from synchronizer_server.merge.flattening import busiest_times_s
from tests.support.run_settings import paper_settings

RUN = paper_settings(recipe="fast", **RECIPES["fast"])
SYNC = RUN.num_fragments
ONE_CORE = Hub(1.0, (math.inf,))


def layout_of(width, per_fragment=4):
    names = (f"w{i}" for i in range(per_fragment * SYNC))
    return layout_in(
        RUN, [TensorSpec(name=x, shape=(width, width), dtype="float32") for x in names]
    )


def lack_at(load, hub=ONE_CORE, width=2048):
    """Returns the hub's lack at a pace that would put this load on one core."""
    layout = layout_of(width)
    period_s = busiest_times_s(layout, RUN, 1)[0] / load
    return FlatteningBudget(layout, RUN, len(hub.memory)).find_lack(hub, period_s)


def test_a_hub_that_is_far_too_small_names_the_cores():
    assert "--threads 4 " in lack_at(3)
    assert not lack_at(3, ONE_CORE._replace(cores=4))
    assert not lack_at(1.9)


@pytest.mark.parametrize(("width", "most_load"), [(2048, 8), (8192, 32)])
def test_shards_share_the_matrices_and_the_bands_of_a_wide_one(width, most_load):
    hub = Hub(1.0, (math.inf,) * 16)
    assert not lack_at(0.95 * most_load, hub, width)
    assert "each shard" in lack_at(1.05 * most_load, hub, width)


def test_a_tiny_model_is_flattened_at_any_pace_and_in_little_memory():
    assert not lack_at(50, Hub(1.0, (2e8,)), width=128)


def test_thousands_of_tiny_matrices_are_not_free():
    layout = layout_of(2, per_fragment=200)
    assert FlatteningBudget(layout, RUN, 1).find_lack(ONE_CORE, 0.02)
    assert not FlatteningBudget(layout, RUN, 1).find_lack(ONE_CORE, 0.2)
    assert not any(busiest_times_s(layout, paper_settings(outer_optimizer="nesterov"), 1))


@pytest.mark.parametrize(("width", "is_long"), [(512, False), (4096, True)])
def test_a_long_round_waits_for_the_pace(width, is_long):
    assert FlatteningBudget(layout_of(width), RUN, 1).is_long(1, ONE_CORE) is is_long


def test_too_little_memory_is_a_lack():
    assert "has 3 GB of memory" in lack_at(0.1, Hub(1.0, (3e9,)))
    assert not lack_at(0.1, Hub(1.0, (8e9,)))


def test_a_passing_fault_is_no_lack():
    assert not lack_at(0.01, ONE_CORE._replace(obstacle="shard 0 does not reach shard 1"))
