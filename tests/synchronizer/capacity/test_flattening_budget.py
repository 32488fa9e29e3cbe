"""The hub flattens while that keeps up with the fleet, and does not flap near the limit."""

import math
from itertools import groupby

import pytest

from decoupled_diloco.kernels import backend
from decoupled_diloco.layout import TensorSpec, layout_in
from decoupled_diloco.recipes import RECIPES
from synchronizer_server.capacity.flattening import FlatteningBudget, Hub
from synchronizer_server.merge.flattening import busiest_times_s
from tests.support.run_settings import paper_settings

RUN = paper_settings(recipe="fast", **RECIPES["fast"])
SYNC = RUN.num_fragments
ONE_CORE = Hub(1.0, (math.inf,))


class Rounds:
    """Rounds of a model whose fragments have four square matrices each."""

    def __init__(self, width=2048, num_shards=1):
        shape = (width, width)
        tensors = [TensorSpec(name=f"w{i}", shape=shape, dtype="float32") for i in range(4 * SYNC)]
        layout = layout_in(RUN, tensors)
        self.known_s = busiest_times_s(layout, RUN, 1)[0]
        self.budget, self.step = FlatteningBudget(layout, RUN, num_shards), 0

    def run(self, count, load, *, slowness=1.0, hub=ONE_CORE):
        """Returns which rounds were flattened, at a pace that puts a known load on one core."""
        flattened = []
        for self.step in range(self.step + 1, self.step + 1 + count):  # noqa: B020
            fragment = self.step % SYNC
            flattened.append(not self.budget.skips(self.step, fragment, hub, self.known_s / load))
            if flattened[-1]:
                self.budget.observe(fragment, slowness * self.known_s / hub.cores)
        return flattened


def test_a_hub_that_is_far_too_small_never_flattens_and_names_the_cores():
    rounds = Rounds()
    assert not any(rounds.run(200 * SYNC, load=3))
    assert "--threads 5 " in rounds.budget.problem
    assert all(rounds.run(SYNC, load=3, hub=ONE_CORE._replace(cores=5)))
    assert not rounds.budget.problem


def test_shards_share_the_work_but_not_one_matrix():
    hub = Hub(1.0, (math.inf,) * 16)
    assert all(Rounds(num_shards=16).run(1, load=3, hub=hub))
    assert not any(Rounds(num_shards=16).run(1, load=4, hub=hub))


def test_shards_share_the_bands_of_a_wide_matrix():
    hub = Hub(1.0, (math.inf,) * 16)
    assert all(Rounds(width=8192, num_shards=16).run(1, load=12, hub=hub))
    assert not any(Rounds(width=8192, num_shards=16).run(1, load=16, hub=hub))


def test_a_tiny_model_is_flattened_at_any_pace_and_on_a_busy_machine():
    rounds = Rounds(width=128)
    assert all(rounds.run(SYNC, load=50, slowness=100, hub=Hub(1.0, (2e8,))))


def test_thousands_of_tiny_matrices_are_not_free():
    tensors = [TensorSpec(name=f"w{i}", shape=(2, 2), dtype="float32") for i in range(200 * SYNC)]
    layout = layout_in(RUN, tensors)
    assert FlatteningBudget(layout, RUN, 1).skips(1, 1, ONE_CORE, 0.02)
    assert not FlatteningBudget(layout, RUN, 1).skips(1, 1, ONE_CORE, 0.2)
    assert not any(busiest_times_s(layout, paper_settings(outer_optimizer="nesterov"), 1))


def test_a_busy_machine_stops_soon_tries_rarely_and_resumes_once_it_is_free():
    rounds = Rounds()
    assert rounds.run(SYNC, load=0.5, slowness=4) == [True] * 3 + [False] * (SYNC - 3)
    assert 0 < sum(rounds.run(50 * SYNC, load=0.5, slowness=4)) <= SYNC
    assert rounds.budget.problem
    rounds.run(40 * SYNC, load=0.5)
    assert all(rounds.run(SYNC, load=0.5))
    assert not rounds.budget.problem


def test_a_machine_that_is_faster_than_the_unit_costs_finds_that_out():
    flattened = Rounds().run(30 * SYNC, load=1.2, slowness=0.4)
    assert not flattened[0]
    assert all(flattened[-10 * SYNC :])


def test_one_stall_does_not_stop_it():
    rounds = Rounds()
    assert all(rounds.run(1, load=0.5, slowness=100) + rounds.run(SYNC, load=0.5))


@pytest.mark.parametrize(("loads", "most_stops"), [((0.85, 0.7), 1), ((3, 0.3), 6)])
def test_a_pace_that_keeps_changing_does_not_make_it_flap(loads, most_stops):
    rounds, paused = Rounds(), []
    for load in loads * 100:
        rounds.run(SYNC, load)
        paused.append(bool(rounds.budget.problem))
    assert 0 < sum(is_paused for is_paused, _ in groupby(paused)) <= most_stops


@pytest.mark.parametrize(("width", "skips"), [(512, False), (4096, True)])
def test_a_long_round_waits_for_the_pace_without_a_warning(width, skips):
    budget = Rounds(width).budget
    assert (budget.skips(1, 1, ONE_CORE, 0.0), budget.problem) == (skips, "")


def test_too_little_memory_stops_it_until_there_is_more():
    rounds = Rounds()
    assert not any(rounds.run(SYNC, load=0.1, hub=Hub(1.0, (3e9,))))
    assert "has 3 GB of memory" in rounds.budget.problem
    assert all(rounds.run(SYNC, load=0.1, hub=Hub(1.0, (8e9,))))


def test_numpy_kernels_stop_it(monkeypatch):
    monkeypatch.setattr(backend, "IMPLEMENTATION", "NumPy")
    rounds = Rounds(width=32)
    assert not any(rounds.run(SYNC, load=0.01, hub=Hub.of_this_process()))
    assert "C kernels" in rounds.budget.problem
