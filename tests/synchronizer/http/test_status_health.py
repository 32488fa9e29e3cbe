"""The page and the metrics read the health of store, Redis and rounds from the same source."""

import asyncio
import re
from pathlib import Path

import pytest

from benchmarks.harness.polling import until
from decoupled_diloco.errors import Reason
from synchronizer_server.http.history import History
from synchronizer_server.membership.redis_client import RedisClient
from tests.support.messages import mentions
from tests.support.synchronizer.fake_learner import PATIENCE_S, make_settings
from tests.support.synchronizer.fake_node import FakeNode
from tests.support.synchronizer.node_kit import running_nodes
from tests.support.synchronizer.page_kit import shown, shown_process, sources_of, viewing

pytestmark = pytest.mark.asyncio


@pytest.mark.parametrize(
    ("trouble", "answers", "state", "detail"),
    [
        (None, None, "unknown", ""),
        ("", True, "working", ""),
        ("timed out", False, "failing", "timed out"),
        ("", False, "failing", "it holds invalid data"),
        # The periodic membership call decides the state, whatever the last call's outcome.
        ("one of many", True, "working", ""),
    ],
)
async def test_redis_is_shown_without_its_password(
    trouble: str | None, answers: bool | None, state: str, detail: str, tmp_path: Path
) -> None:
    redis = RedisClient("redis://:secret@localhost:7001", "run")
    redis.trouble = trouble
    source = FakeNode(lease_store_answers=lambda: answers)
    async with viewing(sources_of(source, History(), tmp_path, redis=redis)) as viewer:
        facts = await viewer.facts()
    assert facts["redis"] == {"address": "localhost:7001", "state": state, "detail": detail}
    await redis.aclose()


def value(exposition: str, name: str) -> float:
    (line,) = re.findall(rf"(?m)^{name} (.*)$", exposition)
    return float(line)


@pytest.mark.parametrize(
    ("store", "membership"),
    [(None, None), (Reason.DISK_FULL, None), (None, Reason.MEMBERSHIP_UNAVAILABLE)],
)
async def test_page_and_metrics_agree_on_failures(
    store: Reason | None, membership: Reason | None, tmp_path: Path
) -> None:
    """Each fact is kept once, and both read it there."""
    redis = RedisClient("localhost:7001", "run")
    redis.trouble = ""
    async with shown(tmp_path, more={"redis": redis}) as (fleet, viewer):
        timings = fleet.engine.timings
        timings.store_failure, timings.membership_failure = store, membership
        facts = await viewer.facts()
        _, text = await viewer.get("metrics")
    await redis.aclose()
    assert facts["store"]["reason"] == str(store or "")
    assert facts["redis"]["detail"] == str(membership or "")
    for name, state in (("store", facts["store"]), ("membership", facts["redis"])):
        assert state["state"] == ("working" if value(text, f"diloco_{name}_up") else "failing")


async def test_page_and_metrics_agree_on_the_last_round(tmp_path: Path) -> None:
    async with shown(tmp_path, settings=make_settings(num_learners=1)) as (fleet, viewer):
        assert (await viewer.facts())["published_s"] is None, "none in this term"
        (a,) = await fleet.seeded("a")
        await a.turn()
        await fleet.committed_is(1)
        fleet.engine.timings.published_at -= 500.0
        facts = await viewer.facts_when(lambda x: x["published_s"] is not None)
        _, text = await viewer.get("metrics")
    assert 500.0 <= facts["published_s"] <= value(text, "diloco_round_age_seconds")


async def test_a_former_leader_reports_no_store_state(tmp_path: Path) -> None:
    history = History()
    history.record("persist_failed", {"global_step": 7, "reason": "DISK_FULL"})
    async with viewing(sources_of(FakeNode(), history, tmp_path)) as viewer:
        facts = await viewer.facts()
    assert (facts["store"]["state"], facts["store"]["reason"]) == ("unknown", "")
    assert facts["published_s"] is None


async def test_a_standby_is_ready_while_it_may_take_over(tmp_path: Path) -> None:
    async with running_nodes(tmp_path) as lease_store:
        first, second = (lease_store.process(name)[0] for name in ("first", "second"))
        lease_store.names(first)
        assert first.node.why_not_ready(), "before it has begun"
        lease_store.start(first)
        await until(lambda: first.leads)
        assert first.node.why_not_ready() == ""
        lease_store.start(second)
        await until(lambda: "first leads" in second.node.why_not_ready())
        copy = second.node._copy
        assert copy is not None
        # No leader listens at the address that it follows.
        copy._follower.streaming = True
        assert mentions(second.node.why_not_ready(), "not in sync")
        copy._follower.in_sync = True
        assert second.node.why_not_ready() == ""


async def test_a_standby_says_when_it_knows_no_leader(tmp_path: Path) -> None:
    async with running_nodes(tmp_path) as lease_store:
        run = make_settings(lease_timeout_s=8.0, replication="one")  # It looks every 2 s.
        first, second = (lease_store.process(name, run=run)[0] for name in ("first", "second"))
        lease_store.names(first)
        lease_store.start(first)
        await until(lambda: first.leads)
        lease_store.start(second)
        await until(lambda: second.board.status().health.state == "following")
        first.stopping.set()
        await until(lambda: second.board.status().health.reason == "no_leader")
        assert mentions(second.board.status().health.message, "knows no leader")


async def test_a_stopping_process_reports_its_totals_until_the_end(tmp_path: Path) -> None:
    async with running_nodes(tmp_path) as lease_store:
        process, _ = lease_store.process("alone")
        lease_store.names(process)
        lease_store.start(process)
        await until(lambda: process.leads)
        async with shown_process(process, tmp_path) as viewer:
            assert (await viewer.facts())["store"]["state"] == "working"
            process.stopping.set()
            await asyncio.wait(lease_store.tasks)
            facts = await viewer.facts_when(lambda x: x["status"]["state"] == "draining")
            assert facts["store"]["state"] == "working"
            async with asyncio.timeout(PATIENCE_S):
                while value((await viewer.get("metrics"))[1], "diloco_leader"):
                    pass
            _, text = await viewer.get("metrics")
            assert 'diloco_run_state{state="draining"} 1.0' in text
            assert value(text, "diloco_store_up") == 1, "counters keep their last values"
