"""A learner says whether it ends with the run's model, and ``diloco run`` has the last word."""

import os
import time
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch

from benchmarks.harness.polling import wait_for
from diloco_fleet.admin.operator_client import OperatorClient
from diloco_fleet.local.final_model import name_final_model
from diloco_fleet.run_files import RunFiles
from learner_client import Learner
from learner_client.integrations.callback import LearnerCallback
from learner_client.services.saved_model import (
    MARK_FILE,
    RECORD_SUFFIX,
    Finality,
    MarkPlace,
    SavedModel,
)
from tests.support.learner.published_kit import bits, exported, synchronizer, tied_model

ENDLESS = {"total_global_steps": 0, "quorum": 1, "sync_interval": 3}


def nudge(model) -> None:
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.add_(0.01)


def train(address: str, name: str, folder, until: int):
    """A trainer that ends at the first step after a global step."""
    model = tied_model()
    with LearnerCallback(address=address, learner_id=name, journal=folder / f"{name}.jsonl") as own:
        own.join(model, recover="params")

        def step() -> bool:
            is_last = own.learner.global_step >= until
            nudge(model)
            own.end_step(8, is_last=is_last)
            return is_last

        wait_for(step)
    (folder / name).mkdir(exist_ok=True)
    own.saved_to(folder / name)
    return model


def test_only_the_last_trainer_ends_with_the_final_model(tmp_path, capsys):
    with synchronizer(**ENDLESS) as fleet:
        train(fleet.address, "a", tmp_path, until=2)
        assert "the run may go on without it" in capsys.readouterr().err
        (tmp_path / "b").mkdir()
        (tmp_path / "b" / MARK_FILE).write_text("of an earlier process")
        last = train(fleet.address, "b", tmp_path, until=6)
        assert "which is the run's final model" in capsys.readouterr().err
        assert exported(fleet.address, tmp_path / "export") == bits(last.state_dict())
    assert [(tmp_path / name / MARK_FILE).exists() for name in "ab"] == [True, False]
    assert SavedModel.read(tmp_path / f"b{RECORD_SUFFIX}").folders.keys() == {str(tmp_path / "b")}


def test_a_stopped_learner_may_return_and_a_step_after_adopting_is_not_the_runs(capsys):
    with synchronizer(**ENDLESS) as fleet:
        with Learner(tied_model(), address=fleet.address, learner_id="a") as stopped:
            stopped.close("SIGTERM")
        with Learner(tied_model(), address=fleet.address, learner_id="b") as learner:
            learner.adopt_published()
        assert "the run may go on without it" in capsys.readouterr().err
        with Learner(tied_model(), address=fleet.address, learner_id="a") as learner:
            learner.adopt_published()
            learner.step(num_tokens=8)
        assert "a has ended with weights of its own" in capsys.readouterr().err


def test_the_time_left_follows_the_trainers_limit():
    model, limit = tied_model(), 10**6
    with (
        synchronizer(**ENDLESS) as fleet,
        OperatorClient(fleet.address) as operator,
        LearnerCallback(address=fleet.address, learner_id="a") as diloco,
    ):
        diloco.join(model, recover="params")
        diloco.limit_run(limit)
        began = time.monotonic()

        def seconds_left() -> float:
            nudge(model)
            diloco.end_step(8)
            return operator.status().seconds_left

        wait_for(seconds_left)
        assert 1e-4 * limit < operator.status().seconds_left < (time.monotonic() - began) * limit


@pytest.fixture
def judge(tmp_path, monkeypatch):
    """Returns the launcher's lines after global step 9, given (finality, step, folders) by id."""
    monkeypatch.chdir(tmp_path)
    files = RunFiles(tmp_path / "run")
    files.metrics.mkdir(parents=True)

    def lines(**learners) -> list[str]:
        for name, (finality, step, folders) in learners.items():
            paths = {str(tmp_path / folder): at for folder, at in folders.items()}
            model = SavedModel(
                learner_id=name, finality=finality, term=1, global_step=step, folders=paths
            )
            model.write(files.metrics / f"{name}{RECORD_SUFFIX}")
            for folder in folders:
                (tmp_path / folder).mkdir(exist_ok=True)
                model.mark(tmp_path / folder)
        return name_final_model(files, SimpleNamespace(term=1, global_step=9))

    return lines


def test_the_launcher_corrects_the_marks(judge, tmp_path):
    assert judge(a=(Finality.OPEN, 9, {"a": 1}), b=(Finality.FINAL, 4, {"b": 2})) == [
        "final model (global step 9): a",
        f"not final: b (global step 4; see its {MARK_FILE})",
    ]
    assert [x.parent.name for x in tmp_path.glob(f"*/{MARK_FILE}")] == ["b"]


def test_a_mark_is_never_the_newest_entry_of_its_folder(judge, tmp_path):
    (checkpoint := tmp_path / "out/checkpoint-5").mkdir(parents=True)
    judge(a=(Finality.BEHIND, 8, {"out": 1}))
    assert os.path.getmtime(tmp_path / "out" / MARK_FILE) < os.path.getmtime(checkpoint)
    assert os.path.getctime(tmp_path / "out" / MARK_FILE) < os.path.getctime(checkpoint)


def test_the_launcher_keeps_both_marks_of_a_folder_until_its_model_is_final(judge, tmp_path):
    judge(a=(Finality.OPEN, 8, {"out": 1}))
    [record] = tmp_path.rglob(f"*{RECORD_SUFFIX}")
    model = SavedModel.read(record).with_folder(tmp_path / "out", MarkPlace.BOTH)
    model.write(record)
    assert judge()[1] == f"not final: out (global step 8; see its {MARK_FILE})"
    assert {x.name for x in tmp_path.rglob("NOT_FINAL*")} == {MARK_FILE, "NOT_FINAL.out.txt"}
    replace(model, global_step=9).write(record)
    judge()
    assert not list(tmp_path.rglob("NOT_FINAL*"))


def test_the_launcher_keeps_a_mark_beside_a_folder_of_checkpoints(judge, tmp_path):
    judge(a=(Finality.OPEN, 8, {"out": 1}))  # As in release 0.6.0, this mark lies inside.
    [record] = tmp_path.rglob(f"*{RECORD_SUFFIX}")
    model = replace(SavedModel.read(record), marked_beside=[str(tmp_path / "out")])
    model.write(record)
    assert judge()[1] == "not final: out (global step 8; see NOT_FINAL.out.txt beside it)"
    assert list(tmp_path.rglob("NOT_FINAL*")) == [tmp_path / "NOT_FINAL.out.txt"]
    replace(model, global_step=9).write(record)
    assert judge() == ["final model (global step 9): out"]
    assert not list(tmp_path.rglob("NOT_FINAL*"))


def test_a_shared_folder_has_the_model_of_its_last_writer(judge, tmp_path):
    lines = judge(a=(Finality.BEHIND, 8, {"out": 2}), b=(Finality.FINAL, 9, {"out": 1}))
    assert "diloco export" in lines[0]
    assert "a has ended" in (tmp_path / "out" / MARK_FILE).read_text()


def test_scripts_are_named_only_if_their_models_differ(judge):
    assert judge(a=(Finality.FINAL, 9, {}), b=(Finality.FINAL, 9, {})) == []
    assert judge(b=(Finality.OPEN, 4, {})) == [
        "final model (global step 9): that of a",
        "not final: that of b (global step 4)",
    ]
