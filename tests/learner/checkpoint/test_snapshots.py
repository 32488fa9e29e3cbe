"""A learner's snapshot checkpoint: when it is captured, its contents, and failures."""

import asyncio
import logging
from pathlib import Path

import pytest
import torch

from benchmarks.harness.polling import until
from decoupled_diloco.errors import UsageError
from decoupled_diloco.storage.snapshots import SnapshotName, part_name
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from learner_client import Learner
from learner_client.checkpoint.outline import json_tensor
from learner_client.checkpoint.saved_state import ResumePoint, saved_state_from
from learner_client.checkpoint.snapshots import SnapshotDirectory
from learner_client.checkpoint.training_state import (
    TrainingState,
    load_training_state,
    write_slices,
)
from learner_client.model.inner_state import OptimizerState
from tests.support.learner.learner_kit import (
    NAME,
    local_vector,
    make_learner,
    make_model,
    make_settings,
    train,
)
from tests.support.learner.scripted_synchronizer import ScriptedSynchronizer

pytestmark = pytest.mark.asyncio


def with_snapshots(service: ScriptedSynchronizer, model: torch.nn.Module, path: Path) -> Learner:
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    inner = OptimizerState(model, optimizer)
    return make_learner(
        service,
        model,
        snapshots=SnapshotDirectory(path),
        training_state=lambda saved: TrainingState.capture(model, inner, saved, {"lines": 7}),
    )


def part(path: Path, global_step: int, term: int = 1) -> Path:
    return path / f"{term}.{global_step}" / part_name(NAME)


def parts_in(path: Path) -> list[Path]:
    return list(path.rglob("*.safetensors"))


def saved_at(path: Path, global_step: int) -> ResumePoint:
    return saved_state_from(load_training_state(part(path, global_step)).learner)


async def reported_snapshot(service: ScriptedSynchronizer, model, learner: Learner) -> int:
    """The cut that the clock of the learner's next report carries."""
    before = len(service.steps)
    train(model)
    learner.step(num_tokens=5)
    await until(lambda: len(service.steps) > before)
    return service.steps[-1].clock.snapshot


async def notice(service: ScriptedSynchronizer, learner: Learner, cut: int, over: bool = False):
    service.send_to(NAME, snapshot=pb.SnapshotNotice(global_step=cut, over=over))
    # A schedule sent later on the same stream shows that the notice was read.
    service.send_to(NAME, schedule=pb.Schedule(global_step=cut, due_fragments=[3]))
    await until(lambda: learner._session.exchange.core.due.now() == (3,))


async def test_a_checkpoint_is_captured_between_updates_before_and_after_the_cut(
    tmp_path: Path,
) -> None:
    service, model = ScriptedSynchronizer(make_settings(recipe="classic")), make_model()
    async with with_snapshots(service, model, tmp_path) as learner:
        train(model)
        learner.step(num_tokens=5)
        sizes = {p: vector.numel() for p, (_, vector) in service.published.items()}
        below = service.publish(1, 9, torch.ones(sizes[1]))
        service.snapshot = 10
        at = service.publish(2, 10, torch.ones(sizes[2]))
        above = service.publish(3, 11, torch.ones(sizes[3]))
        await until(lambda: learner.status.num_updates == 4 + 3)
        train(model)
        expected = local_vector(learner, 3).clone()
        learner.step(num_tokens=6)
        assert torch.equal(local_vector(learner, 3), above), "training goes on with it at once"
        await until(lambda: part(tmp_path, 10).exists())
        state = load_training_state(part(tmp_path, 10))
        saved = saved_state_from(state.learner)
        assert saved.cut is not None
        assert (saved.cut.name, saved.cut.num_tokens) == (SnapshotName(1, 10), 6)
        assert [v.global_step for v in saved.versions.values()] == [0, 9, 10, 0]
        assert torch.equal(saved.copies[1], below)
        assert torch.equal(saved.copies[2], at)
        assert saved.local_step == 2
        assert state.data == {"lines": 7}
        twin = make_model(3)
        twin.load_state_dict(state.model)
        other = ScriptedSynchronizer(make_settings(recipe="classic"))
        async with make_learner(other, twin) as reader:
            assert torch.equal(local_vector(reader, 3), expected)
        assert await reported_snapshot(service, model, learner) == 10, "the return marker"


async def test_a_notice_starts_a_capture_and_the_marker_returns_after_the_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    service, model = ScriptedSynchronizer(make_settings()), make_model()
    async with with_snapshots(service, model, tmp_path) as learner:
        await notice(service, learner, 4)
        monkeypatch.setattr(learner._session._worker, "on_checkpoint_captured", lambda: None)
        assert await reported_snapshot(service, model, learner) == 0
        assert await reported_snapshot(service, model, learner) == 0, "captured is not written"
        monkeypatch.undo()
        learner._session._worker.on_checkpoint_captured()  # type: ignore[union-attr]
        await until(lambda: part(tmp_path, 4).exists())
        await until(lambda: learner._session.states.snapshots.recorded == 4)
        assert await reported_snapshot(service, model, learner) == 4
        assert saved_at(tmp_path, 4).local_step == 1, "of the boundary after the report"


@pytest.mark.parametrize("is_discarded", [False, True])
async def test_a_capture_waits_until_a_new_leader_has_confirmed_or_replaced_each_fragment(
    tmp_path: Path, is_discarded: bool
) -> None:
    service, model = ScriptedSynchronizer(make_settings()), make_model()
    async with with_snapshots(service, model, tmp_path) as learner:
        exchange = learner._session.exchange
        seed = service.published[1]
        service.publish(1, 1, torch.ones_like(seed[1]))
        await until(lambda: learner.status.num_updates == 4 + 1)
        await reported_snapshot(service, model, learner)
        if is_discarded:
            service.published[1] = seed
        service.hold_watches_until = asyncio.Event()
        service.restart()
        await until(lambda: sum(x.startswith("report") for x in service.wires) == 2)
        await notice(service, learner, 4)
        await reported_snapshot(service, model, learner)
        service.hold_watches_until.set()
        await until(lambda: exchange.is_caught_up)
        await reported_snapshot(service, model, learner)
        await until(lambda: learner._session.states.snapshots.recorded == 4)
    saved = saved_state_from(load_training_state(part(tmp_path, 4, term=2)).learner)
    assert saved.versions == {p: version for p, (version, _) in service.published.items()}


@pytest.mark.parametrize(("restored", "is_kept"), [("", True), ("1.1", True), ("1.0", False)])
async def test_a_step_that_outlasts_a_failover_and_the_cut_ends_in_a_checkpoint(
    tmp_path: Path, restored: str, is_kept: bool
) -> None:
    """The new leader never confirms the model's round 1, which only a restore to 1.0 discards."""
    service, model = ScriptedSynchronizer(make_settings()), make_model()
    async with with_snapshots(service, model, tmp_path) as learner:
        exchange = learner._session.exchange
        change = torch.ones_like(service.published[1][1])
        service.publish(1, 1, change)
        await until(lambda: learner.status.num_updates == 4 + 1)
        await reported_snapshot(service, model, learner)
        held = exchange.core.versions
        service.publish(1, 5, change)
        await until(lambda: learner.status.num_updates == 4 + 2)

        service.origin = types_pb2.RunOrigin(restored_snapshot=restored, restored_term=2)
        service.restart()
        await until(lambda: len(service.watches) == 2 and exchange.is_caught_up)
        service.snapshot = 8
        service.publish(1, 9, change)
        await until(lambda: learner.status.num_updates == 4 + 3)
        train(model)
        learner.step(num_tokens=5)
        await until(lambda: learner._session.states.snapshots.recorded or service.parts_missing)
    assert bool(service.parts_missing) != is_kept
    if is_kept:
        saved = saved_state_from(load_training_state(part(tmp_path, 8, term=2)).learner)
        assert saved.versions == held
    else:
        assert parts_in(tmp_path) == []


async def test_a_snapshot_that_ends_before_the_boundary_is_not_captured(tmp_path: Path) -> None:
    service, model = ScriptedSynchronizer(make_settings()), make_model()
    async with with_snapshots(service, model, tmp_path) as learner:
        await notice(service, learner, 4)
        service.send_to(NAME, snapshot=pb.SnapshotNotice(global_step=4, over=True))
        await until(lambda: learner._session.states.snapshots.due is None)
        assert await reported_snapshot(service, model, learner) == 0
    assert parts_in(tmp_path) == []


async def test_a_join_reports_whether_the_learner_writes_checkpoints(tmp_path: Path) -> None:
    service = ScriptedSynchronizer(make_settings())
    async with with_snapshots(service, make_model(), tmp_path):
        pass
    async with make_learner(service, make_model()):
        pass
    assert [request.records_parts for request in service.joins] == [True, False]


async def test_a_late_joiner_skips_the_running_snapshot(tmp_path: Path) -> None:
    service, model = ScriptedSynchronizer(make_settings(), snapshot=6), make_model()
    async with with_snapshots(service, model, tmp_path) as learner:
        service.publish(2, 10, torch.ones(service.published[2][1].numel()))
        await until(lambda: learner.status.num_updates == 4 + 1)
        assert await reported_snapshot(service, model, learner) == 0
    assert parts_in(tmp_path) == []


async def test_a_failed_capture_skips_the_snapshot_and_training_continues(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    service, model = ScriptedSynchronizer(make_settings()), make_model()

    def broken(_: object) -> TrainingState:
        raise RuntimeError("no such state")

    learner = make_learner(
        service, model, snapshots=SnapshotDirectory(tmp_path), training_state=broken
    )
    with caplog.at_level(logging.ERROR, logger="learner_client"):
        async with learner:
            await notice(service, learner, 4)
            assert await reported_snapshot(service, model, learner) == 0
            assert await reported_snapshot(service, model, learner) == 0
            await until(lambda: service.parts_missing)
    assert [record.message for record in caplog.records] == [
        f"{NAME}: could not capture snapshot 1.4"
    ]
    [report] = service.parts_missing
    assert (report.global_step, "could not be copied" in report.reason) == (4, True)
    assert parts_in(tmp_path) == []


async def test_a_disk_that_fails_keeps_the_learner_out_and_its_training_going(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    blocked = tmp_path / "file"
    blocked.touch()
    service, model = ScriptedSynchronizer(make_settings()), make_model()
    with caplog.at_level(logging.ERROR, logger="learner_client"):
        async with with_snapshots(service, model, blocked) as learner:
            await notice(service, learner, 4)
            assert await reported_snapshot(service, model, learner) == 0
            await until(lambda: caplog.records)
            assert await reported_snapshot(service, model, learner) == 0
            await until(lambda: service.parts_missing)
    assert "STORAGE_FAILED" in caplog.records[0].message
    [report] = service.parts_missing
    assert (report.global_step, "STORAGE_FAILED" in report.reason) == (4, True)


async def test_a_resumed_learner_finishes_the_boundary_in_which_it_was_recorded(
    tmp_path: Path,
) -> None:
    service, model = ScriptedSynchronizer(make_settings(codec_up="fp32")), make_model()
    async with with_snapshots(service, model, tmp_path) as learner:
        for _ in range(3):
            train(model)
            learner.step(num_tokens=5)
        await notice(service, learner, 1)
        train(model)
        learner.step(num_tokens=6)
        await until(lambda: part(tmp_path, 1).exists())
    published = dict(service.published)

    again = ScriptedSynchronizer(make_settings(codec_up="fp32"), published=published)
    model = make_model(8)
    learner = with_snapshots(again, model, tmp_path)
    state = load_training_state(part(tmp_path, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    state.restore(model, OptimizerState(model, optimizer), learner)
    async with learner:
        await until(lambda: again.steps)
        report = again.steps[0]
        assert (report.clock.own_step, report.num_steps, report.num_tokens) == (4, 1, 6)
        due = learner._session.exchange.core.due.now()[0]
        again.pull(NAME, due, due)
        await until(lambda: again.pushes or again.declined)
        pushed = again.pushes[0]
        assert (pushed.header.num_steps, pushed.header.num_tokens) == (4, 21)
        assert torch.equal(pushed.vector, published[due][1] - local_vector(learner, due))


@pytest.mark.parametrize("scheme", ["", "file://"])
async def test_a_private_snapshot_directory_prunes_old_checkpoints(tmp_path, scheme) -> None:
    service, model = ScriptedSynchronizer(make_settings()), make_model()
    async with with_snapshots(service, model, tmp_path) as learner:
        await notice(service, learner, 1)
        train(model)
        learner.step(num_tokens=5)
        await until(lambda: part(tmp_path, 1).exists())
    state = load_training_state(part(tmp_path, 1))
    own = SnapshotDirectory(f"{scheme}{tmp_path}/own", keep=2)
    for global_step in (5, 900, 1000):
        own.write(SnapshotName(1, global_step), "a/b", state)
    own.write(SnapshotName(1, 900), "c", state)
    own.write(SnapshotName(2, 7), "a/b", state)
    left = sorted(str(p.relative_to(tmp_path / "own")) for p in (tmp_path / "own").rglob("*.s*"))
    assert left == ["1.1000/a%2Fb.safetensors", "1.900/c.safetensors", "2.7/a%2Fb.safetensors"]
    state.learner["origin"] = json_tensor(
        {"run_uid": "", "restored_snapshot": "1.1000", "restored_term": 3}
    )
    own.write(SnapshotName(3, 1001), "a/b", state)
    assert {part.parent.name for part in (tmp_path / "own").glob("*/a*")} == {"1.1000", "3.1001"}


async def test_directory_and_state_go_together() -> None:
    service = ScriptedSynchronizer(make_settings())
    with pytest.raises(UsageError, match="together"):
        make_learner(service, make_model(), snapshots=SnapshotDirectory(Path()))


async def test_clocks_report_progress_until_the_checkpoint_is_written(tmp_path, monkeypatch):
    service, model = ScriptedSynchronizer(make_settings()), make_model()
    async with with_snapshots(service, model, tmp_path) as learner:
        snapshots, counts = learner._session.states.snapshots, []

        def write_watched(path, slices):
            write_slices(path, (counts.append(snapshots.progress) or x for x in slices))

        monkeypatch.setattr("learner_client.checkpoint.training_state.write_slices", write_watched)
        await notice(service, learner, 1)
        with monkeypatch.context() as patch:
            patch.setattr(snapshots, "write", lambda: None)
            assert await reported_snapshot(service, model, learner) == 0
        assert service.steps[-1].clock.checkpoint_progress > len(model.state_dict())
        snapshots.write()
        assert len(counts) > len(model.state_dict())
        assert counts == sorted(set(counts))
        assert await reported_snapshot(service, model, learner) == 1
        assert service.steps[-1].clock.checkpoint_progress == 0
