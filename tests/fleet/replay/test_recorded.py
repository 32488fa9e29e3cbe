"""Records and replays real learners that run a custom training loop in one event loop."""

import asyncio
import dataclasses
import itertools
from unittest import mock

import pytest
import torch

from decoupled_diloco.codecs import AUTO_CODECS
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.v1.admin_pb2 import SetQuorumRequest
from decoupled_diloco.v1.synchronizer_pb2 import InnerStep
from decoupled_diloco.v1.tape_pb2 import TapeFrame
from decoupled_diloco.v1.trace_pb2 import Begin, Trace, Traced, TraceEntry
from decoupled_diloco.values.versions import Incarnation
from diloco_fleet.replay.decisions import replay_decisions
from diloco_fleet.replay.preparing import setup_for
from diloco_fleet.replay.run import hash_of, replay
from diloco_fleet.replay.script import Follow, script_of
from diloco_fleet.replay.stats import stats_of
from diloco_fleet.replay.traces import ProcessId, put_together
from learner_client.checkpoint.tracing import MOST_ENTRIES, Tracer
from synchronizer_server.core.codec_choice import CodecChoice
from synchronizer_server.core.pacing import Pace
from synchronizer_server.leader.operators import set_quorum
from synchronizer_server.tape.frames import PREAMBLE, Framer
from synchronizer_server.tape.reader import Tape
from synchronizer_server.tape.recording import BURST_BYTES
from tests.support.fleet.recording_bench import Toy, bench_in, disturbed
from tests.support.messages import raises
from tests.support.outer_optimizers import outer_settings
from tests.support.tiers import for_release

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def recorded(tmp_path_factory):
    folder = tmp_path_factory.mktemp("tape")
    published = asyncio.run(disturbed(folder))
    return Tape(folder), published


@pytest.fixture
def records(recorded):
    return list(recorded[0])


def round_of(records, step):
    return next(x for x in records if x.round.global_step == step)


def test_a_disturbed_fleet_is_replayed_bit_for_bit(recorded):
    tape, published = recorded
    result, stats = replay(tape, Toy), stats_of(tape)
    assert result.hash == result.recorded_hash == published
    assert stats.num_rebased > 0
    assert (stats.notes["rollback"], stats.recoveries) == (1, {"params": 3, "checkpoint": 1})
    assert any(x.entry.discard for x in script_of(tape).actions if isinstance(x, Follow))
    assert any(entry.renumber for x in tape for entry in x.trace.trace.entries)


def test_kept_steps_are_replayed_bit_for_bit(tmp_path):
    published = asyncio.run(disturbed(tmp_path, recipe="fast", overlap=3))
    tape = Tape(tmp_path)
    result, actions = replay(tape, Toy), script_of(tape).actions
    assert result.hash == result.recorded_hash == published
    assert any(x.entry.apply.pushed_step for x in actions if isinstance(x, Follow))
    records = list(tape)
    for entry in (entry for x in records for entry in x.trace.trace.entries):
        if entry.apply.pushed_step:
            entry.apply.pushed_step += 1000
    with pytest.raises(DilocoError, match=r"NOT_REPLAYABLE.*which it has not made"):
        script_of(records)


@pytest.mark.parametrize(
    ("name", "peers", "donor"),
    [
        ("c", "", ""),
        pytest.param("c", "b", "b", marks=pytest.mark.release),
        pytest.param("b", "", "c", marks=pytest.mark.release),
    ],
    ids=["own checkpoint", "checkpoint and then peer", "borrowed checkpoint"],
)
def test_a_restart_from_a_learner_checkpoint_is_replayed(tmp_path, name, peers, donor):
    async def start(bench, name, seed, **options):
        toy = bench.toys[name] = Toy()
        joining = asyncio.ensure_future(
            bench.join(name, seed, inner_state=toy.inner_state, **options)
        )
        async with asyncio.timeout(60):
            while not joining.done():
                await bench.run(1, "a" + peers.replace(name, ""))
        await joining

    async def record():
        async with bench_in(tmp_path / "tape") as bench:
            await bench.run(4)
            for each in "bc":
                await bench.learners[each].aclose()
            if peers:
                await start(bench, "b", 4)
            await start(bench, "c", 5, checkpoints=tmp_path / "kept")
            await bench.run(8, "ac" + peers)
            # As in an outage, only the checkpoint records the last steps.
            bench.learners["c"].trace.to_send = lambda: None
            for _ in range(3):
                bench.step("c")
            await bench.learners["c"].aclose()
            await bench.run(40 if peers else 12, "a" + peers)  # A peer replaces only an old one.
            await start(bench, name, 6, checkpoints=tmp_path / "kept")
            await bench.run(8, ["a", name, *peers])
            await bench.run(3, "")
        process = ProcessId(name, bench.learners[name].trace.process)
        return process, hash_of(x.digest for x in bench.engine.updates.versions())

    process, published = asyncio.run(record())
    tape = Tape(tmp_path / "tape")
    followed = (x for x in script_of(tape).actions if isinstance(x, Follow))
    begin = next(x.entry.begin for x in followed if x.process_id == process)
    assert (begin.donor_id, begin.HasField("saved")) == (donor, not donor)
    assert replay(tape, Toy).hash == published
    if donor == "c":
        records = list(tape)
        for entry in (x for each in records for x in each.trace.trace.entries):
            if entry.HasField("begin"):
                entry.begin.ClearField("donor_trace")
        with raises(Reason.NOT_REPLAYABLE, "trace of c", "local step"):
            script_of(records)


def test_error_feedback_is_replayed_across_a_rollback(tmp_path):
    run = {"codec_up": "int4/16+zstd", "codec_down": "int4", "error_feedback": True}
    published, tape = asyncio.run(disturbed(tmp_path, **run)), Tape(tmp_path)
    assert replay(tape, Toy).hash == published
    [undone] = [x.round.global_step for x in tape if x.round.HasField("rolled_back_to")]
    pushes = [item for x in tape for item in x.round.contributions]
    assert {x.has_feedback for x in pushes if x.base_step == undone} == {False}
    with pytest.raises(DilocoError, match="REPLAY_DIVERGED: round 5 is the first"):
        replay(tape, Toy, settings=dataclasses.replace(tape.settings, error_feedback=False))


@pytest.mark.parametrize("optimizer", ["heloco", *for_release("cgad", "sgd", "isoloco")])
def test_other_outer_optimizers_are_replayed_across_stale_pushes_and_a_rollback(
    tmp_path, optimizer
):
    published, tape = asyncio.run(disturbed(tmp_path, **outer_settings(optimizer))), Tape(tmp_path)
    assert replay(tape, Toy).hash == published
    with pytest.raises(DilocoError, match="REPLAY_DIVERGED"):
        replay(tape, Toy, settings=dataclasses.replace(tape.settings, outer_optimizer="nesterov"))


@pytest.mark.parametrize("codec_down", ["int4", *for_release("bf16")])
@pytest.mark.asyncio
async def test_rebases_over_one_and_several_versions_are_replayed(tmp_path, codec_down):
    """The shift is the newest update for the first kind, and a difference for the second."""
    run = {"recipe": "classic", "codec_down": codec_down, "quarantine_after": 0}
    async with bench_in(tmp_path, **run) as bench:
        await bench.run(8)
        for num_missed in (4, 12):
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(
                    bench.learners["c"]._session.exchange._pending, "take", lambda **_: []
                )
                await bench.run(num_missed, "ab")
                await bench.run(4)
            await bench.run(8)
        await bench.run(3, "")
    tape = Tape(tmp_path)
    ages = {
        (x.round.global_step - item.base_step) // 4 - 1
        for x in tape
        for item in x.round.contributions
        if item.rebased
    }
    assert min(ages) == 1 < max(ages)
    assert replay(tape, Toy).hash == hash_of(x.digest for x in bench.engine.updates.versions())


@pytest.mark.release
def test_int2_with_decayed_feedback_is_replayed(tmp_path):
    run = {"codec_up": "int2", "codec_down": "int2/16", "error_feedback": True}
    published = asyncio.run(disturbed(tmp_path, error_feedback_decay=0.3, **run))
    tape = Tape(tmp_path)
    assert replay(tape, Toy).hash == published
    with pytest.raises(DilocoError, match="REPLAY_DIVERGED"):
        replay(tape, Toy, settings=dataclasses.replace(tape.settings, error_feedback_decay=1.0))


@pytest.mark.release
def test_codecs_that_change_from_push_to_push_are_replayed(tmp_path, monkeypatch):
    choices = itertools.cycle(AUTO_CODECS)
    monkeypatch.setattr(CodecChoice, "choose", lambda *_: next(choices))
    run = {"codec_up": "auto", "codec_down": "auto", "error_feedback": True}
    published, tape = asyncio.run(disturbed(tmp_path, **run)), Tape(tmp_path)
    assert replay(tape, Toy).hash == published
    assert len(stats_of(tape).chosen_codecs) == 2 * len(AUTO_CODECS)


def test_the_first_round_that_differs_is_named(records, tmp_path):
    round_of(records, 6).round.contributions[0].weight *= 2
    path = tmp_path / "x.tape"
    path.write_bytes(PREAMBLE + Framer().frame(TapeFrame(records=records).SerializeToString()))
    with pytest.raises(DilocoError, match="REPLAY_DIVERGED: round 6 is the first"):
        replay(Tape(path), Toy)
    assert replay(Tape(path), Toy, until=5).global_step == 5


def test_unreplayable_tape_is_refused_with_the_reason(recorded, records, tmp_path):
    with pytest.raises(DilocoError, match="a custom training loop"):
        setup_for(recorded[0], script_of(records), {}, (), tmp_path)
    with pytest.raises(DilocoError, match=r"before round 7 .* --until 5"):
        script_of(x for x in records if x.round.global_step != 6)
    with raises(Reason.NOT_REPLAYABLE, "trace", "local step 3"):
        script_of(x for x in records if x.trace.trace.local_step <= 3)
    item = round_of(records, 6).round.contributions[0]
    item.base_step += 4
    with pytest.raises(DilocoError, match="contradicts its trace"):
        script_of(records)
    item.process = 0
    with pytest.raises(DilocoError, match="older version"):
        script_of(records)


def test_decisions_match_in_virtual_time_and_a_changed_core_diverges(records, monkeypatch):
    assert replay_decisions(records).num_rounds == script_of(records).global_step > 20
    with pytest.raises(DilocoError, match="--tape full"):
        replay_decisions(x for x in records if not x.HasField("input"))
    with raises(Reason.NOT_REPLAYABLE, "input 9", "term 1"):
        replay_decisions(x for x in records if x.input.number != 9)
    monkeypatch.setattr(Pace, "grace_s", lambda _: 0.0)
    with pytest.raises(DilocoError, match="REPLAY_DIVERGED"):
        replay_decisions(records)


@pytest.mark.asyncio
async def test_training_goes_on_without_a_disk_and_the_tape_catches_up(tmp_path):
    async with bench_in(tmp_path / "away/tape") as bench:
        await bench.run(4)
        await bench.session.sync(bench.engine.send_to)
        await bench.run(2)
        assert bench.learners["a"].trace.to_send().first == 0, "not acknowledged"
        (tmp_path / "away").mkdir()
    assert replay(Tape(tmp_path), Toy).global_step >= 4


@pytest.mark.asyncio
async def test_a_hostile_learner_neither_bloats_the_tape_nor_spoils_it_for_others(tmp_path):
    async with bench_in(tmp_path) as bench:
        await bench.run(2, "ab")
        incarnation = bench.learners["c"].incarnation
        for number in range(200):
            process = bench.learners["a"].trace.process ^ number
            junk = Trace(process=process, entries=[TraceEntry(begin=Begin(saved=b"x" * 50_000))])
            bench.session.on_trace("c", incarnation, junk)
            bench.session.on_trace(f"stranger-{number}", incarnation, junk)
            bench.session.reported("c", Incarnation(1, number), InnerStep(trace=junk))
        await bench.learners["c"].aclose()
        await bench.run(6, "ab")
    stats = stats_of(Tape(tmp_path))
    assert stats.num_bytes < BURST_BYTES + 20_000
    assert stats.notes["omitted"] == 1
    assert replay(Tape(tmp_path), Toy).global_step >= 4


@pytest.mark.asyncio
async def test_a_change_of_quorum_is_recorded_though_nothing_follows_from_it(tmp_path):
    async with bench_in(tmp_path) as bench:
        for number, quorum in enumerate((2, 2, 3)):
            request = SetQuorumRequest(request_id=str(number), quorum=quorum)
            await set_quorum(bench.engine, request)
    assert [x.note.numbers["quorum"] for x in Tape(tmp_path) if x.note.kind == "quorum"] == [2, 3]


def test_a_schedule_of_settings_takes_effect_at_its_round(recorded):
    tape = recorded[0]
    other = dataclasses.replace(tape.settings, outer_learning_rate=0.1)
    with pytest.raises(DilocoError, match=r"^REPLAY_DIVERGED: round 6\b"):
        replay(tape, Toy, settings=lambda step: tape.settings if step < 6 else other)


def test_saved_state_supplies_trace_entries_missing_from_the_tape():
    first, second = Tracer(), Tracer()
    first.is_wanted = second.is_wanted = True
    first.begin(None)
    sent = first.to_send()
    first.acknowledged(Traced(process=first.process, num_entries=1))
    first.stepped()
    first.discarded()
    first.acknowledged(Traced(process=second.process, num_entries=2))
    second.begin(first.saved())
    known = put_together([("a", sent), ("a", second.to_send())])[ProcessId("a", first.process)]
    assert ([x.discard for x in known.entries], known.local_step) == ([False, True], 1)


def test_unwanted_trace_is_not_sent_and_stays_bounded():
    tracer = Tracer()
    for _ in range(2 * MOST_ENTRIES):
        tracer.discarded()
    assert tracer.to_send() is None
    tracer.is_wanted = True
    kept = tracer.to_send()
    assert 2 * MOST_ENTRIES - kept.first == len(kept.entries) <= MOST_ENTRIES


@pytest.mark.asyncio
@pytest.mark.parametrize(
    "optimizer", ["isoloco", *for_release("sgd", "nesterov", "heloco", "cgad")]
)
async def test_rounds_after_an_outage_are_damped_and_replay_from_tape_and_log(tmp_path, optimizer):
    async with bench_in(tmp_path, is_full=True, **outer_settings(optimizer)) as bench:
        await bench.run(8)
        for name in "abc" * 32:  # the event loop stands still
            bench.step(name)
        await bench.run(10)
        _, logged = bench.engine.store.load()
    tape = Tape(tmp_path)
    damped = [x.round for x in tape if x.round.damping]
    assert sorted(x.fragment for x in damped) == [0, 1, 2, 3]
    assert [x.damping for x in damped] == pytest.approx([1 / 3] * 4, abs=0.02)
    assert replay(tape, Toy).hash == hash_of(logged[p].digest() for p in range(4))
    assert replay_decisions(tape).num_rounds == bench.engine.core.state.committed


def published_weight(bench):
    """Returns the published copy of the middle layer's weight."""
    model = Toy()
    for fragment in bench.engine.layout.fragments:
        vector = torch.tensor(bench.engine.updates.published(fragment.index))
        model.parameters.write_fragment(fragment, vector)
    return model.model[1].weight.detach()


@pytest.mark.asyncio
@pytest.mark.parametrize(
    "optimizer", ["nesterov", *for_release("sgd", "heloco", "isoloco", "cgad")]
)
async def test_layer_frozen_in_mid_run_stops_and_replays_from_tape_and_log(tmp_path, optimizer):
    def step(toy, global_step, step=Toy.step):
        toy.model[1].requires_grad_(not 8 <= global_step < 32)
        return step(toy, global_step)

    codecs = {"codec_up": "int4", "codec_down": "int4", "error_feedback": True}
    with mock.patch.object(Toy, "step", step):
        async with bench_in(tmp_path, **codecs, **outer_settings(optimizer)) as bench:
            await bench.run(20)
            frozen = published_weight(bench)
            await bench.run(10)
            assert torch.equal(published_weight(bench), frozen)
            assert all(torch.equal(x.model[1].weight, frozen) for x in bench.toys.values())
            await bench.run(14)
            assert not torch.equal(published_weight(bench), frozen)
            _, logged = bench.engine.store.load()
        assert replay(Tape(tmp_path), Toy).hash == hash_of(logged[p].digest() for p in range(4))


@pytest.mark.asyncio
@pytest.mark.parametrize(
    "case", ["no gradient", *for_release("averaged copy", "absent learner trains it")]
)
async def test_layer_that_only_looks_frozen_keeps_its_outer_step(tmp_path, case):
    async with bench_in(tmp_path) as bench:
        await bench.run(8)
        layers = [bench.toys[name].model[1] for name in "abc"]
        for layer in layers[: 2 if case == "absent learner trains it" else 3]:
            layer.requires_grad_(case == "no gradient")
        for toy in bench.toys.values() if case == "no gradient" else ():
            toy.optimizer.param_groups[0]["params"] = [toy.model[0].weight]
        for _ in range(12):
            for x in (x for y in layers for x in y.parameters() if case == "averaged copy"):
                x.data.view(-1)[-1] += 0.01
            await bench.run(1, "ab" if case == "absent learner trains it" else "abc")
    rounds = [x.round for x in Tape(tmp_path) if x.HasField("round")]
    assert len(rounds) >= 16
    assert not any(x.frozen_pieces for x in rounds)
