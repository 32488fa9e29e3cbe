"""The callbacks report each step's loss and tokens, and mark the folders of an unfinished model."""

import itertools
import json
import os
from pathlib import Path

import lightning.pytorch as pl
import pytest
import torch

from learner_client import UsageError
from learner_client.integrations import huggingface, lightning
from tests.extras.running import pythons
from tests.extras.trainers import QUIET, Module, hf_trainer
from tests.support.fleet.view import read_lines
from tests.support.run_settings import paper_settings

pytestmark = QUIET


class Recording(huggingface.DilocoCallback):
    """Keeps what it reports to a local run with a token budget."""

    def __init__(self, declared: str = "", **options):
        run = paper_settings(num_learners=1, num_fragments=4, sync_interval=4, total_tokens=10**6)
        environ = {"DILOCO_TOKENS_PER_SAMPLE": declared}
        super().__init__(learner_id="a", mode="local", settings=run, _environ=environ, **options)
        self.tokens = []
        self.losses = []

    def end_step(self, num_tokens, loss, **options):
        self.tokens.append(int(num_tokens))
        self.losses.append(loss.item())  # A float would have waited for the device.
        return super().end_step(num_tokens, loss, **options)


def test_each_step_reports_the_loss_that_the_trainer_would_log(tmp_path):
    def train(logging_steps: int) -> tuple[list, list]:
        torch.manual_seed(0)
        with Recording() as diloco:
            trainer = hf_trainer(tmp_path, diloco, max_steps=4, logging_steps=logging_steps)
            trainer.train_dataset = trainer.train_dataset[:10]  # Every second step is shorter.
            trainer.train()
        assert vars(trainer).keys().isdisjoint({"training_step", "get_batch_samples"})
        return diloco.losses, [x["loss"] for x in trainer.state.log_history if "loss" in x]

    _, logged = train(1)
    assert len(set(logged)) == 4
    assert train(500) == (pytest.approx(logged), [])


@pytest.mark.parametrize(
    ("main_input", "options", "sample_tokens"),
    [
        ("other", {}, 5),
        ("other", {"declared": "7"}, 7),
        ("other", {"declared": "input_ids"}, 8),
        ("other", {"declared": "input_ids, attention_mask"}, 16),
        ("input_ids", {}, 5),
        ("input_ids", {"declared": "7"}, 5),
        ("input_ids", {"count_tokens": lambda batch: 3 * len(batch["input_ids"])}, 3),
    ],
)
def test_tokens_are_counted_by_the_main_input_a_declaration_or_the_ids(
    main_input, options, sample_tokens, tmp_path
):
    with Recording(**options) as diloco:
        trainer = hf_trainer(tmp_path, diloco, max_steps=2, save_strategy="no")
        trainer.train_dataset = trainer.train_dataset[:9]
        trainer.model.main_input_name = main_input
        trainer.train()
    assert diloco.tokens == [6 * sample_tokens, 3 * sample_tokens]


@pytest.mark.parametrize("declared", ["0", "input_ids,ids"])
def test_a_wrong_declaration_is_answered_with_the_keys_of_the_batch(declared, tmp_path):
    trainer = hf_trainer(tmp_path, diloco := Recording(declared))
    trainer.model.main_input_name = "other"
    with pytest.raises(UsageError, match="among input_ids, attention_mask"), diloco:
        trainer.train()


UNEVEN_RANKS = """
import sys, torch, transformers
from learner_client.integrations.huggingface import DilocoCallback

sizes = {"hidden_size": 16, "intermediate_size": 32, "num_attention_heads": 2}
config = transformers.LlamaConfig(vocab_size=32, num_hidden_layers=1, **sizes)
rows = [{"input_ids": torch.arange(n), "labels": torch.arange(n)} for n in range(2, 32, 4)]
args = transformers.TrainingArguments(
    "out", max_steps=4, logging_steps=1, per_device_train_batch_size=1, use_cpu=True
)
with DilocoCallback(address=sys.argv[1], learner_id="a", journal="a.jsonl") as diloco:
    model = transformers.LlamaForCausalLM(config)
    transformers.Trainer(model, args, train_dataset=rows, callbacks=[diloco]).train()
torch.distributed.destroy_process_group()
"""


@pytest.mark.release
def test_an_island_with_uneven_batches_reports_the_logged_loss(serve, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(UNEVEN_RANKS)
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    pythons([*torchrun, "train.py", serve().address])
    log = json.loads(Path("out/checkpoint-4/trainer_state.json").read_text())["log_history"]
    reported = [x["loss"] for x in read_lines(Path("a.jsonl")) if x["kind"] == "step"]
    assert reported == pytest.approx([x["loss"] for x in log], rel=1e-5)


def test_lightning_marks_its_folders_but_never_with_the_newest_file(serve, tmp_path, monkeypatch):
    run = serve(num_learners=2, quorum=2)
    monkeypatch.setenv("DILOCO_LEARNER_ID", "a")
    cases = [
        ("out", [], {"out/NOT_FINAL.txt"}),
        (
            "out",
            ["out/all"],
            {"out/NOT_FINAL.txt", "out/NOT_FINAL.all.txt", "out/all/NOT_FINAL.txt"},
        ),
        (
            "out",
            ["out", "out/best"],
            {"NOT_FINAL.out.txt", "out/NOT_FINAL.txt", "out/best/NOT_FINAL.txt"},
        ),
        (None, [], set()),
        ("a", [], set()),  # The launcher's default is not created for a mark alone.
    ]
    for stage, (root, folders, marks) in enumerate(cases):
        (tmp_path / str(stage)).mkdir()
        monkeypatch.chdir(tmp_path / str(stage))
        diloco = lightning.DilocoCallback(address=run.address, stage=stage)
        savers = [
            pl.callbacks.ModelCheckpoint(x, every_n_train_steps=n) for n, x in enumerate(folders, 1)
        ]
        pl.Trainer(
            callbacks=[diloco, *savers],
            default_root_dir=root,
            max_steps=2,
            accelerator="cpu",
            logger=False,
            enable_checkpointing=bool(savers),
            enable_progress_bar=False,
        ).fit(Module(diloco))
        run.left()
        assert set(map(str, Path().rglob("NOT_FINAL*"))) == marks
        for folder, age in itertools.product(folders, (os.path.getmtime, os.path.getctime)):
            assert max(Path(folder).iterdir(), key=age).name != "NOT_FINAL.txt"
