"""Scripts that start again, or anew, in a run that has ended."""

import pytest
import torch

from decoupled_diloco.errors import DilocoError, Reason
from learner_client import Learner
from learner_client.launcher.attempt import Attempt
from tests.support.learner.learner_kit import descend, make_model
from tests.support.learner.published_kit import synchronizer


def train(fleet, *, epochs=1, after_loop=lambda: None, **options):
    """Runs a script, and returns the number of its steps."""
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    options |= {"address": fleet.address, "learner_id": "a", "tokens_per_step": 1}
    with Learner(model, optimizer, **options) as learner:
        first = learner.local_step
        for _ in range(epochs):
            for _ in learner.batches(list(range(8))):
                descend(model, optimizer)
        after_loop()
        return learner.local_step - first


def fail():
    raise OSError("Read-only file system")


def test_the_launcher_sees_that_a_script_has_ended_with_the_run(tmp_path):
    attempt = Attempt(None, journal := tmp_path / "a.jsonl")
    with synchronizer(num_learners=1, epochs=1) as fleet:
        assert train(fleet, journal=journal) == 8
    assert attempt.progress().is_over


def test_a_failure_after_the_loop_is_final_once_a_restart_has_found_no_work(tmp_path):
    with synchronizer(num_learners=1, epochs=1) as fleet:
        for is_over in (False, True):  # The first failure might lie between two epochs.
            attempt = Attempt(None, journal := tmp_path / "a.jsonl")
            with pytest.raises(OSError, match="Read-only"):
                train(fleet, after_loop=fail, journal=journal)
            assert attempt.progress().is_over is is_over


@pytest.mark.parametrize("length", [{"epochs": 1}, {"total_global_steps": 4}])
def test_a_changed_script_does_not_deliver_the_old_model(length, monkeypatch):
    with synchronizer(num_learners=1, **length) as fleet:
        monkeypatch.setattr("sys.argv", ["train.py", "--rate=1"])
        assert train(fleet) > 0
        monkeypatch.setattr("sys.argv", ["train.py", "--rate=2"])
        for _ in range(2):  # Its first attempt does not make it the run's script.
            with pytest.raises(DilocoError, match="another script") as caught:
                train(fleet)
            assert (caught.value.reason, caught.value.is_permanent) == (Reason.RUN_MISMATCH, True)
        monkeypatch.setattr("sys.argv", ["train.py", "--rate=1"])
        assert train(fleet) == 0


def test_a_changed_script_may_train_on_and_then_belongs_to_the_run(monkeypatch):
    with synchronizer(num_learners=1, epochs=1) as fleet:
        assert train(fleet) == 8
        monkeypatch.setattr("sys.argv", ["train.py", "--epochs=2"])
        assert [train(fleet, epochs=2) for _ in range(2)] == [8, 0]


def test_another_script_may_look_at_a_run_that_goes_on(monkeypatch):
    with synchronizer(num_learners=1, total_global_steps=0) as fleet:
        model = make_model()
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        options = {"address": fleet.address, "learner_id": "a", "tokens_per_step": 1}
        with Learner(model, optimizer, **options) as learner:
            while learner.global_step < 2:
                descend(model, optimizer)
        monkeypatch.setattr("sys.argv", ["look.py"])
        with Learner(model, optimizer, **options) as learner:
            assert learner.global_step >= 2
