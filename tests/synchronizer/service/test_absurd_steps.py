"""An implausible local step is corrected, so that the learner can continue."""

import asyncio
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from benchmarks.harness.polling import until
from decoupled_diloco.values.counts import MAX_COUNT, MOST_STEPS
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core import events as ev
from synchronizer_server.core.roster import MOST_STEPS_AHEAD
from synchronizer_server.core.state import Restored
from synchronizer_server.store.disk import DiskStore
from tests.support.core.script import Script, settings
from tests.support.synchronizer.fake_learner import LoopbackLeader, make_settings


def known_step(s: Script, name: str) -> int:
    learner = s.core.state.roster.find(name)
    assert learner is not None
    return learner.local_step


def report_step(s: Script, name: str, local_step: int, num_steps: int = 1) -> None:
    s.feed(
        ev.StepReported(
            learner_id=name, incarnation=s.lives[name], local_step=local_step,
            num_steps=num_steps, num_tokens=64,
        )
    )  # fmt: skip


@pytest.mark.parametrize("absurd", [MAX_COUNT, MAX_COUNT - 1, MOST_STEPS, 2**40])
@pytest.mark.parametrize("is_new_incarnation", [False, True])
def test_an_absurd_step_counts_as_the_steps_since_the_report_before(absurd, is_new_incarnation):
    s = Script().warm("a", "b", "c")
    before = known_step(s, "a")
    if is_new_incarnation:
        s.up("a")
    report_step(s, "a", absurd, num_steps=3)
    assert known_step(s, "a") == before + 3
    assert s.core.state.roster.find("a").fresh
    s.up("a")
    assert known_step(s, "a") == before + 3, "what the next Join hands back"
    s.report("a", step=before + 4)
    assert known_step(s, "a") == before + 4
    assert s.core.state.roster.find("a").fresh


def test_steps_trained_while_disconnected_are_accepted():
    s = Script().warm("a", "b", "c")
    ahead = known_step(s, "a") + MOST_STEPS_AHEAD
    s.report("a", step=ahead)
    assert known_step(s, "a") == ahead


@given(
    told=st.lists(
        st.tuples(st.integers(0, MAX_COUNT), st.integers(0, 2**32 - 1), st.booleans()),
        max_size=40,
    )
)
def test_any_reported_step_leaves_room_for_more(told):
    s = Script().warm("a", "b", "c")
    for local_step, num_steps, is_new_incarnation in told:
        before = known_step(s, "a")
        if is_new_incarnation:
            s.up("a")
        report_step(s, "a", local_step, num_steps)
        assert known_step(s, "a") <= before + MOST_STEPS_AHEAD
    s.up("a")
    handed = known_step(s, "a")
    assert handed <= MOST_STEPS
    s.report("a", step=handed + 1)
    assert known_step(s, "a") == handed + 1


@pytest.mark.parametrize(
    ("recorded", "kept"), [(MAX_COUNT, 0), (MOST_STEPS + 1, 0), (MOST_STEPS, MOST_STEPS), (7, 7)]
)
def test_recorded_step_at_the_limit_is_not_restored(recorded, kept):
    s = Script(settings(), term=2, restored=restored_with(recorded))
    assert known_step(s, "a") == kept
    s.up("a")
    s.report("a", step=kept + 1)
    assert known_step(s, "a") == kept + 1
    assert s.core.state.roster.find("a").fresh


def restored_with(local_step: int) -> Restored:
    """Returns the restored state of a run that recorded such a step."""
    return Restored(
        global_step=0,
        versions=Script().seed_versions(),
        incarnations={"a": Incarnation(1, 1)},
        shards={"a": 0},
        local_steps={"a": local_step},
        tokens_merged={},
        quorum=1,
    )


@pytest.mark.asyncio
async def test_learner_continues_after_the_maximum_step_was_reported(tmp_path: Path) -> None:
    """Checked over gRPC, in the next incarnation and after a restart of the synchronizer."""

    def fleet() -> LoopbackLeader:
        store = DiskStore(tmp_path / "store", "run", durability="disk")
        return LoopbackLeader(settings=make_settings(num_learners=2, grace=False), store=store)

    first = await fleet().start()
    _, victim = await first.seeded("honest", "victim")
    await victim.step()
    roster = first.engine.core.state.roster
    await until(lambda: roster.find("victim").local_step == 1)
    await victim.step(own_step=MAX_COUNT)
    await until(lambda: roster.find("victim").local_step == 2)
    victim.hang_up()
    victim.request_id, victim.received = "another-life", asyncio.Queue()
    assert (await victim.join()).local_step == 2
    await victim.open()
    await victim.step()
    await until(lambda: roster.find("victim").local_step == 3)
    await victim.push(await victim.expect("pull"))
    await first.committed_is(1)
    await first.stop(drain=False)

    again = await fleet().start()
    assert again.engine.core.state.roster.find("victim").local_step == 3
    await again.stop()
