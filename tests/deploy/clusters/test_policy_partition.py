"""A partition by NetworkPolicy passes only where policies cut open connections."""

import subprocess
import sys

from tests.support.clusters.fleet import Fleet
from tests.support.clusters.host import require_sandbox

require_sandbox()

PARTITION = (
    sys.executable, "-m", "diloco_fleet.cli", "chaos", "run", "datacenter-partition", "--short",
    "--injector=kubernetes", "--partition=policy",
)  # fmt: skip


def test_the_verdict_depends_on_whether_connections_are_cut(start_cluster, tmp_path):
    fleet = Fleet(start_cluster("one", nodes=1))
    fleet.install()
    fleet.wait_ready(redis=1, synchronizer=2, learner=2)
    for is_cutting in (False, True):
        fleet.cluster.cut_connections = is_cutting
        done = subprocess.run(PARTITION, cwd=tmp_path, capture_output=True, text=True, check=False)
        output = done.stdout + done.stderr
        assert done.returncode == (0 if is_cutting else 1), output
        assert is_cutting or "--partition filter" in output
