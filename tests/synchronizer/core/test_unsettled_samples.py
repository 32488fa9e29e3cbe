"""A later leader leases again only the samples of lost steps, as the first leader would have."""

import dataclasses

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core import events as ev
from synchronizer_server.core.coverage import Coverage
from synchronizer_server.core.data.holders import Marks, Places
from synchronizer_server.core.data.records import DataLease, DataRange, WentBack
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.stats.totals import restored_from
from synchronizer_server.store.record_json import (
    record_from_json,
    record_to_json,
)
from synchronizer_server.tape.inputs import Start, input_from_json, input_to_json
from tests.support.core.leased_script import lease, trained
from tests.support.core.leases_kit import ONE, claimed
from tests.support.core.script import Script, settings
from tests.support.core.states import record_of

CUT, END = 10, 24
"""Local steps. Step n trains the sample n - 1."""


def started() -> tuple[Script, DataLease]:
    script = Script(settings(num_learners=1, data_mode="leases", data_lease_length=100))
    script.up("a")
    script.seed("a")
    return script, lease(script, "a")


def train(script: Script, held: DataLease, last: int, lost: set[int]) -> None:
    """Pushes each step in a round of its own, except the lost ones."""
    script.auto = {"merge", "persist"}
    for step in range(script.steps.get("a", 0) + 1, last + 1):
        trained(script, "a", held, step)
        script.advance(0.1)
        if step not in lost:
            script.push("a")


def continued(script: Script, held: DataLease, record: RoundRecord) -> Script:
    restored = input_from_json(
        input_to_json(Start("", restored_from(record_from_json(record_to_json(record)), None, 1)))
    ).restored
    later = Script(script.settings, restored=restored, term=2)
    later.steps, later.lives["a"] = dict(script.steps), Incarnation(2, 2)
    joined = {"learner_id": "a", "incarnation": later.lives["a"], "shard": 0}
    later.feed(ev.LearnerJoined(**joined, previous=ONE, sources=claimed([held])))
    later.open("a")
    return later


@pytest.mark.parametrize("is_restore", [True, False], ids=["restore", "failover"])
@pytest.mark.parametrize("lost", [set(), {CUT - 1}, {CUT + 1}, {CUT - 3, CUT - 1}], ids=str)
def test_only_lost_steps_near_the_cut_are_leased_again(lost, is_restore):
    script, held = started()
    train(script, held, CUT, lost)
    record = record_of(script)
    assert record.data.sources[0].num_merged < CUT - 2, "several steps are unsettled"
    if is_restore:
        went_back = WentBack(snapshot="1.9", term=2, awaited={"a": ONE})
        data = dataclasses.replace(record.data, went_back=went_back)
        record = dataclasses.replace(record, data=data)
    later = continued(script, held, record)
    for leader in (script, later):
        train(leader, held, END, lost)
    data, undisturbed = (x.core.state.data.unnamed.record for x in (later, script))
    assert data.returned == tuple(DataRange(0, step - 1, step) for step in sorted(lost))
    assert data.num_merged == undisturbed.num_merged > CUT


@pytest.mark.parametrize("lost", [set(), {CUT - 1}], ids=str)
def test_record_without_marks_lists_no_lost_step_as_merged(lost):
    """Release 0.5.0 wrote such records."""
    script, held = started()
    train(script, held, CUT, lost)
    record = record_of(script)
    accounts = {"a": record.accounts["a"]._replace(marks=())}
    later = continued(script, held, dataclasses.replace(record, accounts=accounts))
    train(later, held, END, lost)
    unsettled = DataRange(0, record.data.sources[0].num_merged, CUT + 1)
    assert later.core.state.data.unnamed.record.returned == ((unsettled,) if lost else ())


@given(st.lists(st.tuples(st.integers(0, 30), st.integers(1, 8))), st.integers(1, 3))
def test_stored_marks_give_each_report_its_own_fate(pushes, stride):
    coverage, steps = Coverage(), range(stride, 33, stride)
    for start, length in pushes:
        coverage.on_merged(0, start, start + length)
    records = Marks(ONE, [(x, Places((1, x))) for x in steps]).to_records(coverage)
    for step in steps:
        record = next(x for x in records if x.local_step >= step)
        assert record.has_reached == coverage.settle(step)
        assert record.has_reached or record.local_step == step


def test_the_newest_mark_is_stored_even_after_a_long_gap():
    """A restore must skip the samples of the merged steps that follow the gap."""
    coverage = Coverage()
    coverage.on_merged(0, 50, 60)
    records = Marks(ONE, [(x, Places((1, x))) for x in range(1, 61)]).to_records(coverage)
    assert (len(records), records[-1].position, records[-1].has_reached) == (32, 60, False)
