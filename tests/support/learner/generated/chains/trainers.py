"""The generated scripts that use the Hugging Face Trainer or Lightning, one for each stage."""

import lightning
import torch
import transformers
from lightning.pytorch.callbacks import ModelCheckpoint
from transformers.trainer_utils import get_last_checkpoint

from learner_client.integrations import huggingface
from learner_client.integrations import lightning as lightning_integration
from tests.support.learner.generated.chains import loaders
from tests.support.learner.generated.chains.own_loop import PEAK_RATE, Model
from tests.support.learner.generated.chains.recipes import LAG_STEPS, NUM_STEPS
from tests.support.learner.ordinary_scripts import Stream

SAVE_STEPS = 5
NO_LIMIT = 10**6


class PlainHuggingFace(transformers.TrainerCallback):
    def __init__(self, learner):
        self.learner = learner

    def __enter__(self):
        return self

    def __exit__(self, *_):
        pass


class PlainLightning(lightning.Callback):
    def __init__(self, learner):
        self.learner = learner


class Module(lightning.LightningModule):
    def __init__(self, job):
        super().__init__()
        self.model, self.is_decaying = Model(job), job.recipe.schedule == "scheduler"
        self.make_loader, self.num_steps = None, 0

    def train_dataloader(self):
        return self.make_loader()

    def training_step(self, batch, _):
        return self.model(batch)["loss"]

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), PEAK_RATE)
        if not self.is_decaying:
            return optimizer
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, self.num_steps)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


def limits_of(job, stage):
    """Returns a trainer's steps, and its epochs or None. The run's length replaces a far limit."""
    if job.recipe.has_run_length:
        return NUM_STEPS + LAG_STEPS if job.is_plain else NO_LIMIT, None
    num_steps = stage.end_step - stage.first_step
    return num_steps, num_steps // job.recipe.epoch_steps if job.recipe.length == "epochs" else None


def callback_for(job, index, real, plain, **options):
    # Nothing else tells which trainer a script has skipped to, if they all have the same data.
    skips_alike = job.recipe.progress == "noted" and "batch" in job.recipe.stages
    if job.declares or skips_alike or job.recipe.progress == "one job each":
        options["stage"] = index if len(job.recipe.plan) > 1 else None
    diloco = plain(job.library.Learner()) if job.is_plain else real(**options)
    job.watch(lambda: diloco.learner)
    return diloco


def huggingface_data(job, stage, diloco):
    """Returns the data set and its collate function."""
    rows = loaders.rows_of(stage)
    match job.recipe.loader:
        case "collate":
            return list(range(len(rows))), lambda x: {"input_ids": rows[x][:, None]}
        case "sharded":
            stream = loaders.sharded_stream(job, stage, diloco)
            return stream, lambda x: {"input_ids": loaders.numbers_of(x)[:, None]}
    records = [{"input_ids": [number]} for number in rows.tolist()]
    return Stream(records) if job.recipe.loader == "stream" else records, None


def train_huggingface(job, model, index, folder):
    recipe, stage = job.recipe, job.recipe.plan[index]
    num_steps, num_epochs = limits_of(job, stage)
    arguments = transformers.TrainingArguments(
        folder,
        per_device_train_batch_size=stage.batch_size,
        gradient_accumulation_steps=recipe.accumulates,
        **({"num_train_epochs": num_epochs} if num_epochs else {"max_steps": num_steps}),
        learning_rate=PEAK_RATE,
        lr_scheduler_type="linear" if recipe.schedule == "scheduler" else "constant",
        save_strategy="steps" if recipe.own_checkpoints == "periodic" else "no",
        save_steps=SAVE_STEPS,
        ignore_data_skip=recipe.loader == "sharded",
        remove_unused_columns=False,
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
    )
    stated = {"split_data": recipe.loader != "stream"} if job.declares else {}
    with callback_for(job, index, huggingface.DilocoCallback, PlainHuggingFace, **stated) as diloco:
        samples, collate = huggingface_data(job, stage, diloco)
        trainer = transformers.Trainer(
            model, arguments, collate, train_dataset=samples, callbacks=[diloco]
        )
        trainer.train(resume_from_checkpoint=get_last_checkpoint(folder))
    return diloco


def train_lightning(job, module, index, folder):
    recipe, stage = job.recipe, job.recipe.plan[index]
    num_steps, num_epochs = limits_of(job, stage)
    # Its batches are no tokens, so only the script can say what a budget counts.
    stated = {"count_tokens": len} if job.declares or recipe.length == "tokens" else {}
    diloco = callback_for(
        job, index, lightning_integration.DilocoCallback, PlainLightning, **stated
    )
    module.num_steps = num_steps
    module.make_loader = lambda: loaders.make_loader(job, stage, diloco.learner)
    saves = recipe.own_checkpoints == "periodic"
    saving = [ModelCheckpoint(folder, every_n_train_steps=SAVE_STEPS)] if saves else []
    trainer = lightning.Trainer(
        **({"max_epochs": num_epochs} if num_epochs else {"max_steps": num_steps}),
        accumulate_grad_batches=recipe.accumulates,
        callbacks=[diloco, *saving],
        enable_checkpointing=saves,
        use_distributed_sampler=False,
        accelerator="cpu",
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    newest = max(folder.glob("*.ckpt"), key=lambda path: path.stat().st_mtime_ns, default=None)
    trainer.fit(module, ckpt_path=newest)
    return diloco


def train_stages(job, model, train):
    """Returns the last stage's callback, or None if this job leaves stages to the next."""
    recipe, note = job.recipe, job.folder / "stages-done"
    for index in range(int(note.read_text()) if note.exists() else 0, len(recipe.plan)):
        (folder := job.folder / f"stage-{index}").mkdir(exist_ok=True)
        diloco = train(job, model, index, folder)
        if recipe.progress != "counted":
            note.write_text(str(index + 1))
        if recipe.progress == "one job each" and index + 1 < len(recipe.plan):
            job.on_more_to_do(True)
            return None
    return diloco


def save_final(job, model):
    torch.save(model.state_dict(), job.folder / "final.pt")
    job.on_saved("final")


def final(job, model, train):
    if train_stages(job, model, train):
        save_final(job, model)


def final_if_finished(job, model, train):
    diloco = train_stages(job, model, train)
    if diloco.learner.finished:
        save_final(job, model)


def main(job):
    ending = final if job.recipe.ending == "final" else final_if_finished
    if job.recipe.trainer == "lightning":
        ending(job, Module(job), train_lightning)
    else:
        ending(job, Model(job), train_huggingface)
