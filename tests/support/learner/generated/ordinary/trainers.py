"""The ordinary script under the Hugging Face Trainer and under Lightning."""

import lightning
import torch
import transformers

from learner_client.integrations import huggingface
from learner_client.integrations import lightning as lightning_integration
from tests.support.learner.generated.ordinary.loaders import make_data_set, make_loader
from tests.support.learner.generated.ordinary.script import Model, Script, read_model

NO_LIMIT = 10**6


class Module(lightning.LightningModule):
    """The model for both trainers, which hand it one batch at a time."""

    def __init__(self, script):
        super().__init__()
        self.model = Model(script.recipe)
        self._script = script

    def forward(self, input_ids):
        script = self._script
        script.on_batch(input_ids)
        # A trainer also steps after the odd batches at the end of an epoch, so any batch may be
        # the last. The mark's gradient is therefore set just before the step.
        return {"loss": 0 * self.model(0, input_ids.float())}

    def training_step(self, batch):
        return self(batch[:, :1])

    def configure_optimizers(self):
        script = self._script
        if script.scheduler is None:
            return script.optimizer
        return [script.optimizer], [{"scheduler": script.scheduler, "interval": "step"}]

    def on_before_optimizer_step(self, _optimizer):
        mark = self._script.mark_step()
        for row in self.model.rows:
            row.grad[mark] = 1.0


class BeforeStep(transformers.TrainerCallback):
    def on_pre_optimizer_step(self, *_, model, optimizer, **__):
        model.on_before_optimizer_step(optimizer)


def collate(rows):
    """Each sample is one token."""
    return torch.stack(rows)[:, :1].long()


class TrainerScript(Script):
    @property
    def learner(self):
        return self._diloco.learner

    def run(self):
        recipe = self.recipe
        is_lightning = recipe.trainer == "lightning"
        options = {"automatic": "declared"} if "declared" in recipe.overrides else {}
        if "split_data" in recipe.overrides:
            options["split_data"] = True
        integration = lightning_integration if is_lightning else huggingface
        self._diloco = integration.DilocoCallback(**options)
        module = Module(self)
        self.make_optimizer(module)
        (self._fit if is_lightning else self._train)(module, recipe.list_rows(self.site.name))
        return self.sum_up(read_model(module))

    def _find_limit(self, epochs_name):
        if self.recipe.length != "script":
            return {"max_steps": NO_LIMIT}
        return (
            {"max_steps": self.max_steps} if self.max_steps else {epochs_name: self.recipe.epochs}
        )

    def _fit(self, module, numbers):
        loader = make_loader(self.recipe, numbers)
        loader.collate_fn = collate
        trainer = lightning.Trainer(
            callbacks=[self._diloco],
            accumulate_grad_batches=self.recipe.accumulates,
            accelerator="cpu",
            barebones=True,
            **self._find_limit("max_epochs"),
        )
        trainer.fit(module, loader)

    def _train(self, module, numbers):
        recipe = self.recipe
        arguments = transformers.TrainingArguments(
            "trainer",
            per_device_train_batch_size=recipe.batch_size,
            gradient_accumulation_steps=recipe.accumulates,
            dataloader_drop_last=recipe.drops_last,
            dataloader_num_workers=recipe.num_workers,
            lr_scheduler_type="constant",
            max_grad_norm=0,
            remove_unused_columns=False,
            save_strategy="no",
            use_cpu=True,
            disable_tqdm=True,
            **self._find_limit("num_train_epochs"),
        )
        with self._diloco:
            transformers.Trainer(
                module,
                arguments,
                lambda rows: {"input_ids": collate(rows)},
                train_dataset=make_data_set(recipe, numbers),
                optimizers=(self.optimizer, self.scheduler),
                callbacks=[self._diloco, BeforeStep()],
            ).train()
