"""The conclusions that cluster tests draw from observations of the global step."""

from tests.deploy.k8s.cluster import Cluster
from tests.deploy.k8s.watcher import Look, Watcher


def test_the_longest_pause_is_that_without_a_rise() -> None:
    watcher = Watcher(Cluster("any"))
    steps = [(0, 1), (5, 2), (10, 2), (30, 2), (31, 3), (40, 3)]
    watcher.seen = [Look(float(time), 1, step) for time, step in steps]
    assert watcher.longest_pause_s() == 26.0
    watcher.seen.append(Look(90.0, 1, 3))
    assert watcher.longest_pause_s() == 59.0, "one that lasts counts, too"
