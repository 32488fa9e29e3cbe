"""A standby that takes over knows the loss of every published round, and the run's chronicle."""

import pytest

from decoupled_diloco.storage.chronicle import Chronicle
from synchronizer_server.leader.curves import RunCurves
from tests.simulation.simulation_scenarios import directed_fleet


@pytest.mark.parametrize("num_rounds", [1, 11])
def test_the_successor_has_the_whole_curve_twice_in_a_row(num_rounds, monkeypatch):
    # Simulated learners report no loss.
    monkeypatch.setattr(RunCurves, "_loss_of", lambda _, summary: float(summary.global_step))
    with directed_fleet(0, num_learners=2, quorum=1) as fleet:
        for _ in range(2):
            leader, standby = fleet.until_healthy()
            curves = leader.engine.curves
            wanted = len(curves.current.losses) + num_rounds
            fleet.until(lambda x=curves, n=wanted: len(x.current.losses) >= n)
            published = curves.current.losses
            leader.kill()
            fleet.until(lambda x=standby: x.engine and x.engine.curves.current)
            assert standby.engine.curves.current.losses[: len(published)] == published
            leader.start()


def test_the_successor_continues_the_chronicle_and_notes_the_crash():
    with directed_fleet(0, num_learners=2, quorum=1) as fleet:
        leader, standby = fleet.until_healthy()
        state = leader.engine.core.state
        wanted = state.committed + 24
        fleet.until(lambda: state.committed >= wanted)
        leader.kill()
        fleet.until(lambda: standby.engine and standby.engine.core.state.committed > wanted + 3)
        chronicle = Chronicle.decode(standby.engine.curves.with_chronicle().chronicle)
        assert (chronicle.first_step, chronicle.rounds[0].term) == (0, state.term)
        assert [x.values["process"] for x in chronicle.marks["exit"].values()] == ["synchronizer"]
