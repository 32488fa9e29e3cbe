"""The generated scripts that have a training loop of their own."""

import itertools
import logging
import math

import torch
from torch import nn

from tests.support.learner.generated.chains.loaders import make_loader
from tests.support.learner.generated.chains.recipes import ENDLESS, NUM_STEPS, ROUND_STEPS
from tests.support.learner.ordinary_scripts import batch_size_at

PEAK_RATE = 0.01
SAVE_STEPS = 3
TOKEN_SCHEDULE_STEPS = 200


class Model(nn.Module):
    def __init__(self, job):
        super().__init__()
        self.layer = nn.Linear(1, 4)
        self.on_batch = job.on_batch

    def forward(self, input_ids):
        self.on_batch(input_ids.flatten().tolist())
        return {"loss": self.layer(input_ids.reshape(-1, 1).sin()).sum()}


class Script:
    def __init__(self, job):
        self.job, self.recipe = job, job.recipe
        self.model = Model(job)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), PEAK_RATE)
        self.step, self.own_scheduler = 0, None
        options = self._schedule()
        self.scheduler = options.get("scheduler")
        if "checkpoint" in self.recipe.ending:
            options["exit_on_sigterm"] = False
        self.learner = job.library.Learner(
            self.model, self.optimizer, tokens_per_step=self.recipe.step_samples, **options
        )
        job.watch(lambda: self.learner)
        if (path := job.folder / "checkpoint.pt").exists():
            self._load(torch.load(path))

    def _schedule(self):
        cosine = torch.optim.lr_scheduler.CosineAnnealingLR
        if self.recipe.schedule == "own":
            self.own_scheduler = cosine(self.optimizer, NUM_STEPS)
            return {"stateful": {"scheduler": self.own_scheduler}} if self.job.declares else {}
        if self.recipe.schedule != "scheduler":
            return {}
        if self.recipe.length == "rounds":
            return {"scheduler": cosine(self.optimizer, NUM_STEPS // ROUND_STEPS)}
        stated = {"scheduler_steps": TOKEN_SCHEDULE_STEPS} if self.job.declares else {}
        return {"scheduler": cosine(self.optimizer, TOKEN_SCHEDULE_STEPS), **stated}

    def _load(self, saved):
        self.model.load_state_dict(saved["model"])
        self.optimizer.load_state_dict(saved["optimizer"])
        self.step = saved["step"]
        if self.recipe.saves_scheduler:
            self.scheduler.load_state_dict(saved["scheduler"])
        if self.recipe.saves_learner:
            self.learner.load_state_dict(saved["learner"])
        elif self.job.declares and self.recipe.positioning != "none":
            self.learner.assume_restored()

    def save(self, name, **more):
        states = {"model": self.model.state_dict(), "optimizer": self.optimizer.state_dict()}
        if self.recipe.saves_scheduler:
            states["scheduler"] = self.scheduler.state_dict()
        torch.save({"step": self.step, **states, **more}, self.job.folder / f"{name}.pt")
        self.job.on_saved(name)

    def save_checkpoint(self):
        more = {"learner": self.learner.state_dict()} if self.recipe.saves_learner else {}
        self.save("checkpoint", **more)

    def adopt(self):
        """A run with a length ends with its model in the script. An open-ended one does not."""
        if self.job.declares or not self.recipe.has_run_length:
            self.learner.adopt_published()

    def is_complete(self):
        return self.learner.finished if self.recipe.has_run_length else self.step >= NUM_STEPS

    def train(self):
        recipe = self.recipe
        # A script that leaves its data to the learner counts with the learner too.
        if recipe.own_checkpoints == "none" or recipe.positioning == "none":
            self.step = self.learner.local_step
        for stage in recipe.plan:
            is_open = recipe.has_run_length and stage.end_step == NUM_STEPS
            end = math.inf if is_open else stage.end_step
            if self.step >= end:
                continue
            self._train_stage(stage, end)
            if recipe.progress == "one job each":
                self.job.on_more_to_do(not self.is_complete())
                break
            if self.step < end:
                break
        if recipe.own_checkpoints == "periodic" and "checkpoint" not in recipe.ending:
            self.save_checkpoint()

    def _train_stage(self, stage, end):
        recipe = self.recipe
        parts = [stage, stage._replace(file=7)] if recipe.stages == "paired" else [stage]
        loaders = [make_loader(self.job, part, self.learner, self.step) for part in parts]
        sources = [self._batches(loader, stage) for loader in loaders]
        for count, batches in enumerate(zip(*sources, strict=False), 1):
            self.model(torch.cat(batches))["loss"].backward()
            if count % recipe.accumulates:
                continue
            self._take_step()
            if recipe.loader == "ramp":
                for loader in loaders:
                    loader.batch_sampler.batch_size = batch_size_at(self.step)
            if recipe.own_checkpoints == "periodic" and self.step % SAVE_STEPS == 0:
                self.save_checkpoint()
            if self.step >= end:
                break

    def _batches(self, loader, stage):
        recipe, learner = self.recipe, self.learner
        num_done = (self.step - stage.first_step) * recipe.accumulates
        if recipe.positioning == "start":
            return learner.batches(loader, start=num_done)
        # Such a stage looks like the one before it, so the manual asks for start=0.
        begins_alike = not num_done and (recipe.loader == "collate" or "batch" in recipe.stages)
        begins_alike &= recipe.loader not in ENDLESS
        is_stated = self.job.declares and (recipe.positioning != "none" or begins_alike)
        if not self.job.is_plain and learner.settings.data_mode == "shards":
            # A fixed shard can neither take back an iterator's batches, nor tell such stages apart.
            is_stated |= (recipe.positioning, recipe.loader) == ("by hand", "iterator")
            is_stated |= recipe.positioning == "sampler once" and "batch" in recipe.stages
        batches = learner.batches(loader, start=0) if is_stated else learner.batches(loader)
        if recipe.positioning == "by hand":
            return itertools.islice(batches, num_done, None)
        return batches

    def _take_step(self):
        if self.recipe.schedule == "by step":
            self.optimizer.param_groups[0]["lr"] = PEAK_RATE * max(1 - self.step / NUM_STEPS, 0)
        if self.recipe.schedule == "by progress":
            self.optimizer.param_groups[0]["lr"] = PEAK_RATE * (1 - self.learner.progress)
        self.optimizer.step()
        self.optimizer.zero_grad()
        if self.own_scheduler is not None:
            self.own_scheduler.step()
        self.step += 1


def final_inside(script):
    with script.learner:
        script.train()
        if script.is_complete():
            script.adopt()
            script.save("final")


def final(script):
    with script.learner:
        script.train()
        script.adopt()
    script.save("final")


def final_with_state(script):
    with script.learner as learner:
        script.train()
        script.adopt()
    script.save("final", learner=learner.state_dict())


def final_after_a_log_line(script):
    with script.learner as learner:
        script.train()
        script.adopt()
    if learner.finished:
        logging.info("the run is complete")
    script.save("final")


def final_if_finished(script):
    with script.learner as learner:
        script.train()
        script.adopt()
    if learner.finished:
        script.save("final")


def checkpoint(script):
    with script.learner:
        script.train()
    script.save_checkpoint()


def checkpoint_with_state(script):
    with script.learner as learner:
        script.train()
    script.save("checkpoint", learner=learner.state_dict())


def checkpoint_and_final_if_finished(script):
    with script.learner as learner:
        script.train()
        script.adopt()
    script.save_checkpoint()
    if learner.finished:
        script.save("final")


_ENDINGS = {
    "final inside": final_inside,
    "final": final,
    "final with state": final_with_state,
    "final after a log line": final_after_a_log_line,
    "final if finished": final_if_finished,
    "checkpoint": checkpoint,
    "checkpoint, and final if finished": checkpoint_and_final_if_finished,
}


def main(job):
    ending = _ENDINGS[job.recipe.ending]
    if ending is checkpoint and job.recipe.saves_learner:
        ending = checkpoint_with_state
    ending(Script(job))
