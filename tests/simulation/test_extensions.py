"""What a later release adds to a round record outlives the leader that wrote it."""

from synchronizer_server.core.records import Extensions
from tests.support.marked_fleet import Site, marked_fleet


def test_an_unknown_extension_survives_a_failover():
    unknown = {"later": '{"a":[1]}'}
    with marked_fleet(Site(), num_fragments=4) as fleet:
        fleet.run_to(1)
        first = fleet.leader()
        fleet.engine.core.state.extensions = Extensions(unknown=unknown)
        fleet.run_to(2)
        fleet.restart(first, 60)
        fleet.run_to(3)
        assert fleet.leader() is not first
        assert fleet.engine.cut.record.extensions.unknown == unknown
