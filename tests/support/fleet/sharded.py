"""A real fleet of light learners, in which both shards of the leader take part in every round."""

import sys
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from diloco_fleet.report.lineage import final_rounds, leaderships, lost_rounds
from diloco_fleet.run_files import shard_name
from tests.support.fleet.fault_script import FaultScript
from tests.support.fleet.harness import Fleet

LOOP = "tests.support.fleet.wide_loop"
LEARNERS = ("learner-0", "learner-1")
_SETTINGS = """\
[run]
recipe = "fast"
num_learners = 2
num_fragments = 3
sync_interval = 6
total_global_steps = 0
heartbeat_interval_s = 0.5
[fleet]
shards = 2
command = ["{python}", "{script}"]
restart_wait_s = 0.5
max_restarts = 1000
"""


class ShardedFleet(Fleet):
    """``diloco run --shards 2`` with two copies of wide_loop.py."""

    def __init__(
        self, folder: Path, *, standby: bool = False, faults: FaultScript | None = None
    ) -> None:
        script = Path(__file__).with_name("wide_loop.py")
        settings = _SETTINGS.format(python=sys.executable, script=script)
        super().__init__(folder, settings=settings, standby=standby, faults=faults)
        self.has_standby = standby

    def settle(self) -> int:
        """Waits for rounds of every learner, and a standby in sync; returns the leader's index."""
        self.wait_for_merges()
        if self.has_standby:
            self.wait_until(self.in_sync, "a standby in sync")
        return self.synchronizers.index(self.wait_until(self.leader, "a leader"))

    def wait_for_merges(self, *, by: int | None = None) -> None:
        """Waits for a full sync of new rounds with every learner, by one synchronizer or any."""
        names = self.synchronizers if by is None else [self.synchronizers[by]]
        before = {name: len(self.lines(name, "round")) for name in names}

        def has_merged() -> bool:
            new = [x for name, n in before.items() for x in self.lines(name, "round")[n:]]
            return len({(x["fragment"], who) for x in new for who in x["contributors"]}) == 3 * 2

        self.wait_until(has_merged, f"rounds of every learner from {' or '.join(names)}")

    def wait_for_updates(self) -> None:
        """Waits until every learner has applied the newest round."""
        step = self.global_step()
        self._wait_for_learners(lambda i: self.steps(i)[-1]["global_step"] >= step, "updates")

    def wait_for_steps(self, number: int) -> None:
        """Waits until every learner has made so many more inner steps."""
        before = [len(self.steps(index)) for index in range(len(LEARNERS))]
        self._wait_for_learners(lambda i: len(self.steps(i)) >= before[i] + number, "steps")

    def _wait_for_learners(self, is_done: Callable[[int], bool], what: str) -> None:
        self.wait_until(lambda: all(map(is_done, range(len(LEARNERS)))), f"the learners' {what}")

    def shards_of(self, replica: int) -> list[str]:
        """The process names of a synchronizer's shards."""
        return [shard_name(replica, index) for index in range(2)]

    def assert_intact(self) -> None:
        """No published round is lost or doubled, and no check of wide_loop.py has failed."""
        for entry in self.state().processes:
            if entry.name in LEARNERS:
                assert not entry.exit_code, self.files.log_of(entry.name).read_text()
        # Steps first: a round that a learner applies meanwhile is not taken for lost.
        steps, metrics = self.metrics().steps, self.metrics()
        terms = leaderships(metrics)
        assert not lost_rounds(metrics.rounds, terms, steps)
        assert set(final_rounds(metrics.rounds, terms)) == set(metrics.rounds)
        assert set(Counter(x.global_step for x in metrics.rounds).values()) == {1}
        applied = {x for own in steps.values() for step in own for x in step.applied}
        assert len({(x.fragment, x.global_step) for x in applied}) == len(applied)
        for log in self.files.logs.glob("*.log"):
            assert "Traceback" not in log.read_text(), log
