"""The copies, bases and updates in the exchange, tested without threads."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Strategy, TensorSpec, build_layout
from decoupled_diloco.telemetry import logs
from decoupled_diloco.values.versions import Incarnation, Version
from learner_client.core.learner_core import LearnerCore, PullRequest
from learner_client.model.handles import PushWork
from learner_client.state.exchange import Exchange
from learner_client.state.grants import Grant, Update
from tests.support.run_settings import paper_settings

LAYOUT = build_layout(
    [TensorSpec(name=f"t{i}", shape=(4,), dtype="float32") for i in range(4)],
    strategy=Strategy.BALANCED,
    num_fragments=4,
    overlap=1,
)


def update(fragment: int, global_step: int, value: float = 0.0) -> Update:
    digest = bytes([global_step, int(value)]) * 16
    return Update(
        fragment=fragment,
        version=Version(1, global_step, digest),
        vector=torch.full((4,), value),
    )


def pull(fragment: int) -> PullRequest:
    return PullRequest(term=1, group=0, global_step=1, fragment=fragment)


def make_exchange(**changes: object) -> Exchange:
    exchange = Exchange("learner-0")
    exchange.begin(LearnerCore(num_fragments=4, overlap=1), LAYOUT, {})
    exchange.on_joined(
        Grant(
            incarnation=Incarnation(1, 1),
            term=1,
            settings=replace(paper_settings(num_fragments=4, overlap=1), **changes),
            shard=0,
            local_step=0,
            global_step=0,
            seed=False,
        )
    )
    for fragment in range(4):
        exchange.offer(update(fragment, 0, fragment))
    for item in exchange.take_updates():
        exchange.on_update_applied(item)
    return exchange


def step(exchange: Exchange, value: float) -> None:
    """One boundary; every copy that is due gets ``value``."""
    for item in exchange.count_step(1):
        exchange.on_update_applied(item)
    captures = exchange.prepare_captures()
    for capture in captures:
        capture.vector.fill_(value)
    for capture in captures:
        exchange.offer_copy(capture)


def push(exchange: Exchange, global_step: int, term: int = 1) -> PushWork | Reason:
    """Takes a step, and answers a round's pull."""
    fragment = global_step % 4
    exchange.on_schedule(global_step - 1, (fragment,))
    step(exchange, 1.0)
    return exchange.answer_pull(replace(pull(fragment), term=term, global_step=global_step))


def rejoin(exchange: Exchange, term: int, global_step: int) -> None:
    exchange.on_joined(replace(exchange.grant, term=term, global_step=global_step))


def test_a_dropped_early_push_leaves_its_copy_to_the_push_that_replaces_it():
    exchange = make_exchange(recipe="fast")
    early = push(exchange, 5)
    replacing = exchange.answer_pull(pull(1))
    exchange.on_push_rejected(early, is_harmful=False)
    assert exchange.begin_update(update(1, 1)).reference is replacing.capture


def test_a_push_is_kept_if_a_term_that_the_learner_never_joined_has_redone_its_round():
    exchange = make_exchange(recipe="fast")
    exchange.on_push_result(push(exchange, 1).answer.stamp, accepted=True, outcome="ACCEPTED")
    rejoin(exchange, 3, 1)
    redone = replace(update(1, 1), version=Version(2, 1, bytes(32)))
    exchange.offer(redone)
    assert exchange.begin_update(redone).since.totals.num_steps == 0


def test_the_copies_of_an_earlier_term_count_against_the_bound_on_memory():
    exchange = make_exchange(recipe="fast")
    assert all(isinstance(push(exchange, x), PushWork) for x in (1, 2, 3))
    rejoin(exchange, 2, 3)
    assert push(exchange, 4, term=2) is Reason.OUT_OF_MEMORY_BUDGET


def test_a_copy_that_is_being_read_is_never_written():
    exchange = make_exchange()
    step(exchange, 1.0)
    work = exchange.answer_pull(pull(1))
    assert isinstance(work, PushWork)
    for value in range(2, 9):
        step(exchange, float(value))
        assert work.capture.vector.tolist() == [1.0] * 4
    newer = exchange.answer_pull(pull(1))
    assert isinstance(newer, PushWork)
    assert newer.capture.vector.tolist() == [8.0] * 4
    assert newer.answer.counters.num_steps == 8


def test_buffers_are_reused_once_they_have_no_readers():
    exchange = make_exchange()
    buffers = set()
    for value in range(20):
        step(exchange, float(value))
        work = exchange.answer_pull(pull(1))
        assert isinstance(work, PushWork)
        buffers.add(work.capture.buffer.data_ptr())
        exchange.release(work.capture)
    assert len(buffers) <= 4


def test_two_readers_hold_a_buffer_until_both_are_done():
    exchange = make_exchange()
    step(exchange, 1.0)
    first, second = exchange.answer_pull(pull(1)), exchange.answer_pull(pull(1))
    assert isinstance(first, PushWork)
    assert isinstance(second, PushWork)
    exchange.release(first.capture)
    for _ in range(5):
        step(exchange, 9.0)
    assert second.capture.vector.tolist() == [1.0] * 4


def test_the_base_is_the_applied_copy_and_is_stable_during_a_push():
    exchange = make_exchange()
    step(exchange, 1.0)
    exchange.offer(update(1, 1, 50.0))
    work = exchange.answer_pull(pull(1))
    assert isinstance(work, PushWork)
    assert work.base.tolist() == [1.0] * 4
    step(exchange, 2.0)
    assert work.base.tolist() == [1.0] * 4
    assert exchange.bases[1].tolist() == [50.0] * 4
    assert exchange.answer_pull(pull(1)) is Reason.NOT_READY


def test_an_applied_version_is_not_written_again():
    exchange = make_exchange()
    exchange.offer(update(1, 1, 7.0))
    exchange.offer(update(1, 1, 7.0))
    assert [item.fragment for item in exchange.take_updates()] == [1]
    exchange.offer(update(1, 1, 7.0))
    assert exchange.take_updates() == []


def test_an_update_that_changes_nothing_still_moves_the_version():
    """The base of the next outer gradient is named by term and t, not by its bits alone."""
    exchange = make_exchange()
    first = update(1, 1, 7.0)
    again = replace(first, version=replace(first.version, global_step=2))
    exchange.offer(first)
    assert exchange.take_updates() == [first]
    exchange.offer(again)
    assert exchange.take_updates() == [again]


def test_a_failure_ends_the_wait_for_the_initial_parameters():
    exchange = Exchange("learner-0")
    exchange.connection.fail(DilocoError(Reason.NO_SHARD_LEFT, "full"))
    with pytest.raises(DilocoError, match="full"):
        exchange.connection.synced.result(0)
    ended = Exchange("learner-1")
    ended.connection.on_worker_ended()
    with pytest.raises(DilocoError, match=r"^UNAVAILABLE.*ended.*parameters"):
        ended.connection.synced.result(0)


@pytest.mark.parametrize("then", ["half a minute passes", "it was connected"])
def test_missing_synchronizer_is_a_warning_only_after_the_start(then, caplog, monkeypatch):
    caplog.set_level("INFO")
    now = [0.0]
    monkeypatch.setattr(logs, "time", SimpleNamespace(monotonic=lambda: now[0]))
    exchange, away = Exchange("a"), DilocoError(Reason.UNAVAILABLE, "connection refused")
    exchange.connection.on_disconnected(away)
    assert [record.levelname for record in caplog.records] == ["INFO"]
    if then == "it was connected":
        exchange.connection.on_connected()
    else:
        now[0] = 31.0
    exchange.connection.on_disconnected(away)
    exchange.connection.on_disconnected(away)
    assert [record.levelname for record in caplog.records].count("WARNING") == 1
