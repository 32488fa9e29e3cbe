"""A fleet whose links are cut, delayed and healed: a partitioned learner drops out and rejoins."""

import time
from collections.abc import Iterator

import pytest

from diloco_fleet.chaos.network.proxy import ProxiedLink
from diloco_fleet.report.lineage import leaderships, lost_rounds
from tests.support.fleet.harness import IN_FLIGHT, Lines, micro
from tests.support.fleet.wired_fleet import Disturb, WiredFleet

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def fleet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[WiredFleet]:
    settings = {"num_learners": 2, "total_global_steps": 0, "pace": 0.1, "evaluate_every": 1000}
    fleet = WiredFleet(tmp_path_factory.mktemp("links"), settings, micro())
    try:
        yield fleet
    finally:
        fleet.close()


@pytest.fixture(autouse=True)
def _healed(fleet: WiredFleet) -> None:
    """A test that failed leaves no cut to the next one."""
    fleet.reunite("learner-1")


def with_learner_1(rounds: Lines) -> Lines:
    return [line for line in rounds if "learner-1" in line["contributors"]]


def states(fleet: WiredFleet, since: float) -> list[str]:
    """The synchronizer's records about learner-1 after a given time."""
    lines = fleet.lines("synchronizer", "learner")
    return [x["state"] for x in lines if x["learner_id"] == "learner-1" and x["time"] > since]


@pytest.mark.parametrize(
    ("how", "noticed"),
    [(ProxiedLink.silence, {"gone"}), (ProxiedLink.reset, {"disconnected", "gone"})],
)
def test_a_learner_that_is_cut_off_trains_on_and_comes_back(
    fleet: WiredFleet, how: Disturb, noticed: set[str]
) -> None:
    fleet.wait_until(lambda: with_learner_1(fleet.rounds()), "learner-1 to contribute")
    cut = time.time()
    fleet.cut("learner-1", "synchronizer", how)
    fleet.wait_until(lambda: noticed & set(states(fleet, cut)), "its silence to be noticed")
    alone = fleet.wait_for_rounds(IN_FLIGHT + 5)[IN_FLIGHT:]
    assert {tuple(x["live"]) for x in alone} == {("learner-0",)}, "the other one merges on"
    fleet.wait_until(lambda: fleet.steps(1)[-1]["time"] > alone[-1]["time"], "it to train on")
    healed = time.time()
    fleet.heal("learner-1", "synchronizer")

    def back() -> Lines:
        return with_learner_1([x for x in fleet.rounds() if x["time"] > healed])

    fleet.wait_until(back, "learner-1 to contribute again")
    restarts = [entry.restarts for entry in fleet.state().processes]
    assert not any(restarts), "no process died of it"


def test_a_delayed_link_loses_nothing_and_nothing_is_lost_by_all_of_it(fleet: WiredFleet) -> None:
    fleet.delay("learner-1", "synchronizer", 0.05)
    before = len(with_learner_1(fleet.rounds()))
    fleet.wait_until(
        lambda: len(with_learner_1(fleet.rounds())) > before + 4, "learner-1 to contribute slowly"
    )
    fleet.heal("learner-1", "synchronizer")
    assert fleet.drain().name == "drained"
    metrics = fleet.metrics()
    assert not lost_rounds(metrics.rounds, leaderships(metrics), metrics.steps)
    assert [x.global_step for x in metrics.rounds] == list(range(1, len(metrics.rounds) + 1))
    assert not fleet.pids()
