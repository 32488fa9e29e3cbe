"""The Hugging Face Trainer and Lightning on the stand-in device, where they take their GPU paths.

Only the ranks import the libraries, after they have their device.
"""

import pytest
import torch
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.utils.data import DataLoader

from examples.common import SAMPLES, ByteModel
from tests.gpu.trainer_check import assert_weights_are_exported, train_and_extend
from tests.gpu.training import whole

pytestmark = pytest.mark.release


def weights_of(model) -> dict[str, list]:
    return {name: whole(x.cuda()).tolist() for name, x in model.state_dict().items()}


def train_with_hugging_face(options: dict) -> dict:
    import transformers

    from learner_client.integrations.huggingface import DilocoCallback

    arguments = transformers.TrainingArguments(
        "output",
        max_steps=10_000,
        learning_rate=0.01,
        gradient_accumulation_steps=2,
        logging_steps=2,
        disable_tqdm=True,
        **options,
    )
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=128, num_hidden_layers=1, **sizes)
    torch.manual_seed(0)
    model = transformers.LlamaForCausalLM(config)
    rows = [{"input_ids": x[:8], "labels": x[:8]} for x in SAMPLES[:512]]
    with DilocoCallback(split_data=True, check_updates="strict") as diloco:
        trainer = transformers.Trainer(model, arguments, train_dataset=rows, callbacks=[diloco])
        trainer.train()
    assert trainer.accelerator.device.type == "cuda"
    assert trainer.accelerator.is_fsdp2 == ("fsdp" in options)
    losses = [x["loss"] for x in trainer.state.log_history if "loss" in x]
    return {"losses": losses, "weights": weights_of(model)}


@pytest.mark.parametrize(
    ("ranks", "options"),
    [(2, {"fp16": True}), (2, {"bf16": True, "fsdp": True, "fsdp_config": {"version": 2}})],
    ids=["ddp", "fsdp2"],
)
def test_the_hugging_face_trainer_resumes_and_ends_with_the_export(on_standin, ranks, options):
    found = train_and_extend(on_standin, train_with_hugging_face, options, ranks=ranks)
    assert_weights_are_exported(*found)


def train_with_lightning(ranks: int, is_sharded: bool) -> dict:
    import lightning.pytorch as pl

    from learner_client.integrations.lightning import DilocoCallback

    losses = []

    class Module(pl.LightningModule):
        def configure_model(self):
            self.model = ByteModel(16)
            if is_sharded:
                plan = {"hidden": ColwiseParallel(), "head": RowwiseParallel()}
                parallelize_module(self.model, self.device_mesh["tensor_parallel"], plan)
                fully_shard(self.model, mesh=self.device_mesh["data_parallel"])

        def training_step(self, batch):
            assert batch.is_cuda
            loss = self.model(batch)
            losses.append(loss.detach())
            return loss

        def configure_optimizers(self):
            return torch.optim.AdamW(
                self.parameters(), lr=0.03, foreach=False, fused=not is_sharded
            )

    class OrderedDDP(pl.strategies.DDPStrategy):
        """Lightning builds DDP on a new stream without any wait, which is a hazard of its own."""

        def configure_ddp(self):
            torch.cuda.synchronize()
            super().configure_ddp()
            torch.cuda.synchronize()

    torch.manual_seed(0)
    module = Module()
    strategy = pl.strategies.ModelParallelStrategy(1, ranks) if is_sharded else OrderedDDP()
    pl.Trainer(
        accelerator="cuda",
        devices=max(ranks, 1),
        strategy=strategy if ranks else "auto",
        precision="bf16-mixed",
        max_epochs=-1,
        logger=pl.loggers.CSVLogger("logs"),
        log_every_n_steps=4,
        enable_progress_bar=False,
        callbacks=[DilocoCallback(split_data=True, check_updates="strict")],
    ).fit(module, DataLoader(SAMPLES, 8, pin_memory=True))
    return {"losses": [x.item() for x in losses], "weights": weights_of(module)}


@pytest.mark.parametrize(
    ("ranks", "is_sharded"), [(0, False), (2, False), (2, True)], ids=["single", "ddp", "fsdp2+tp"]
)
def test_lightning_resumes_and_ends_with_the_export(on_standin, ranks, is_sharded):
    found = train_and_extend(on_standin, train_with_lightning, ranks, is_sharded, ranks=ranks)
    assert_weights_are_exported(*found)
