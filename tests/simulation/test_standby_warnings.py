"""The leader's status says why its standby would not save the run."""

from synchronizer_server.leader.status import status_message
from synchronizer_server.replication import follower
from tests.simulation.simulation_scenarios import FOREVER_S, directed_fleet


def open_warnings(process):
    status = status_message(process.engine)
    return {x.reason: f"{x.subject}: {x.message}" for x in status.warnings if not x.resolved}


def test_a_full_volume_is_named_after_the_handover_until_it_has_room():
    with directed_fleet(0, num_learners=2, quorum=1) as fleet:
        full, successor = fleet.until_healthy()
        full.disk_full_until = FOREVER_S
        fleet.until(lambda: successor.engine and "DISK_FULL" in open_warnings(successor))
        assert full.address in open_warnings(successor)["DISK_FULL"]
        assert "its volume is full" in open_warnings(successor)["DISK_FULL"]
        assert "its volume is full" in full._node.board.status().health.message
        full.disk_full_until = 0.0
        fleet.until(lambda: not open_warnings(successor))
        assert full._node.board.status().health.state == "following"


def test_a_shared_node_is_a_warning_until_the_standby_has_moved(monkeypatch):
    monkeypatch.setenv("KUBERNETES_NODE_NAME", "node-a")
    with directed_fleet(0, num_learners=2, quorum=1) as fleet:
        leader, standby = fleet.until_healthy()
        fleet.until(lambda: "node node-a" in open_warnings(leader).get("SHARED_NODE", ""))
        monkeypatch.setattr(follower, "own_node", lambda: "node-b")
        standby.kill()
        standby.start()
        fleet.until(lambda: not open_warnings(leader))
        fleet.until_healthy()
        fleet.wait(10.0)
        assert not open_warnings(leader)
