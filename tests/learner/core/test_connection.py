"""Pending updates, reports, retry and states of the connection: pure, fed by hand."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decoupled_diloco.errors import DilocoError, Reason
from learner_client.core.connection import TRANSITIONS, Change, Event, State
from learner_client.core.learner_core import PendingUpdates
from learner_client.core.reports import StepReport, merge_reports
from learner_client.core.retry import Backoff, is_fatal
from learner_client.state.connection import SharedConnection

# -- pending updates -----------------------------------------------------------------------


@given(st.lists(st.tuples(st.integers(0, 3), st.integers()), max_size=30))
def test_taking_pending_updates_ends_as_applying_all_in_order(offers):
    pending: PendingUpdates[tuple[int, int]] = PendingUpdates()
    expected: dict[int, int] = {}
    for fragment, value in offers:
        pending.offer(fragment, (fragment, value))
        expected[fragment] = value
    assert len(pending) <= 4
    items = pending.take()
    assert dict(items) == expected
    assert len(items) == len(expected)
    assert pending.take() == []


def test_pending_updates_keep_the_order_of_arrival():
    pending: PendingUpdates[str] = PendingUpdates()
    for fragment, item in [(2, "a"), (0, "b"), (2, "c")]:
        pending.offer(fragment, item)
    assert pending.take() == ["b", "c"]


# -- reports -------------------------------------------------------------------------------


@given(
    st.lists(
        st.tuples(st.integers(0, 100), st.none() | st.floats(0, 9), st.integers(0, 50)),
        min_size=1,
        max_size=10,
    )
)
def test_a_merged_report_summarizes_all_reports(steps):
    merged = None
    for index, (tokens, loss, tenths) in enumerate(steps, start=1):
        merged = merge_reports(
            merged,
            StepReport(
                local_step=index,
                num_steps=1,
                num_tokens=tokens,
                loss=loss,
                step_s=tenths / 10,
                overhead_s=0.001,
                applied=(index,),
            ),
        )
    assert merged is not None
    assert merged.local_step == merged.num_steps == len(steps)
    assert merged.num_tokens == sum(tokens for tokens, _, _ in steps)
    losses = [loss for _, loss, _ in steps if loss is not None]
    assert merged.loss == (losses[-1] if losses else None)
    mean = sum(tenths for _, _, tenths in steps) / 10 / len(steps)
    assert merged.step_s == pytest.approx(mean)
    assert merged.applied == (len(steps),)


# -- retry ---------------------------------------------------------------------------------


def test_backoff_doubles_its_bound_up_to_the_most_and_starts_over():
    backoff = Backoff(first_s=1.0, most_s=5.0)
    assert [backoff.failed(0.5) for _ in range(5)] == [0.5, 1.0, 2.0, 2.5, 2.5]
    backoff.succeeded()
    assert backoff.failed(1.0) == 1.0


@given(st.integers(0, 3000), st.floats(0, 1, exclude_max=True))
def test_backoff_stays_within_its_bounds_for_ever(num_failures, random):
    backoff = Backoff(first_s=0.1, most_s=5.0)
    for _ in range(num_failures):
        backoff.failed(random)
    assert 0 <= backoff.failed(random) < 5.0


@pytest.mark.parametrize(
    ("reason", "fatal"),
    [
        (Reason.FENCED, True),
        (Reason.LAYOUT_MISMATCH, True),
        (Reason.NO_SHARD_LEFT, True),
        (Reason.RUN_MISMATCH, True),
        (Reason.PROTOCOL_MISMATCH, True),
        (Reason.UNAVAILABLE, False),
        (Reason.UNKNOWN_LEARNER, False),
        (Reason.STALE_TERM, False),
        (Reason.NOT_LEADING, False),
        (Reason.STARTING, False),
        (Reason.INTERNAL, False),
        (Reason.PERMISSION_DENIED, True),
        (Reason.IDENTITY_MISMATCH, True),
        (Reason.UNAUTHENTICATED, False),
        (Reason.TOO_MANY_STREAMS, False),
        (Reason.OUT_OF_MEMORY_BUDGET, False),
        (Reason.NO_PROGRESS, False),
    ],
)
def test_only_permanent_errors_are_fatal(reason, fatal):
    assert is_fatal(DilocoError(reason, "x")) is fatal


# -- connection ----------------------------------------------------------------------------


def reach(*events: Event) -> tuple[SharedConnection, list[Change]]:
    """Returns a connection after some events, and the list that gets its later changes."""
    changes: list[Change] = []
    connection = SharedConnection("a", changes.append)
    for event in events:
        connection.on_event(event)
    changes.clear()
    return connection, changes


def test_the_way_of_a_seeding_learner():
    connection, _ = reach(Event.SEED_GRANTED)
    assert connection.state is State.SEEDING
    connection.on_event(Event.SEEDED)
    connection.on_event(Event.SYNCED)
    assert connection.state is State.TRAINING


def test_a_learner_keeps_training_when_the_connection_is_lost():
    connection, changes = reach(Event.JOINED, Event.SYNCED)
    connection.on_connected()
    connection.on_event(Event.LOST)
    connection.on_disconnected(DilocoError(Reason.UNAVAILABLE, "refused"))
    connection.on_disconnected(DilocoError(Reason.UNAVAILABLE, "refused again"))  # said once
    connection.on_disconnected(DilocoError(Reason.STARTING, "soon"))  # another reason is news
    connection.on_connected()
    connection.on_connected()
    assert changes == [
        Change(State.TRAINING, True, "", ""),
        Change(State.TRAINING, False, "UNAVAILABLE", "refused"),
        Change(State.TRAINING, False, "STARTING", "soon"),
        Change(State.TRAINING, True, "", ""),
    ]


@pytest.mark.parametrize("events", [(), (Event.JOINED,), (Event.SEED_GRANTED,)])
def test_a_learner_that_does_not_train_yet_joins_anew_when_the_connection_is_lost(events):
    connection, _ = reach(*events)
    connection.on_event(Event.LOST)
    assert connection.state is State.JOINING


@given(st.sampled_from([State.FENCED, State.REFUSED, State.FINISHED, State.LEFT]))
def test_an_end_is_an_end(state):
    assert not [pair for pair in TRANSITIONS if pair[0] is state]


@given(st.lists(st.sampled_from(list(Event)), max_size=30))
def test_transitions_follow_the_table_and_report_exactly_the_changes(events):
    connection, changes = reach()
    for event in events:
        before = connection.state
        changes.clear()
        connection.on_event(event)
        assert len(changes) == (connection.state is not before)
        assert connection.state is TRANSITIONS.get((before, event), before)


def test_a_wait_is_reported_once_per_reason():
    connection, changes = reach(Event.JOINED)
    connection.record_wait("first_parameters", "waiting")
    connection.record_wait("first_parameters", "waiting")
    assert len(changes) == 1
    assert connection.reason == "first_parameters"
