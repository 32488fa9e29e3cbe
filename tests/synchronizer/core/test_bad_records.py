"""Samples on which scripts keep raising are set aside, and no other failure causes that."""

import random
from collections import deque
from itertools import count

import pytest

from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core.coverage import Coverage
from synchronizer_server.core.data.holders import Places
from synchronizer_server.core.data.leases import DataLeases
from synchronizer_server.core.data.records import DataRange, SetAside
from tests.support.core.leases_kit import ONE, grant, reloaded

LEASE_LENGTH, SYNC_INTERVAL = 64, 4


class FailingLearners:
    """Learners that take turns at one step, and are restarted at once when they fail.

    ``fails(name, samples, num_steps)`` returns ``raises``, ``is killed`` or a false value.
    """

    def __init__(self, fails, *, num_learners=3, batch_size=8):
        self.leases = DataLeases(length=0, lease_length=LEASE_LENGTH)
        self.fails, self.batch_size, self.numbers = fails, batch_size, count(1)
        self.merged, self.set_aside, self.num_failures = [], [], 0
        self.coverages = {}
        self.processes = {name: self.process(name) for name in "abc"[:num_learners]}

    def run(self, num_steps):
        for _ in range(num_steps):
            for name, process in self.processes.items():
                if not next(process, False):
                    self.processes[name] = self.process(name)
                    self.num_failures += 1
        reloaded(self.leases, length=0, lease_length=LEASE_LENGTH)  # The record adds up.
        assert len({*self.merged, *self.set_aside}) == self.leases.totals.merged
        assert len(self.merged) + len(self.set_aside) == self.leases.totals.merged
        return self

    def process(self, name):
        own, queue = Incarnation(1, next(self.numbers)), deque()
        self.leases.joined(name, own, None, ())
        self.coverages[name] = Coverage()
        for step in count():
            while len(queue) < LEASE_LENGTH + self.batch_size:
                lease = self.leases.grant(name, own, str(next(self.numbers)))
                queue += ((lease.lease_id, x) for x in range(lease.where.start, lease.where.stop))
            batch = [queue.popleft() for _ in range(self.batch_size)]
            if failure := self.fails(name, [x for _, x in batch], step):
                if failure == "raises":
                    self.leases.failed(name, own, ranges_in(batch), step)
                self.leases.give_back(name, own)
                return
            lease_id, last = batch[-1]
            self.leases.reported(name, own, step + 1, Places((lease_id, last + 1)))
            if step % SYNC_INTERVAL == SYNC_INTERVAL - 1:
                self.merge(name, step + 1)
            yield True

    def merge(self, name, local_step):
        self.coverages[name].on_merged(0, local_step - SYNC_INTERVAL, local_step)
        for x in self.leases.settle(self.coverages.get, 1):
            (self.set_aside if isinstance(x, SetAside) else self.merged).extend(
                range(x.start, x.stop)
            )


def ranges_in(batch):
    by_lease = {lease_id: [x for i, x in batch if i == lease_id] for lease_id, _ in batch}
    return [DataRange(0, x[0], x[-1] + 1) for x in by_lease.values()]


@pytest.mark.parametrize("num_learners", [1, 3])
@pytest.mark.parametrize(("batch_size", "bad"), [(1, 0), (8, 0), (8, 900), (8, 127), (48, 900)])
def test_a_bad_record_costs_three_failures_and_a_quarter_batch(num_learners, batch_size, bad):
    fleet = FailingLearners(
        lambda _, samples, __: bad in samples and "raises",
        num_learners=num_learners,
        batch_size=batch_size,
    ).run(500)
    assert fleet.num_failures == 3
    assert bad in fleet.set_aside
    assert len(fleet.set_aside) <= max(batch_size // 4, 1)
    assert {*fleet.merged, *fleet.set_aside} >= set(range(bad + 200))


def test_a_batch_of_many_leases_gets_past_a_bad_record():
    fleet = FailingLearners(lambda _, samples, __: 900 in samples and "raises", batch_size=400).run(
        150
    )
    assert 900 in fleet.set_aside
    assert fleet.num_failures == 3


@pytest.mark.parametrize("seed", range(3))
def test_preemptions_set_nothing_aside_and_do_not_hide_a_bad_record(seed):
    rng = random.Random(seed)

    def fails(_name, samples, _step):
        return "raises" if 900 in samples else rng.random() < 0.02 and "is killed"

    set_aside = FailingLearners(fails).run(600).set_aside
    assert 900 in set_aside
    assert len(set_aside) <= 2
    assert not FailingLearners(lambda *_: rng.random() < 0.2 and "is killed").run(300).set_aside


@pytest.mark.parametrize("step", [0, 3, 8, 16, 24, 25, 32, 40])
def test_a_script_that_always_raises_at_one_step_sets_nothing_aside(step):
    fleet = FailingLearners(
        lambda _, __, num_steps: num_steps == step and "raises", num_learners=1
    ).run(250)
    assert fleet.num_failures > 5
    assert not fleet.set_aside


def test_data_that_only_one_site_cannot_read_is_trained_on_by_the_others():
    fleet = FailingLearners(
        lambda name, samples, _: name == "a" and min(samples) > 500 and "raises"
    ).run(200)
    assert not fleet.set_aside
    assert set(fleet.merged) >= set(range(504))


def test_only_held_samples_become_suspects_and_a_new_leader_leases_them_again():
    leases = DataLeases(length=0, lease_length=10)
    grant(leases, "a"), grant(leases, "b")
    leases.failed("a", ONE, [DataRange(0, 6, 30)], 0)
    leases.give_back("a", ONE)
    successor = reloaded(leases, length=0, lease_length=10)
    leases.give_back("b", ONE)
    assert [grant(leases, "c").where for _ in range(2)] == [
        DataRange(0, 0, 6),
        DataRange(0, 10, 20),
    ]
    assert grant(successor, "c").where == DataRange(0, 0, 10)
