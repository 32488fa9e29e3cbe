"""Shards of real fleets fail at each point of the two-phase commit.

The tests of a class share one fleet. Each begins with rounds that advance, and a standby in sync.
"""

import itertools
import os
import resource
import shutil
import signal
from collections.abc import Iterator
from contextlib import closing, contextmanager

import pytest

from decoupled_diloco.fault_points import FaultAction, FaultPoint
from tests.support.fleet.fault_script import FaultScript
from tests.support.fleet.sharded import ShardedFleet

pytestmark = pytest.mark.integration

OF_ANY_SHARD = (FaultPoint.BEFORE_PUBLISH, FaultPoint.AFTER_PUBLISH, FaultPoint.AFTER_CHECKPOINT)
OF_LEADING_SHARD = (
    *(FaultPoint.MID_PUSH, FaultPoint.BEFORE_PERSIST, FaultPoint.AFTER_LOG),
    *(*OF_ANY_SHARD, FaultPoint.MID_WATCH),
)
OF_FOLLOWING_SHARD = (FaultPoint.MID_REPLICATE, *OF_ANY_SHARD)
OF_LEADER = (
    *(FaultPoint.BEFORE_PERSIST, FaultPoint.AFTER_PERSIST),
    *(FaultPoint.BEFORE_PUBLISH, FaultPoint.AFTER_PUBLISH),
)
FAILURES = ("killed", "frozen", "full", "emptied")
FULL_BYTES = 100_000
"""A limit on file sizes that lets a shard write its log lines, but no range."""


def cases(points, failures, *, short):
    """Every failure at every point. Only those in ``short`` run before a change lands."""
    return [
        pytest.param(*case, marks=() if case in short else pytest.mark.release)
        for case in itertools.product(points, failures)
    ]


class Stopper:
    """Stops processes of a fleet at fault points, and makes them fail there."""

    def __init__(self, folder, *, standby):
        self._script = FaultScript(folder)
        points = {*OF_LEADING_SHARD, *OF_FOLLOWING_SHARD, *OF_LEADER}
        self._unused = {
            point: [self._script.at(point, FaultAction.STOP) for _ in range(2 * len(FAILURES) + 2)]
            for point in sorted(points)
        }
        self._indices = itertools.cycle(range(2))
        self.fleet = ShardedFleet(folder, standby=standby, faults=self._script)

    def stop_at(self, point, name) -> int:
        """Returns the pid of a process once it has stopped at a point."""
        return self._script.strike(self.fleet, self._unused[point].pop(), name)["pid"]

    @contextmanager
    def failing_shard(self, replica, point, failure) -> Iterator[None]:
        """Keeps a shard out of service during the block. The two shards take turns."""
        fleet, index = self.fleet, next(self._indices)
        name = fleet.shards_of(replica)[index]
        pid = self.stop_at(point, name)
        if failure == "full":
            limits = resource.prlimit(pid, resource.RLIMIT_FSIZE)
            resource.prlimit(pid, resource.RLIMIT_FSIZE, (FULL_BYTES, limits[1]))
            fleet.thaw(name)
        elif failure != "frozen":
            if failure == "emptied":
                shutil.rmtree(fleet.files.shard_store_of(replica, index))
            os.kill(pid, signal.SIGKILL)
            fleet.hold_back(name, pid)
        try:
            yield
        finally:
            if failure == "full":
                resource.prlimit(pid, resource.RLIMIT_FSIZE, limits)
            else:
                fleet.thaw(name)


def recover(fleet) -> int:
    """Waits until the fleet is whole again and checks its history; returns the leader."""
    leader = fleet.settle()
    fleet.wait_for_updates()
    fleet.assert_intact()
    return leader


@contextmanager
def killed(fleet, *names) -> Iterator[None]:
    """Kills processes, and holds their restarts back during the block."""
    pids = {name: fleet.process_pid(name) for name in names}
    for name in names:
        fleet.kill(name)
    for name, pid in pids.items():
        fleet.hold_back(name, pid)
    try:
        yield
    finally:
        for name in names:
            fleet.thaw(name)


@pytest.mark.release
class TestWithoutStandby:
    @pytest.fixture(scope="class")
    @staticmethod
    def stopper(tmp_path_factory):
        stopper = Stopper(tmp_path_factory.mktemp("shards-alone"), standby=False)
        with closing(stopper.fleet):
            yield stopper

    @pytest.mark.parametrize(
        ("point", "failure"),
        cases(OF_LEADING_SHARD, FAILURES[:3], short=[]),
    )
    def test_rounds_wait_for_a_shard_and_learners_do_not(self, stopper, point, failure):
        fleet = stopper.fleet
        fleet.settle()
        reason = "DISK_FULL" if failure == "full" else "UNAVAILABLE"

        def is_reported():
            return reason in {x["reason"] for x in fleet.status().get("shards", ())}

        with stopper.failing_shard(0, point, failure):
            fleet.wait_until(is_reported, f"the status to show {reason}")
            fleet.wait_for_steps(4)
            paused_at = fleet.global_step()
            fleet.wait_for_steps(8)
            assert fleet.global_step() == paused_at
        recover(fleet)

    @pytest.mark.parametrize("point", OF_LEADER)
    def test_a_restarted_leader_resumes_on_its_shards(self, stopper, point):
        stopper.fleet.settle()
        stopper.stop_at(point, "synchronizer")
        with killed(stopper.fleet, "synchronizer"):
            stopper.fleet.wait_for_steps(8)
        recover(stopper.fleet)

    def test_an_emptied_shard_ends_the_run_with_the_remedy(self, stopper):
        fleet = stopper.fleet
        fleet.settle()
        with stopper.failing_shard(0, FaultPoint.AFTER_LOG, "emptied"):
            fleet.wait_for_steps(4)
        assert fleet.wait() == 74, fleet.text()
        error = fleet.text().splitlines()[-1]
        assert error.startswith("error: STORE_LOST: synchronizer: shard ")
        assert "its store is empty" in error
        assert "restore a snapshot" in error


class TestWithStandby:
    @pytest.fixture(scope="class")
    @staticmethod
    def stopper(tmp_path_factory):
        stopper = Stopper(tmp_path_factory.mktemp("shards-standby"), standby=True)
        with closing(stopper.fleet):
            yield stopper

    @pytest.mark.parametrize(
        ("point", "failure"),
        cases(OF_LEADING_SHARD, FAILURES, short=[(FaultPoint.AFTER_LOG, "emptied")]),
    )
    def test_the_standby_leads_while_a_shard_of_the_leader_is_out(self, stopper, point, failure):
        fleet = stopper.fleet
        leader = fleet.settle()
        with stopper.failing_shard(leader, point, failure):
            fleet.wait_for_merges(by=1 - leader)
            fleet.wait_for_updates()
        assert recover(fleet) == 1 - leader

    @pytest.mark.parametrize(
        ("point", "failure"),
        cases(OF_FOLLOWING_SHARD, FAILURES, short=[(FaultPoint.MID_REPLICATE, "killed")]),
    )
    def test_the_leader_goes_on_while_a_shard_of_the_standby_is_out(self, stopper, point, failure):
        fleet = stopper.fleet
        leader = fleet.settle()
        term = fleet.rounds()[-1]["term"]
        with stopper.failing_shard(1 - leader, point, failure):
            fleet.wait_until(lambda: not fleet.in_sync(), "the standby to drop out")
            fleet.wait_for_merges(by=leader)
        assert (recover(fleet), fleet.rounds()[-1]["term"]) == (leader, term)

    @pytest.mark.parametrize(
        ("point", "victims"),
        cases(OF_LEADER, ("alone", "with shards"), short=[(FaultPoint.BEFORE_PUBLISH, "alone")]),
    )
    def test_the_standby_takes_over_from_a_killed_leader(self, stopper, point, victims):
        """The standby's shards have been refilled in earlier tests, and must now serve."""
        fleet = stopper.fleet
        leader = fleet.settle()
        name, shards = fleet.synchronizers[leader], fleet.shards_of(leader)
        stopper.stop_at(point, name)
        with killed(fleet, name, *(shards if victims == "with shards" else ())):
            fleet.wait_for_merges(by=1 - leader)
        assert recover(fleet) == 1 - leader

    def test_the_fleet_drains_and_reports_no_lost_round(self, stopper):
        fleet = stopper.fleet
        fleet.settle()
        fleet.interrupt()
        assert fleet.wait() == 143, fleet.text()
        assert not fleet.pids()
        assert fleet.report()["rounds_lost"] == 0
