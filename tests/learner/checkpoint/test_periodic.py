"""Periodic checkpoints are written beside the training, and a failure never stops it."""

import logging
import math
import threading

import pytest
import torch

from learner_client import TrainingState, load_training_state
from learner_client.checkpoint.periodic import PeriodicWriter


class Loop:
    """A training loop in virtual time, with a checkpoint every 10 s."""

    def __init__(self, path) -> None:
        self.path, self.now, self.copy_s, self.moment = path, 0.0, 0.0, 1.0
        self.captured, self.warnings = [], []
        self.checkpoints = PeriodicWriter(
            path,
            self.capture,
            every_s=10.0,
            warn=self.warnings.append,
            stop_timeout_s=25.0,
            clock=lambda: self.now,
        )

    def capture(self, *_) -> TrainingState:
        self.captured.append(self.now)
        data, inner = {"time": int(self.now)}, {"moment": torch.tensor(self.moment)}
        self.now += self.copy_s
        return TrainingState(model={}, inner=inner, learner={}, rng={}, data=data)

    def step_at(self, *times, waits=True) -> None:
        for self.now in times:
            self.checkpoints.save_if_due()
            if waits and self.checkpoints._writing:
                self.checkpoints._writing.result()

    def saved_at(self) -> int:
        return load_training_state(self.path).data["time"]


@pytest.fixture
def loop(tmp_path):
    loop = Loop(tmp_path / "checkpoints" / "a.safetensors")
    yield loop
    loop.checkpoints.close()


def test_a_checkpoint_is_written_when_it_is_due_and_not_before(loop):
    loop.step_at(1, 9, 10, 11, 19)
    assert loop.captured == [loop.saved_at()] == [10]


def test_long_copies_take_at_most_two_percent_of_the_time(loop):
    loop.copy_s = 4.0
    loop.step_at(10, 20, 209, 210)
    assert loop.captured == [10, 210]


def test_a_checkpoint_that_outlasts_the_stop_timeout_warns_once(loop):
    loop.copy_s = 24.0
    loop.step_at(10)
    assert not loop.warnings
    loop.copy_s = 30.0
    loop.step_at(2000, 4000)
    [warning] = loop.warnings
    assert "DILOCO_STOP_TIMEOUT_S to 60" in warning
    assert loop.saved_at() == 4000


def test_the_training_thread_never_waits_for_the_disk(loop, monkeypatch):
    go_on = threading.Event()
    target = "learner_client.checkpoint.periodic.save_training_state"
    monkeypatch.setattr(target, lambda *_: go_on.wait(20.0))
    loop.step_at(10, 20, 30, waits=False)
    go_on.set()
    assert loop.captured == [10]


def test_a_disk_failure_is_reported_once_and_training_continues(loop, caplog):
    caplog.set_level(logging.INFO)
    loop.path.parent.write_text("in the way")
    loop.step_at(10, 20, 30)
    [warning] = loop.warnings
    assert "no checkpoint was written: STORAGE_FAILED" in warning
    loop.path.parent.unlink()
    loop.step_at(40)
    assert "checkpoints are written again" in caplog.text
    assert loop.warnings == [warning, ""]
    assert loop.saved_at() == 40


def test_state_that_is_not_finite_does_not_replace_a_checkpoint(loop):
    loop.step_at(10)
    loop.moment = math.nan
    loop.step_at(20)
    assert loop.saved_at() == 10
    assert "NON_FINITE" in loop.warnings[0]


def test_a_learner_removes_its_own_leftovers_and_nobody_else_s(loop):
    ours = {".a.safetensors.77.tmp", "a.safetensors@0f.rank-1", ".a.safetensors@0f.rank-2.7.tmp"}
    theirs = {"aa.safetensors@0f.rank-1", "a.safetensors.safetensors", ".a.b.safetensors.77.tmp"}
    loop.path.parent.mkdir()
    for name in ours | theirs:
        (loop.path.parent / name).touch()
    loop.step_at(10)
    assert {x.name for x in loop.path.parent.iterdir()} == {loop.path.name, *theirs}
