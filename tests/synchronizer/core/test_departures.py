"""Departed learners cost a round nothing, and no record or decision shows that they are apart."""

import dataclasses
import math
import random
from unittest import mock

import pytest

from synchronizer_server.core import state as core_state
from synchronizer_server.core.departures import DEPART_TOGETHER
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.stats.totals import restored_from
from synchronizer_server.store.record_json import record_from_json, record_to_json
from tests.support.core.leased_script import lease, leased, trained
from tests.support.core.script import ACTIONS, Script, settings
from tests.support.core.states import record_of

GUESTS = [f"guest-{i}" for i in range(5)]


class Fleet:
    """Learner ``a`` trains throughout, while others come and go."""

    def __init__(self, script: Script) -> None:
        self.script = script
        self.names: set[str] = set()
        self.join("a")
        script.seed("a")
        script.auto = set(ACTIONS)

    def join(self, name: str) -> None:
        self.script.up(name)
        self.names.add(name)

    def report(self, name: str) -> None:
        script = self.script
        if script.core.state.data is None or not script.core.state.roster.find(name).live:
            script.report(name)
        else:
            held = lease(script, name, f"at {script.now}")
            trained(script, name, held, held.where.stop)

    def step(self, num_steps: int = 1) -> None:
        for _ in range(num_steps):
            for learner in list(self.script.core.state.roster.live()):
                self.report(learner.learner_id)
            self.script.advance(0.1)

    def fail_over(self) -> None:
        before = self.script
        record = record_from_json(record_to_json(record_of(before)))
        restored = restored_from(record, None, 1)
        self.script = Script(before.settings, restored=restored, term=record.term + 1)
        self.script.steps = before.steps
        self.script.versions = before.versions
        self.script.auto = before.auto
        self.names.clear()
        self.join("a")

    def act(self, chance: random.Random) -> None:
        name = chance.choice(GUESTS)
        script = self.script
        actions = [script.leave, script.close, script.drain, script.open, self.report]
        if chance.random() < 0.04:
            self.fail_over()
        elif name not in self.names or chance.random() < 0.15:
            self.join(name)
        else:
            chance.choice(actions)(name)


def history(script: Script, seed: int, together: float) -> tuple[list[RoundRecord], list[object]]:
    """Returns the record and the effects after each of many random changes of a fleet."""
    chance = random.Random(seed)
    records, effects = [], []
    with mock.patch.object(core_state, "DEPART_TOGETHER", together):
        fleet = Fleet(script)
        for _ in range(60):
            fleet.act(chance)
            records.append(record_of(fleet.script))
            fleet.step(chance.choice([0, 1, 8]))
            records.append(record_of(fleet.script))
            effects.append(list(fleet.script.log))
            fleet.script.log.clear()
    return records, effects


def in_order(record: RoundRecord) -> RoundRecord:
    drains = tuple(sorted(record.drains, key=lambda x: x.learner_id))
    return dataclasses.replace(record, drains=drains)


@pytest.mark.parametrize("recipe", ["classic", "fast"])
@pytest.mark.parametrize("has_leases", [False, True], ids=["shards", "leases"])
def test_records_and_effects_are_those_of_a_leader_that_visits_every_learner(recipe, has_leases):
    def script() -> Script:
        changes = {"num_learners": 6, "startup_wait_s": 0.2, "recipe": recipe}
        return leased(**changes) if has_leases else Script(settings(**changes))

    records, effects = history(script(), 1, 1)
    expected_records, expected_effects = history(script(), 1, math.inf)
    assert sum(x.parts is not None for x in records) > 10
    assert list(map(in_order, records)) == expected_records
    assert effects == expected_effects


def test_what_a_round_writes_does_not_grow_with_the_learners_that_have_left():
    fleet = Fleet(leased(num_learners=1))
    for index in range(4 * DEPART_TOGETHER):
        fleet.join(name := f"guest-{index}")
        fleet.step()
        fleet.script.leave(name)
    fleet.step(8)
    before = record_of(fleet.script)
    fleet.step(4)
    record = record_of(fleet.script)
    recent, departed = record.parts
    assert record.global_step > before.global_step
    assert departed is before.parts[1]
    assert record_to_json(recent).count("guest") < record_to_json(record).count("guest") / 4
    assert len(recent.incarnations) <= DEPART_TOGETHER
    assert record.incarnations.keys() == fleet.names
    assert record.num_tokens_merged == sum(record.tokens_merged_by_learner.values())
    assert set(fleet.script.core.state.data.learner_ids) <= recent.incarnations.keys()
