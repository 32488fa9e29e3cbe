"""The `auto` codec adapts to link and CPU, and admits only the listed codecs."""

import numpy as np
import pytest

from benchmarks.harness.polling import until
from decoupled_diloco.codecs import AUTO_CODECS, get_codec
from synchronizer_server.core.codec_choice import RECENT_PUSHES, CodecChoice, CodecCost
from synchronizer_server.fragments.auto_codecs import measure_cost
from tests.support.synchronizer.fake_learner import ACCEPTED, make_settings, serving
from tests.support.synchronizer.fake_watcher import FakeWatcher

COSTS = (
    CodecCost(codec="exact", num_bytes=2.0, cpu_s=1e-9),
    CodecCost(codec="middle", num_bytes=1.0, cpu_s=4e-9),
    CodecCost(codec="small", num_bytes=0.5, cpu_s=9e-9),
)
MILLION = 10**6


def links(**bytes_per_s: int) -> CodecChoice:
    choice = CodecChoice(COSTS)
    for name, rate in bytes_per_s.items():
        choice.observe(name, rate, 1.0)
    return choice


def choose(choice, learner_ids, interval_s):
    return choice.choose(choice.byte_s(learner_ids), MILLION, interval_s)


@pytest.mark.parametrize(("mb_per_s", "codec"), [(5, "exact"), (3, "middle"), (1, "small")])
def test_the_most_exact_codec_that_is_in_time_is_chosen(mb_per_s, codec):
    assert choose(links(a=mb_per_s * MILLION), "a", 1.0) == codec


@pytest.mark.parametrize(("mb_per_s", "codec"), [(1000, "exact"), (200, "middle"), (50, "small")])
def test_where_none_is_in_time_the_processor_is_weighed_against_the_link(mb_per_s, codec):
    assert choose(links(a=mb_per_s * MILLION), "a", 0.0) == codec


def test_the_slowest_measured_link_of_those_named_decides():
    choice = links(a=5 * MILLION, b=3 * MILLION)
    chosen = [choose(choice, names, 1.0) for names in ("a", "ab", "ac")]
    assert chosen == ["exact", "middle", "exact"]
    assert choice.byte_s("c") is None


def test_push_without_bytes_is_measured_and_later_forgotten():
    choice, chosen = links(a=0), []
    for _ in range(RECENT_PUSHES + 1):
        chosen.append(choose(choice, "a", 1.0))
        choice.observe("a", MILLION // 10, 0.001)
    assert chosen == ["small"] * RECENT_PUSHES + ["exact"]


def test_link_is_fast_only_once_it_has_carried_enough_bytes_quickly():
    choice = links(fast=100 * MILLION, slow=10 * MILLION)
    choice.observe("untried", MILLION, 0.0)
    names = ("fast", "slow", "untried", "unknown")
    assert [x for x in names if choice.has_carried(x, 4 * MILLION, 0.1)] == ["fast"]
    choice.observe("fast", 0, 60.0)
    assert not choice.has_carried("fast", 4 * MILLION, 0.1)


def test_the_codecs_to_choose_from_are_ever_smaller():
    sizes = [measure_cost(name).num_bytes for name in AUTO_CODECS]
    assert sizes == pytest.approx([2, 1.02, 0.52, 0.45, 0.27], abs=0.02)


@pytest.mark.asyncio
@pytest.mark.parametrize(("sent", "reason"), [("int8", ""), ("fp32", "CODEC_MISMATCH")])
async def test_a_pull_names_a_codec_and_its_push_is_measured(sent, reason, monkeypatch):
    observed = []
    monkeypatch.setattr(CodecChoice, "observe", lambda _, *what: observed.append(what[:2]))
    async with serving(settings=make_settings(num_learners=1, codec_up="auto")) as fleet:
        [learner] = await fleet.seeded("a")
        await learner.step()
        pull = await learner.expect("pull")
        assert pull.codec == "int4+zstd"
        payload = bytes(
            get_codec(sent).encode(np.ones(learner.num_elements(pull.fragment), np.float32))
        )
        header = learner.header_for(pull, payload, encoding={"codec": sent})
        answer = await learner.send(header, payload)
    assert (answer.outcome == ACCEPTED, answer.reason) == (not reason, reason)
    assert observed == ([] if reason else [("a", len(payload))])


@pytest.mark.asyncio
async def test_int2_is_chosen_only_for_a_measured_link():
    settings = make_settings(num_learners=1, codec_up="auto", codec_down="auto")
    async with serving(settings=settings) as fleet:
        [learner], codecs = await fleet.seeded("a"), fleet.engine.codecs
        size = fleet.engine.merger.num_elements(0)
        await learner.step()
        await learner.expect("pull")
        assert (codecs.up("a", size), codecs.down(size)) == ("int4+zstd", "int4+zstd")
        codecs.observe("a", 1, 1000.0)
        assert (codecs.up("a", size), codecs.down(size)) == ("int2", "int2")


@pytest.mark.asyncio
async def test_an_observer_follows_updates_in_int2():
    async with serving(settings=make_settings(num_learners=1, codec_down="int2/16")) as fleet:
        [learner] = await fleet.seeded("a")
        watcher = FakeWatcher(fleet).start()
        await until(watcher.follows)
        await fleet.committed_is((await learner.turn()).global_step)
        await until(watcher.follows)
        # The leader counts an update once its last write returns, which may follow its arrival.
        await until(lambda: fleet.engine.totals.bytes_by_codec["observer", "int2/16"] > 0)
        await watcher.stop()
