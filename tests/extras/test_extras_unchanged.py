"""The launcher's option makes an unchanged script a learner, or with FSDP2 an island."""

import json
import shlex
import sys
from pathlib import Path

import pytest
import transformers

from learner_client import Reason, UsageError
from learner_client.integrations import attaching
from learner_client.integrations.unchanged import own_folder
from learner_client.services.saved_model import MARK_FILE
from tests.extras.running import pythons
from tests.extras.trainers import hf_trainer

SCRIPT = str(Path(__file__).with_name("unchanged_script.py"))
SHARDS = {"data_mode": "shards"}
TORCHRUN = ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]


def test_a_trainer_gets_the_callback_only_while_it_trains_one_model(serve, tmp_path, monkeypatch):
    run = serve(num_learners=2, quorum=2, data_mode="shards")
    monkeypatch.setenv("DILOCO_ADDRESS", run.address)
    monkeypatch.setenv("DILOCO_LEARNER_ID", "a")
    monkeypatch.setattr(attaching, "_trained_model", [])
    monkeypatch.setattr(transformers, "Trainer", type("Trainer", (transformers.Trainer,), {}))
    attaching.attach_hugging_face(transformers)
    first, second = (
        hf_trainer(tmp_path, transformers.TrainerCallback(), max_steps=-1, num_train_epochs=1)
        for _ in range(2)
    )
    callbacks = list(first.callback_handler.callbacks)
    first.train()
    assert run.left().local_step == 48 // 2 // (2 * 3), "an epoch is one of two shares"
    assert first.callback_handler.callbacks == callbacks
    assert len(first.get_train_dataloader().dataset) == 48
    first.save_model(tmp_path / "final")
    assert (tmp_path / "final/model.safetensors").exists()
    assert (tmp_path / "final" / MARK_FILE).exists(), "the other learner has yet to train"
    first.__class__ = type("SavesItself", (type(first),), {"_save": lambda *_: None})
    first.save_model(tmp_path / "own")
    assert (tmp_path / "own" / MARK_FILE).exists()
    with pytest.raises(UsageError) as caught:
        second.train()
    assert caught.value.reason is Reason.CONFIG_CONFLICT


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("output", "{0}/run/outputs/output/a"),
        ("{0}", "{0}/run/outputs/a"),
        ("run/mine", "run/mine/a"),
        ("{0}/run/outputs/output/a", "{0}/run/outputs/output/a"),
        ("/elsewhere", "/elsewhere/a"),
        ("s3://bucket/run", "s3://bucket/run/a"),
    ],
)
def test_folders_leave_a_read_only_working_directory(given, expected, tmp_path, monkeypatch):
    (run_dir := tmp_path / "run").mkdir()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DILOCO_RUN_DIR", str(run_dir))
    monkeypatch.setenv("DILOCO_LEARNER_ID", "a")
    monkeypatch.setattr("os.access", lambda path, _: path == run_dir)  # Modes do not bind root.
    assert own_folder(given.format(tmp_path)) == expected.format(tmp_path)


@pytest.mark.release
@pytest.mark.parametrize(
    ("integration", "libraries", "data"),
    [
        ("huggingface", ("transformers", "transformers"), {}),
        ("huggingface", ("transformers", "transformers"), SHARDS),
        ("lightning", ("pytorch_lightning", "lightning.pytorch"), {}),
    ],
)
def test_a_process_and_an_island_split_the_data_and_end_with_one_model(
    integration, libraries, data, *, serve, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    alone, sharded = libraries
    run = serve(num_learners=2, quorum=2, total_global_steps=6, **data)

    def learner(name: str, *words: str) -> list[str]:
        flags = [f"--address={run.address}", f"--learner-id={name}", f"--integration={integration}"]
        command = shlex.join([sys.executable, *words])
        return ["-m", "learner_client.cli", "train", *flags, "--pace=0.02", f"--command={command}"]

    pythons(learner("a", SCRIPT, alone), learner("b", *TORCHRUN, SCRIPT, sharded, "fsdp"))
    a, b, b_other = (json.loads(Path(f"{x}.json").read_text()) for x in ("a.0", "b.0", "b.1"))
    assert a["weights"] == b["weights"] == b_other["weights"]
    assert a["second"] == b["second"] == "CONFIG_CONFLICT"
    for name, seen, num_ranks in (("a", a["seen"], 1), ("b", b["seen"] + b_other["seen"], 2)):
        row = run.row(name)
        assert {x % 2 for x in seen} == ({row.shard} if data else {0, 1})
        assert row.tokens_processed == row.local_step * num_ranks * 2 * 4, "two rows of 4 ids"
    for folder in ("output", "logs") if integration == "lightning" else ("output",):
        assert {x.name for x in Path(folder).iterdir()} == {"a", "b"}
