"""The account gives each token one fate per fragment, and keeps it through changes of leader."""

import dataclasses

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decoupled_diloco.values.versions import Incarnation
from decoupled_diloco.values.work import Work
from synchronizer_server.core import events as ev
from synchronizer_server.core.coverage import Coverage
from synchronizer_server.core.data.holders import Places
from synchronizer_server.core.data.leases import DataLeases
from synchronizer_server.core.data.records import DataRange, DataRecord, WentBack
from synchronizer_server.stats.totals import restored_from
from synchronizer_server.store.record_json import record_from_json, record_to_json
from synchronizer_server.tape.inputs import Start, input_from_json, input_to_json
from tests.support.core.leases_kit import ONE, TWO, claimed, grant
from tests.support.core.script import TOKENS, Script, settings
from tests.support.core.states import record_of


def trained() -> Script:
    """Six rounds, one after each step. Every push has one step, and two may be overwritten."""
    return Script(settings(num_learners=1)).warm("a")


def work_of(script: Script) -> Work:
    return script.core.state.account.of("a").work


def successor(script: Script, **changes) -> Script:
    record = record_from_json(record_to_json(dataclasses.replace(record_of(script), **changes)))
    restored = input_from_json(input_to_json(Start("", restored_from(record, None, 1)))).restored
    return Script(script.settings, restored=restored, term=2)


def test_gap_before_a_push_is_overwritten_up_to_the_overlap_and_discarded_beyond_it():
    # The gaps are 0, 1, 2, 3, 3 and 3 steps.
    assert work_of(trained()) == Work(6 * TOKENS, 6 * TOKENS, 9 * TOKENS, 3 * TOKENS)


def test_push_counts_once_when_its_round_is_committed():
    script = trained()
    script.report("a")
    script.push("a")
    assert work_of(script).merged == 6 * TOKENS
    script.merged(7)
    script.persist_failed(7)
    script.advance(1.5)
    script.persisted(7)
    assert work_of(script).merged == 7 * TOKENS


def test_successor_has_the_same_account():
    script = trained()
    assert record_of(successor(script)).accounts == record_of(script).accounts
    assert work_of(successor(script)) == work_of(script)


def test_record_of_an_earlier_release_is_completed_by_an_estimate():
    work = work_of(successor(trained(), accounts={}))
    assert work == Work(6 * TOKENS, 6 * TOKENS, 8 * TOKENS, 2 * TOKENS)


@pytest.mark.parametrize(
    ("previous", "is_restored", "num_steps"),
    [
        pytest.param(ONE, False, 20, id="failover"),
        pytest.param(ONE, True, 7, id="restore"),
        pytest.param(None, False, 7, id="new process"),
    ],
)
def test_unreported_steps_count_only_if_they_belong_to_the_run(previous, is_restored, num_steps):
    went_back = WentBack(snapshot="1.6", term=2, awaited={}) if is_restored else None
    script = successor(trained(), data=DataRecord(went_back=went_back))
    script.lives["a"] = again = Incarnation(2, 2)
    script.feed(ev.LearnerJoined(learner_id="a", incarnation=again, shard=0, previous=previous))
    script.report("a", step=20)
    assert script.core.state.account.num_trained == work_of(script).trained == num_steps * TOKENS


def test_steps_count_although_their_report_was_lost_with_a_stream():
    script = trained()
    script.feed(ev.StreamOpened(learner_id="a", incarnation=script.lives["a"]))
    script.report("a", step=20)
    assert work_of(script).trained == 20 * TOKENS
    script.report("a", step=100)  # An open stream loses nothing: the script has loaded a state.
    assert work_of(script).trained == 21 * TOKENS


@given(st.lists(st.tuples(st.integers(0, 30), st.integers(1, 8))), st.integers(1, 3))
def test_coverage_is_the_union_of_the_pushes(pushes, stride):
    coverage = Coverage()
    reached = set()
    for start, length in pushes:
        coverage.on_merged(0, start, start + length)
        reached.update(range(start + 1, start + length + 1))
    for step in range(stride, 40, stride):
        assert coverage.settle(step) == reached.issuperset(range(step - stride + 1, step + 1))


def test_missed_work_stays_open_until_the_learner_has_applied_the_update():
    coverage = Coverage()
    coverage.on_missed(0, global_step=1, local_step=10, applied=[0])
    coverage.on_missed(0, global_step=2, local_step=20, applied=[0])
    assert coverage.closed_step(1) == 0
    coverage.on_missed(0, global_step=3, local_step=30, applied=[1])
    assert coverage.closed_step(1) == 10


def test_learner_rejoins_although_its_discarded_samples_have_a_new_holder():
    leases = DataLeases(length=0, lease_length=4)
    claims = [grant(leases, "a") for _ in range(3)]
    for step, lease in enumerate(claims, 1):
        leases.reported("a", ONE, step, Places((step, lease.where.stop)))
    coverage = Coverage()
    coverage.on_merged(0, 1, 2)
    assert leases.settle(lambda _: coverage, 1) == (DataRange(0, 4, 8),)
    assert grant(leases, "b").where == DataRange(0, 0, 4)
    assert leases.why_lost("a", ONE, ONE, claimed(claims), may_claim=False) is None
    num_returned = leases.totals.returned
    leases.joined("a", TWO, ONE, claimed(claims))
    assert leases.totals.returned == num_returned
    coverage.on_merged(0, 2, 3)
    assert leases.settle(lambda _: coverage, 1) == (DataRange(0, 8, 12),)
