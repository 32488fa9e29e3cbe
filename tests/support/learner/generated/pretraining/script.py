"""The generated pre-training script, whose model shows which steps it holds."""

import abc

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.utils.data import ConcatDataset, DataLoader

from learner_client import Island, Learner
from learner_client.integrations.loading import FleetBatchSampler, Source
from tests.support.learner.generated.pretraining.recipes import (
    BEFORE_GROWTH,
    GROWING,
    LAST_RATE,
    RAMP_END,
    SOURCE_STRIDE,
    SOURCES,
)
from tests.support.learner.generated.rounds import ROUND_STEPS, SYNC_STEPS

NUM_MARKS = 1024
_SCHEDULE_STEPS = 100
_ROW = 7
_PAD = -1
_OPEN_BLOCKS = 4


class Model(nn.Module):
    """Each rank's step has a mark: one weight in every fragment, which no other step moves."""

    def __init__(self):
        super().__init__()
        num_fragments = SYNC_STEPS // ROUND_STEPS
        self.rows = nn.ParameterList(torch.zeros(NUM_MARKS) for _ in range(num_fragments))

    def forward(self, mark):
        return sum(row[mark] for row in self.rows)


def make_optimizer(recipe, model):
    """Returns the optimizer, and its scheduler or None."""
    # It has state to restore, yet leaves a weight without a gradient alone.
    optimizer = torch.optim.RMSprop(model.parameters(), lr=1.0, alpha=0.5)
    if recipe.schedule != "scheduler":
        return optimizer, None
    return optimizer, torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, LAST_RATE, _SCHEDULE_STEPS)


def parallelize(model, parallelism):
    if not dist.is_initialized():
        return model
    if parallelism == "ddp":
        return nn.parallel.DistributedDataParallel(model)
    return fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))


def pack(samples):
    """Each sample is a document of one token, so a batch has fewer rows than samples."""
    tokens = nn.functional.pad(torch.tensor(samples), (0, -len(samples) % _ROW), value=_PAD)
    return tokens.view(-1, _ROW)


class Script(abc.ABC):
    """Trains one rank. A subclass has the loop, and the attribute ``learner``.

    Args:
        recipe: the script's choices.
        site: the one that runs it.
        get_mark: takes the learner, a step's samples and its rate, and returns the step's mark.
    """

    def __init__(self, recipe, site, get_mark):
        self.recipe = recipe
        self.site = site
        self.get_mark = get_mark
        self.samples = []

    @abc.abstractmethod
    def run(self):
        """Returns the final weights, [fragments, marks], or None after a stop."""

    def find_phase(self, progress):
        """Returns the batch size and the weights. A change of either needs a new sampler."""
        recipe = self.recipe
        weights = recipe.weights_at if recipe.data == "reweighted" else recipe.weights_at(progress)
        return self._ramp("batch", recipe.batch_size), weights

    def make_loader(self, learner, batch_size, weights):
        recipe = self.recipe
        names = recipe.lengths if callable(weights) else weights
        sources = {name: self._make_source(name) for name in names}
        self.data = ConcatDataset(sources.values())
        is_named = "unnamed" not in recipe.data or recipe.has_grown
        sampler = FleetBatchSampler(
            learner,
            sources if is_named else len(self.data),
            batch_size,
            batches_per_step=self._ramp("accumulation", recipe.accumulates),
            seed=self.site.seed,
            weights=weights if is_named else None,
        )
        if recipe.loader == "sampler":
            return sampler
        workers = {"num_workers": 1, "multiprocessing_context": "fork"}
        options = workers if recipe.loader == "workers" else {}
        collate = pack if recipe.packs else torch.tensor
        return DataLoader(self.data, batch_sampler=sampler, collate_fn=collate, **options)

    def read(self, batch):
        """Returns the samples of a batch."""
        if self.recipe.loader == "sampler":
            return [self.data[i] for i in batch]
        return batch[batch != _PAD].tolist()

    def mark_step(self, batches, optimizer):
        """Sets a step's rate and returns its mark, given the samples of each of its batches."""
        self.samples = [sample for batch in batches for sample in batch]
        (group,) = optimizer.param_groups
        if self.recipe.schedule == "by progress":
            group["lr"] = 1 - (1 - LAST_RATE) * self.learner.progress
        return self.get_mark(
            self.learner, self.samples, group["lr"], progress=self.learner.progress
        )

    def _ramp(self, kind, full):
        is_early = self.recipe.ramp == kind and self.learner.progress < RAMP_END
        return full // 2 if is_early else full

    def _make_source(self, name):
        recipe = self.recipe
        length = recipe.lengths[name]
        declared = {"block_size": recipe.block_size, "open_blocks": _OPEN_BLOCKS}
        if name == GROWING and recipe.has_grown:
            declared |= {"may_grow": True, "was_unnamed": recipe.data == "unnamed"}
        elif name == GROWING and recipe.grows:
            length = int(length * BEFORE_GROWTH)
        first = SOURCES.index(name) * SOURCE_STRIDE
        rows = range(first, first + length)
        return Source(rows, **declared) if recipe.block_size or "may_grow" in declared else rows


class OwnLoop(Script):
    """A plain loop, which makes a new loader for each phase."""

    def run(self):
        self._model = parallelize(Model(), self.recipe.parallelism)
        self._optimizer, scheduler = make_optimizer(self.recipe, self._model)
        options = {"tokens_per_step": lambda: len(self.samples)}
        if scheduler is not None:
            options["scheduler"] = scheduler
        if self.recipe.declares:
            options |= {"automatic": "declared", "scheduler_steps": scheduler and _SCHEDULE_STEPS}
        kind = Island if dist.is_initialized() else Learner
        self.learner = kind(self._model, self._optimizer, **options)
        with self.learner as learner:
            while not (learner.finished or learner.draining):
                self._train_phase()
            if not learner.finished:
                return None
            if self.recipe.declares:
                learner.adopt_published()
        rows = self._model.parameters()
        return [(x.full_tensor() if isinstance(x, DTensor) else x).tolist() for x in rows]

    def _train_phase(self):
        learner = self.learner
        phase = self.find_phase(learner.progress)
        loader = self.make_loader(learner, *phase)
        batches = []
        for batch in learner.batches(loader) if self.recipe.uses_batches else loader:
            batches.append(self.read(batch))
            if len(batches) < self._ramp("accumulation", self.recipe.accumulates):
                continue
            self._model(self.mark_step(batches, self._optimizer)).backward()
            self._optimizer.step()
            self._optimizer.zero_grad()
            batches = []
            if self.find_phase(learner.progress) != phase or learner.finished or learner.draining:
                return
