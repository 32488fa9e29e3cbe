"""Restored state fits the moment, and only one copy of the state is on the host at a time."""

import asyncio
import copy
import threading

import pytest
import torch
from torch.optim import AdamW
from torch.optim import lr_scheduler as schedulers

from decoupled_diloco.storage.snapshots import DONATING
from learner_client import load_training_state
from learner_client.checkpoint import training_state
from learner_client.checkpoint.finder import Finder
from learner_client.checkpoint.transfer import OutgoingTensors
from learner_client.services.schedule import GlobalSchedule
from synchronizer_server.core.snapshots import STARTING
from synchronizer_server.leader.status import status_message
from synchronizer_server.node.restore import restore_store
from tests.support.learner.launched_script import SETTINGS, Script
from tests.support.learner.learner_kit import NAME, alone, descend, make_model
from tests.support.synchronizer.shard_kit import running

SCHEDULES = {
    "cosine": lambda x: schedulers.CosineAnnealingLR(x, 20),
    "lambda": lambda x: schedulers.LambdaLR(x, lambda step: 1 / (1 + step)),
    "sequence": lambda x: schedulers.SequentialLR(
        x, [schedulers.LinearLR(x, total_iters=5), schedulers.ExponentialLR(x, 0.9)], [5]
    ),
    "cycle": lambda x: schedulers.OneCycleLR(x, x.defaults["lr"], total_steps=20),
    "plateau": lambda x: schedulers.ReduceLROnPlateau(x, factor=0.5, patience=1),
}


def rates_of(folder, kind, peak, num_steps):
    model, rates = make_model(), []
    optimizer = AdamW(model.parameters(), peak)
    schedule = SCHEDULES[kind](optimizer)
    with alone(model, optimizer, checkpoints=folder, stateful={"schedule": schedule}):
        for _ in range(num_steps):
            rates.append(optimizer.param_groups[0]["lr"])
            descend(model, optimizer)
            schedule.step(*[1.0] * (kind == "plateau"))
    return rates


@pytest.mark.parametrize("kind", SCHEDULES)
def test_a_restored_scheduler_keeps_its_position_and_takes_the_script_s_rate(tmp_path, kind):
    peaks = (1e-2, 1e-3, 1e-3)
    parts = [x for peak in peaks for x in rates_of(tmp_path / "parts", kind, peak, 3)]
    assert parts[3:] == pytest.approx(rates_of(tmp_path / "whole", kind, 1e-3, 9)[3:])


@pytest.mark.parametrize("kind", ["cosine", "lambda", "sequence", "cycle"])
def test_a_schedule_goes_back_with_the_global_step(kind):
    optimizer = AdamW(make_model().parameters(), 0.1)
    schedule, rates = GlobalSchedule(SCHEDULES[kind](optimizer)), {}
    for step in (0, 3, 8, 15, 3, 15, 8, 0):
        schedule.follow(step)
        rate = optimizer.param_groups[0]["lr"]
        assert rate == rates.setdefault(step, rate)
    assert len(set(rates.values())) == 4


@pytest.mark.parametrize("kind", ["cosine", "sequence"])
def test_a_loaded_optimizer_does_not_make_a_new_scheduler_decay_twice(kind):
    first, second = (AdamW(make_model().parameters(), 0.1) for _ in range(2))
    before, after = (GlobalSchedule(SCHEDULES[kind](x)) for x in (first, second))
    before.follow(3)
    second.load_state_dict(first.state_dict())
    for schedule in (before, after):
        schedule.follow(4)
    assert second.param_groups[0]["lr"] == first.param_groups[0]["lr"]


def test_a_rate_that_the_script_has_set_after_creating_its_scheduler_stays():
    optimizer = AdamW(make_model().parameters(), 0.1)
    schedule = GlobalSchedule(schedulers.ExponentialLR(optimizer, 0.5))
    optimizer.param_groups[0]["lr"] = 0.08
    schedule.follow(2)
    assert optimizer.param_groups[0]["lr"] == 0.02


def test_frozen_weights_are_saved_once_training_has_changed_them(tmp_path):
    def run(num_steps, decay):
        model = make_model()
        model.average = copy.deepcopy(model[1]).requires_grad_(False)
        model.fixed = copy.deepcopy(model.average)
        optimizer = AdamW(model[1].parameters(), 0.1)
        with alone(model, optimizer, checkpoints=tmp_path, frozen_weights="local") as learner:
            for _ in range(num_steps):
                model[1].weight.grad = torch.ones_like(model[1].weight)
                optimizer.step()
                model.average.weight.data.lerp_(model[1].weight.data, decay)
        return learner.local_step, model.average.weight.tolist()

    _, averaged = run(2, 0.5)
    assert run(1, 0.0) == (3, averaged)
    assert run(0, 0.0) == (3, averaged), "it stays in checkpoints that follow a restore"
    saved = load_training_state(tmp_path / f"{NAME}.safetensors").model
    assert [x for x in saved if x.startswith(("average", "fixed"))] == ["average.weight"]


async def take_snapshot(fleet, script):
    request = asyncio.ensure_future(fleet.engine.snapshots.take("request"))
    await script.train_until(lambda: fleet.engine.snapshots.status().complete)
    return await request


@pytest.mark.asyncio
async def test_a_learner_that_trains_through_a_restore_goes_back_with_the_run(tmp_path, caplog):
    snapshots, store = tmp_path / "snapshots", tmp_path / "store"
    async with running(store, 1, SETTINGS, snapshots=snapshots) as fleet:
        script = await Script(fleet, tmp_path, snapshots=snapshots).__aenter__()
        await script.rounds(4)
        part = snapshots / str(await take_snapshot(fleet, script)) / "a.safetensors"
        await script.rounds(8)
    learner, saved = script.learner, load_training_state(part)
    restore_store(store, SETTINGS.run_id, snapshots, "latest")
    async with running(store, 1, SETTINGS, snapshots=snapshots) as fleet:
        learner._session._search.leadership.add_addresses([fleet.address])
        await script.train_until(lambda: learner.status.state_source == "snapshot")
        moment = script.optimizer.state[script.model[1].weight]["exp_avg"]
        assert torch.equal(moment, saved.inner["optimizer.1.weight.exp_avg"])
        at_cut = script.num_steps
        await script.train_until((tmp_path / "checkpoints/a.safetensors").exists)
        await script.rounds(2)
        await learner.aclose()
        async with Script(fleet, tmp_path, snapshots=snapshots) as again:
            assert (again.source, again.num_steps) == ("checkpoint", script.num_steps)
            assert again.num_steps > at_cut
            assert "its own checkpoint, because" in again.learner.status.state_reason
    assert "WEIGHTS_REPLACED" not in caplog.text


@pytest.mark.asyncio
@pytest.mark.release
async def test_a_second_restore_replaces_one_whose_file_is_still_being_read(tmp_path, monkeypatch):
    snapshots = tmp_path / "snapshots"
    store = tmp_path / "store"
    may_read = threading.Event()
    read = Finder.read_restored
    monkeypatch.setattr(Finder, "read_restored", lambda *x: may_read.wait(120) and read(*x))
    async with running(store, 1, SETTINGS, snapshots=snapshots) as fleet:
        script = await Script(fleet, tmp_path, snapshots=snapshots).__aenter__()
        await script.rounds(2)
        earlier = str(await take_snapshot(fleet, script))
        await script.rounds(2)
        later = asyncio.ensure_future(fleet.engine.snapshots.take("another request"))
        await script.train_until(lambda: len(list(snapshots.glob("*/manifest.json"))) == 2)
    session = script.learner._session

    async def follow(fleet, snapshot):
        session._search.leadership.add_addresses([fleet.address])
        exchange = session.exchange
        await script.train_until(lambda: exchange.grant.origin.restored_snapshot == snapshot)
        descend(script.model, script.optimizer)

    restore_store(store, SETTINGS.run_id, snapshots, str(await later))
    async with running(store, 1, SETTINGS, snapshots=snapshots) as fleet:
        await follow(fleet, str(await later))
    restore_store(store, SETTINGS.run_id, snapshots, earlier)
    async with running(store, 1, SETTINGS, snapshots=snapshots) as fleet:
        await follow(fleet, earlier)
        may_read.set()
        await script.train_until(lambda: script.learner.status.state_source == "snapshot")
        await script.learner.aclose()
    saved = load_training_state(snapshots / earlier / "a.safetensors")
    assert script.num_steps == saved.inner["optimizer.1.weight.step"]


@pytest.fixture
def stuck_checkpoint(monkeypatch):
    """Holds the first periodic checkpoint in its write, and gives its state."""
    states, go_on = [], threading.Event()

    def save(path, state):
        states.append(state)
        assert go_on.wait(120)
        training_state.save_training_state(path, state)

    monkeypatch.setattr("learner_client.checkpoint.periodic.save_training_state", save)
    yield states, go_on
    go_on.set()


@pytest.mark.asyncio
@pytest.mark.parametrize("other", ["snapshot", "donation"])
async def test_a_checkpoint_gives_up_its_copy_and_is_repeated(
    tmp_path, stuck_checkpoint, other, caplog
):
    (states, go_on), snapshots = stuck_checkpoint, tmp_path / "snapshots"
    async with (
        running(tmp_path / "store", 1, SETTINGS, snapshots=snapshots) as fleet,
        Script(fleet, tmp_path, snapshots=snapshots, checkpoint_every_s=0) as script,
    ):
        await script.rounds(4)
        if other == "snapshot":
            assert (snapshots / str(await take_snapshot(fleet, script)) / "a.safetensors").exists()
        else:
            async with Script(fleet, tmp_path, "b").beside(script) as peer:
                assert peer.source == "peer"
        [stuck] = states
        assert all(x.is_meta for x in (*stuck.model.values(), *stuck.inner.values()))
        go_on.set()
        await script.train_until((tmp_path / "checkpoints/a.safetensors").exists)
    assert "CHECKPOINT_FAILED" not in caplog.text


@pytest.mark.asyncio
async def test_a_donor_makes_no_other_copy_until_it_has_sent_its_state(tmp_path, monkeypatch):
    sending, go_on, chunks = asyncio.Event(), asyncio.Event(), OutgoingTensors.chunks

    async def slow(self, runtime):
        sending.set()
        await go_on.wait()
        async for chunk in chunks(self, runtime):
            yield chunk

    monkeypatch.setattr(OutgoingTensors, "chunks", slow)
    snapshots = tmp_path / "snapshots"
    async with (
        running(tmp_path / "store", 1, SETTINGS, snapshots=snapshots) as fleet,
        Script(fleet, tmp_path, snapshots=snapshots, checkpoint_every_s=0) as script,
    ):
        await script.rounds(4)
        peer = Script(fleet, tmp_path, "b", recover="peer", checkpoints="", snapshots=snapshots)
        joining = asyncio.ensure_future(peer.__aenter__())
        await script.train_until(sending.is_set)
        copies = []
        monkeypatch.setattr(
            script.learner._session.states._registry, "capture", lambda *_: copies.append(1)
        )
        name = await take_snapshot(fleet, script)
        assert not copies
        status = status_message(fleet.engine)
        assert dict(status.snapshot.left_out) == {"a": DONATING, "b": STARTING}
        assert "CHECKPOINT_FAILED" not in {x.reason for x in status.warnings}
        assert not (snapshots / str(name) / "a.safetensors").exists()
        monkeypatch.undo()
        go_on.set()
        await script.train_until(joining.done)
        assert peer.learner.status.state_source == "peer"
        await peer.learner.aclose()
