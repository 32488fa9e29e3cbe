"""The generated pre-training script under the Hugging Face Trainer and under Lightning."""

import contextlib
import os

import lightning
import torch.distributed as dist
import transformers

from learner_client.integrations import huggingface
from learner_client.integrations import lightning as lightning_integration
from tests.support.learner.generated.pretraining.script import Model, Script, make_optimizer

NO_LIMIT = 10**9


class Module(lightning.LightningModule):
    """The model for both trainers, which hand it one batch at a time."""

    def __init__(self, script):
        super().__init__()
        self.model = Model()
        self._script = script
        self._batches = []

    def forward(self, input_ids):
        script = self._script
        self._batches.append(script.read(input_ids))
        if len(self._batches) < script.recipe.accumulates:
            return {"loss": 0 * self.model(0)}
        mark = script.mark_step(self._batches, script.optimizer)
        self._batches = []
        return {"loss": self.model(mark)}

    def training_step(self, batch):
        return self(**batch)

    def configure_optimizers(self):
        script = self._script
        if script.scheduler is None:
            return script.optimizer
        return [script.optimizer], [{"scheduler": script.scheduler, "interval": "step"}]


class TrainerScript(Script):
    """Trains one rank. It builds its only loader before the callback has joined."""

    @property
    def learner(self):
        return self._diloco.learner

    def run(self):
        is_lightning = self.recipe.trainer == "lightning"
        self._diloco = (lightning_integration if is_lightning else huggingface).DilocoCallback(
            count_tokens=lambda batch: len(self.read(batch["input_ids"])),
            **{"automatic": "declared", "exit_on_sigterm": False} if self.recipe.declares else {},
        )
        module = Module(self)
        self.optimizer, self.scheduler = make_optimizer(self.recipe, module)
        loader = self.make_loader(self._diloco, *self.find_phase(progress=0))
        collate = loader.collate_fn
        loader.collate_fn = lambda samples: {"input_ids": collate(samples)}
        _describe_ranks()
        with self._diloco:
            (self._fit if is_lightning else self._train)(module, loader)
        return [row.tolist() for row in module.model.rows] if self.learner.finished else None

    def _fit(self, module, loader):
        trainer = lightning.Trainer(
            callbacks=[self._diloco],
            max_epochs=-1,
            accumulate_grad_batches=self.recipe.accumulates,
            use_distributed_sampler=False,
            accelerator="cpu",
            devices=self.site.num_ranks,
            strategy="ddp" if dist.is_initialized() else "auto",
            barebones=True,
        )
        with contextlib.suppress(SystemExit):  # That is how Lightning ends after SIGTERM.
            trainer.fit(module, loader)

    def _train(self, module, loader):
        arguments = transformers.TrainingArguments(
            os.environ["DILOCO_CHECKPOINTS"] + "-trainer",
            max_steps=NO_LIMIT,
            gradient_accumulation_steps=self.recipe.accumulates,
            lr_scheduler_type="constant",
            max_grad_norm=0,
            save_strategy="no",
            use_cpu=True,
            disable_tqdm=True,
        )
        optimizers = self.optimizer, self.scheduler
        trainer = transformers.Trainer(
            module, arguments, optimizers=optimizers, callbacks=[self._diloco]
        )
        prepare = trainer.accelerator.prepare if self.recipe.is_prepared else lambda x: x
        trainer.get_train_dataloader = lambda: prepare(loader)
        trainer.train()


def _describe_ranks():
    """Sets the variables of torchrun, by which the trainers find the ranks that exist already."""
    if dist.is_initialized():
        rank, size = str(dist.get_rank()), str(dist.get_world_size())
        os.environ.update(RANK=rank, LOCAL_RANK=rank, WORLD_SIZE=size, LOCAL_WORLD_SIZE=size)
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="0")
