"""Checks data leases against a simple model of which samples are held and merged."""

import random
from collections import Counter
from dataclasses import dataclass, field, replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decoupled_diloco.errors import DilocoError
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core.coverage import Coverage
from synchronizer_server.core.data.holders import Places
from synchronizer_server.core.data.leases import DataLease, DataLeases
from synchronizer_server.core.data.records import (
    DataRange,
)
from tests.support.core.leases_kit import ONE, TWO, claimed, grant, reloaded
from tests.support.properties import examples


def settle(data_leases: DataLeases, *steps: int) -> tuple[DataRange, ...]:
    """Settles the leases of a learner that has contributed up to a step in each fragment."""
    return data_leases.settle(lambda _: coverage_to(dict(enumerate(steps))), len(steps))


def coverage_to(steps: dict[int, int]) -> Coverage:
    coverage = Coverage()
    for fragment, step in steps.items():
        coverage.on_merged(fragment, 0, step)
    return coverage


def test_ranges_follow_each_other_and_end_with_the_epoch():
    data_leases = DataLeases(length=10, lease_length=4)
    ranges = [grant(data_leases, "a").where for _ in range(4)]
    assert ranges == [
        DataRange(0, 0, 4), DataRange(0, 4, 8), DataRange(0, 8, 10), DataRange(1, 0, 4),
    ]  # fmt: skip


def test_data_without_an_end_has_one_epoch():
    data_leases = DataLeases(length=0, lease_length=4)
    assert [grant(data_leases, "a").where for _ in range(3)][-1] == DataRange(0, 8, 12)


def test_a_repeated_request_gets_the_same_lease():
    data_leases = DataLeases(length=10, lease_length=4)
    first = data_leases.grant("a", ONE, "r")
    assert data_leases.grant("a", ONE, "r") == first
    assert data_leases.grant("b", ONE, "r") != first
    assert data_leases.unnamed.record.num_issued == 8


def test_a_range_is_merged_up_to_the_lowest_step_contributed_to_any_fragment():
    data_leases = DataLeases(length=10, lease_length=10)
    lease = grant(data_leases, "a")
    for step in range(1, 6):
        data_leases.reported("a", ONE, step, Places((lease.lease_id, 2 * step)))
    assert settle(data_leases, 4, 0) == ()
    assert settle(data_leases, 4, 2) == (DataRange(0, 0, 4),)
    assert settle(data_leases, 4, 9) == (DataRange(0, 4, 8),)
    assert data_leases.unnamed.record.num_merged == 8
    assert data_leases.totals.leased == 2


def test_the_rest_of_a_dead_learner_comes_first_and_in_order():
    data_leases = DataLeases(length=20, lease_length=4)
    leases = [grant(data_leases, "a"), grant(data_leases, "b"), grant(data_leases, "a")]
    data_leases.reported("a", ONE, 1, Places((leases[0].lease_id, 2)))
    assert settle(data_leases, 1) == (DataRange(0, 0, 2),)
    assert data_leases.give_back("a", ONE) == 2 + 4
    assert data_leases.give_back("a", ONE) == 0, "once"
    assert data_leases.unnamed.record.returned == (DataRange(0, 2, 4), DataRange(0, 8, 12))
    assert [grant(data_leases, "b").where for _ in range(3)] == [
        DataRange(0, 2, 4), DataRange(0, 8, 12), DataRange(0, 12, 16),
    ]  # fmt: skip


def test_adjacent_returned_ranges_are_joined():
    data_leases = DataLeases(length=0, lease_length=4)
    for i in range(6):
        grant(data_leases, f"l{i}")
    for i in (3, 1, 2):
        data_leases.give_back(f"l{i}", ONE)
    assert data_leases.unnamed.record.returned == (DataRange(0, 4, 16),)


def test_lost_incarnation_cannot_change_the_leases():
    data_leases = DataLeases(length=8, lease_length=8)
    lease = grant(data_leases, "a")
    data_leases.give_back("a", ONE)
    data_leases.reported("a", ONE, 1, Places((lease.lease_id, 8)))
    assert settle(data_leases, 1) == ()
    assert data_leases.unnamed.record.num_merged == 0


def test_a_process_that_joins_again_keeps_what_it_claims_and_gives_back_what_it_never_saw():
    data_leases = DataLeases(length=40, lease_length=4)
    used_up, in_use, unseen = (
        grant(data_leases, "a"),
        grant(data_leases, "a"),
        grant(data_leases, "a"),
    )
    again = reloaded(data_leases, length=40, lease_length=4)
    claims = [in_use]
    assert again.why_lost("a", ONE, ONE, claimed(claims), may_claim=False) is None
    num_returned = again.totals.returned
    again.joined("a", TWO, ONE, claimed(claims))
    assert again.totals.returned == num_returned + 4
    assert again.unnamed.record.returned == (unseen.where,)
    assert [x.lease_id for x in again.unnamed.record.leases] == [used_up.lease_id, in_use.lease_id]
    assert {x.incarnation for x in again.unnamed.record.leases} == {TWO}


def test_a_lease_handed_out_after_the_last_record_is_claimed_in_time_or_lost():
    data_leases = DataLeases(length=40, lease_length=4)
    grant(data_leases, "b")
    again = reloaded(data_leases, length=40, lease_length=4)
    skipped, late = grant(data_leases, "b"), grant(data_leases, "a")
    assert "not known" in (again.why_lost("a", ONE, None, claimed([late]), may_claim=False) or "")
    assert again.why_lost("a", ONE, None, claimed([late]), may_claim=True) is None
    again.joined("a", TWO, ONE, claimed([late]))
    assert again.unnamed.record.returned == (skipped.where,), "unclaimed, so it is leased again"
    assert "another learner" in (
        again.why_lost("c", ONE, None, claimed([late]), may_claim=True) or ""
    )
    assert again.unnamed.record.next_lease_id == late.lease_id + 1


@pytest.mark.parametrize(
    "claim",
    [
        DataLease(lease_id=2**62, where=DataRange(0, 0, 4)),
        DataLease(lease_id=1, where=DataRange(0, 2**62, 2**62 + 4)),
        DataLease(lease_id=1, where=DataRange(2**62, 0, 4)),
        DataLease(lease_id=1, where=DataRange(0, 0, 41)),
        DataLease(lease_id=1, where=DataRange(0, 38, 42)),
    ],
    ids=["id", "position", "epoch", "size", "end"],
)
def test_impossible_claim_is_refused(claim):
    data_leases = DataLeases(length=40, lease_length=4)
    assert "not known" in (
        data_leases.why_lost("a", ONE, None, claimed([claim]), may_claim=True) or ""
    )


def test_a_process_that_was_fenced_or_silent_has_lost_its_leases():
    data_leases = DataLeases(length=40, lease_length=4)
    lease = grant(data_leases, "a")
    assert "another process" in (
        data_leases.why_lost("a", ONE, TWO, claimed([lease]), may_claim=True) or ""
    )
    data_leases.give_back("a", ONE)
    again = reloaded(data_leases, length=40, lease_length=4)
    assert "silent" in (again.why_lost("a", ONE, ONE, claimed([lease]), may_claim=True) or "")


def test_inconsistent_data_record_is_refused():
    data_leases = DataLeases(length=40, lease_length=4)
    grant(data_leases, "a")
    with pytest.raises(DilocoError, match="does not add up"):
        replace(data_leases.unnamed.record, leases=()).check("record")
    (lease,) = data_leases.unnamed.record.leases
    with pytest.raises(DilocoError, match="overlaps another range"):
        replace(data_leases.unnamed.record, leases=(lease, lease)).check("record")


# -- against a dumb reference --------------------------------------------------------------------


@dataclass
class Process:
    """A learner that trains sample after sample and forgets nothing."""

    incarnation: Incarnation
    step: int = 0
    request: str = ""
    leases: list[DataLease] = field(default_factory=list)
    trained: list[tuple[int, int]] = field(default_factory=list)
    at_step: dict[int, int] = field(default_factory=dict)
    contributed: dict[int, int] = field(default_factory=dict)

    def samples(self) -> list[tuple[int, int]]:
        return [(x.where.epoch, i) for x in self.leases for i in range(x.where.start, x.where.stop)]

    def mark(self) -> tuple[int, int]:
        """Lease in use and position in it."""
        left = len(self.trained)
        for lease in self.leases:
            if left <= lease.where.num_samples:
                return lease.lease_id, lease.where.start + left
            left -= lease.where.num_samples
        return 0, 0

    def merged(self, num_fragments: int) -> set[tuple[int, int]]:
        """Samples that are in every fragment, by the record of committed contributions."""
        if len(self.contributed) < num_fragments:
            return set()
        floor = min(self.contributed.values())
        known = [n for step, n in self.at_step.items() if step <= floor]
        return set(self.trained[: max(known, default=0)])


class Reference:
    """Runs grants, reports, contributions, deaths and restarts in random order, with checks."""

    num_fragments = 2

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.length = self.rng.choice((0, 7, 16, 40))
        self.lease_length = self.rng.choice((1, 3, 5, 8))
        self.data_leases = DataLeases(length=self.length, lease_length=self.lease_length)
        self.durable = reloaded(
            self.data_leases, length=self.length, lease_length=self.lease_length
        )
        self.processes: dict[str, Process] = {}
        self.merged: Counter[tuple[int, int]] = Counter()
        self.durable_merged = Counter(self.merged)
        self.pending: list[tuple[str, int, int]] = []
        self.lives = 0
        self.term = 1
        self.names = ["a", "b", "c"]

    def incarnation(self) -> Incarnation:
        self.lives += 1
        return Incarnation(self.term, self.lives)

    def act(self) -> None:
        name = self.rng.choice(self.names)
        process = self.processes.get(name)
        if process is None:
            process = self.processes[name] = Process(self.incarnation())
            self.data_leases.joined(name, process.incarnation, None, ())
            return
        actions = (
            (self.lease, 4), (self.train, 8), (self.contribute, 4), (self.commit, 3),
            (self.die, 1), (self.restart, 0.4),
        )  # fmt: skip
        (what,) = self.rng.choices([a for a, _ in actions], [w for _, w in actions])
        what(name, process)
        self.check()

    def lease(self, name: str, process: Process) -> None:
        process.request = process.request or f"{self.rng.random()}"
        lease = self.data_leases.grant(name, process.incarnation, process.request)
        if lease is not None and self.rng.random() < 0.8:  # else the answer is lost
            process.leases.append(lease)
            process.request = ""

    def train(self, name: str, process: Process) -> None:
        samples = process.samples()
        done = len(process.trained)
        process.trained = samples[: done + self.rng.randint(0, 4)]
        process.step += 1
        if self.rng.random() < 0.8:
            process.at_step[process.step] = len(process.trained)
            lease_id, position = process.mark()
            self.data_leases.reported(
                name, process.incarnation, process.step, Places((lease_id, position))
            )

    def contribute(self, name: str, process: Process) -> None:
        step = max(process.step - self.rng.randint(0, 2), 0)
        self.pending.append((name, step, process.incarnation.number))

    def commit(self, _name: str, _process: Process) -> None:
        fragment = self.rng.randrange(self.num_fragments)
        for name, step, number in self.pending:
            process = self.processes.get(name)
            if process is None or process.incarnation.number != number:
                continue
            before = process.contributed.get(fragment, 0)
            process.contributed[fragment] = max(before, step)
        self.pending.clear()
        before_merged = Counter(self.merged)
        steps = {name: process.contributed for name, process in self.processes.items()}
        for merged in self.data_leases.settle(
            lambda name: coverage_to(steps.get(name, {})), self.num_fragments
        ):
            for i in range(merged.start, merged.stop):
                self.merged[merged.epoch, i] += 1
        really = set().union(*(p.merged(self.num_fragments) for p in self.processes.values()))
        assert set(self.merged - before_merged) <= really, "merged before it was in every fragment"
        self.durable = reloaded(
            self.data_leases, length=self.length, lease_length=self.lease_length
        )
        self.durable_merged = Counter(self.merged)

    def die(self, name: str, process: Process) -> None:
        del self.processes[name]
        if self.rng.random() < 0.5:
            unmerged = set(process.samples()) - set(self.merged)
            assert self.data_leases.give_back(name, process.incarnation) >= len(unmerged)
        # Otherwise another process joins under its id before the death is detected.

    def restart(self, _name: str, _process: Process) -> None:
        """Restarts from the last record; every live process then claims its leases."""
        self.data_leases, self.merged = self.durable, Counter(self.durable_merged)
        self.durable = reloaded(
            self.data_leases, length=self.length, lease_length=self.lease_length
        )
        self.pending.clear()
        self.term += 1
        held = {x.learner_id: x.incarnation for x in self.data_leases.unnamed.record.leases}
        for name, process in list(self.processes.items()):
            if self.rng.random() < 0.2:
                continue  # silent
            previous = process.incarnation
            known = held.get(name)
            why = self.data_leases.why_lost(
                name, previous, known, claimed(process.leases), may_claim=True
            )
            if why is None:
                process.incarnation = self.incarnation()
                self.data_leases.joined(
                    name, process.incarnation, previous, claimed(process.leases)
                )
                process.contributed, process.at_step, process.request = {}, {}, ""
            else:
                fresh = self.processes[name] = Process(self.incarnation())
                self.data_leases.joined(name, fresh.incarnation, None, ())
        for name, incarnation in held.items():  # a silent learner has lost its leases
            self.data_leases.give_back(name, incarnation)
        for name, process in list(self.processes.items()):
            if process.incarnation.term != self.term:
                del self.processes[name]

    def check(self) -> None:
        assert max(self.merged.values(), default=1) == 1, "merged twice"
        record = self.data_leases.unnamed.record
        record.check("record")
        assert record.num_merged == sum(self.merged.values())
        open_ranges = [
            *(DataRange(x.epoch, x.merged_to, x.stop) for x in record.leases),
            *record.returned,
        ]  # fmt: skip
        waiting = Counter((x.epoch, i) for x in open_ranges for i in range(x.start, x.stop))
        assert not waiting & self.merged, "handed out although it is merged"
        last = record.epoch if self.length else 0
        for epoch in range(last + 1):
            stop = self.length if epoch < last else record.position
            for i in range(stop):
                assert waiting[epoch, i] + self.merged[epoch, i] == 1, "skipped, or there twice"


@examples(300)
@given(st.integers(0, 2**32))
def test_no_sample_is_merged_twice_or_skipped_whatever_happens(seed):
    world = Reference(seed)
    for _ in range(150):
        world.act()


def test_random_runs_cover_epoch_ends_returned_samples_and_restarts():
    closed = returned = restarts = 0
    for seed in range(60):
        world = Reference(seed)
        for _ in range(300):
            world.act()
        closed += world.data_leases.unnamed.record.epoch
        returned += world.data_leases.unnamed.record.num_returned
        restarts += world.term - 1
        if min(closed, returned, restarts) > 20:
            break
    assert min(closed, returned, restarts) > 20
