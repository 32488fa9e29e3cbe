"""Trainers count what they train, come back in phase with the fleet, and always say goodbye."""

from __future__ import annotations

import lightning.pytorch as pl
import pytest
import torch
import transformers
from torch.utils.data import DataLoader

from examples.common import SAMPLES, ByteModel
from learner_client import Learner, UsageError
from learner_client.integrations import huggingface, lightning
from learner_client.integrations.loading import FleetBatchSampler
from tests.extras.running import assert_same, until

pytestmark = pytest.mark.filterwarnings(
    "ignore::lightning.fabric.utilities.warnings.PossibleUserWarning",  # more workers, an idle GPU
    "ignore:.*LeafSpec.* is deprecated",  # Lightning's own use of torch
)


class Padded(ByteModel):
    def forward(self, input_ids, attention_mask):
        return {"loss": super().forward(input_ids)}


def hf_trainer(folder, diloco, after_step=lambda state: None, **arguments):
    class After(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            after_step(state)

    rows = [{"input_ids": x[:8], "attention_mask": [1] * 5 + [0] * 3} for x in SAMPLES[:48]]
    args = transformers.TrainingArguments(
        folder,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=3,
        use_cpu=True,
        disable_tqdm=True,
        **{"max_steps": 10**6, "logging_steps": 1} | arguments,
    )
    return transformers.Trainer(Padded(), args, train_dataset=rows, callbacks=[diloco, After()])


class Module(pl.LightningModule):
    def __init__(self, diloco):
        super().__init__()
        self.model, self.diloco, self.losses = ByteModel(), diloco, []

    def training_step(self, batch):
        loss = self.model(batch)
        self.losses.append(loss.item())
        return loss

    def train_dataloader(self):
        sampler = FleetBatchSampler(self.diloco.learner, len(SAMPLES), 2, batches_per_step=3)
        return DataLoader(SAMPLES, batch_sampler=sampler)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters())
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.999)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


def pl_trainer(diloco, after_batch=lambda trainer: None, **arguments):
    after = pl.callbacks.LambdaCallback(on_train_batch_end=lambda trainer, *_: after_batch(trainer))
    return pl.Trainer(
        callbacks=[diloco, after],
        accumulate_grad_batches=3,
        accelerator="cpu",
        barebones=True,
        max_epochs=-1,
        **arguments,
    )


def fail(_):
    raise ZeroDivisionError


def first_step_count(optimizer) -> int:
    return int(next(iter(optimizer.state.values()))["step"])


def test_hugging_face_counts_steps_without_padding_and_resumes(serve, tmp_path, caplog):
    run = serve(num_learners=2, quorum=2)  # nothing is merged: the published copy stays the seed
    diloco = huggingface.DilocoCallback(address=run.address, learner_id="a")
    with pytest.raises(UsageError, match="joins when training begins"):
        _ = diloco.learner

    def heard(state):
        until(lambda: run.row().local_step == state.global_step)

    trainer = hf_trainer(tmp_path, diloco, heard, max_steps=4)
    seed = {name: x.clone() for name, x in trainer.model.state_dict().items()}
    trainer.train()
    assert run.left().tokens_processed == 4 * 3 * 2 * 5
    assert_same(trainer.model.state_dict(), seed)
    assert trainer.state.log_history[0]["diloco/online"] == 1
    assert "train on the same batches" in caplog.text

    trainer = hf_trainer(tmp_path, diloco, heard, max_steps=6)
    trainer.train(resume_from_checkpoint=True)
    assert run.left().tokens_processed == 6 * 3 * 2 * 5
    assert first_step_count(trainer.optimizer) == 6

    trainer = hf_trainer(tmp_path, diloco)
    trainer.model.main_input_name = "pixel_values"
    with pytest.raises(UsageError, match="counts no tokens"), diloco:
        trainer.train()
    run.left()


def test_hugging_face_saves_when_drained_and_a_latecomer_is_in_phase(serve, tmp_path):
    run = serve(num_learners=2, startup_wait_s=0.1)
    first = huggingface.DilocoCallback(address=run.address, learner_id="a")

    def drain(_):
        if first.learner.global_step >= 5:
            run.operator.drain("a", "test")

    trainer = hf_trainer(tmp_path / "a", first, drain)
    trainer.train()
    assert (tmp_path / "a" / f"checkpoint-{trainer.state.global_step}").is_dir()
    late = huggingface.DilocoCallback(address=run.address, learner_id="b")
    trainer = hf_trainer(tmp_path / "b", late, max_steps=1)
    trainer.train()
    assert 2 * 5 <= trainer.lr_scheduler.last_epoch - 1 <= 2 * late.learner.global_step  # H / P


def test_lightning_counts_accumulated_batches_of_leases_and_resumes(serve, tmp_path):
    run = serve(data_mode="leases", data_length=len(SAMPLES))
    diloco = lightning.DilocoCallback(address=run.address, learner_id="a", count_tokens=torch.numel)

    def heard(trainer):
        until(lambda: run.row().local_step == trainer.global_step)

    module, trainer = Module(diloco), pl_trainer(diloco, heard, max_steps=4)
    trainer.fit(module)
    row = run.left()
    assert row.tokens_processed == 4 * 3 * SAMPLES[:2].numel()
    assert row.loss == pytest.approx(sum(module.losses[-3:]) / 3, rel=1e-5)
    assert diloco.learner.data.progress.position == 4 * 3 * 2, "not what was fetched ahead"

    trainer.save_checkpoint(tmp_path / "last.ckpt")
    trainer = pl_trainer(diloco, heard, max_steps=6)
    trainer.fit(Module(diloco), ckpt_path=tmp_path / "last.ckpt")
    assert run.left().local_step == first_step_count(trainer.optimizers[0]) == 6

    with pytest.raises(ZeroDivisionError):
        pl_trainer(diloco, fail).fit(Module(diloco))
    run.left()


def test_lightning_ends_with_the_published_copy_and_a_latecomer_is_in_phase(serve):
    run = serve(total_global_steps=8)
    diloco = lightning.DilocoCallback(address=run.address, learner_id="a")
    module, published = Module(diloco), Module(None)
    pl_trainer(diloco).fit(module)
    with Learner(published, address=run.address, learner_id="a"):
        assert_same(module.state_dict(), published.state_dict())
    trainer = pl_trainer(diloco)
    trainer.fit(Module(diloco))
    assert trainer.optimizers[0].param_groups[0]["lr"] == pytest.approx(1e-3 * 0.999 ** (2 * 8 + 1))


def test_what_would_be_merged_wrongly_is_refused(serve, tmp_path):
    run = serve(data_mode="leases", data_length=48)
    diloco = huggingface.DilocoCallback(address=run.address, learner_id="a")
    trainer = hf_trainer(tmp_path, diloco)
    with pytest.raises(UsageError, match="data_mode = shards"):
        trainer.train()
    run.left()
    trainer.args.deepspeed = "zero3.json"
    with pytest.raises(UsageError, match="DeepSpeed"):
        diloco.on_train_begin(trainer.args, trainer.state, trainer.control)
    diloco = lightning.DilocoCallback(address=run.address, learner_id="a")
    trainer = pl_trainer(diloco, strategy=pl.strategies.ModelParallelStrategy())
    with pytest.raises(UsageError, match="ModelParallelStrategy"):
        diloco.setup(trainer, Module(diloco), "fit")
