"""The generated pre-training script, whose model shows which steps it holds."""

from __future__ import annotations

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.utils.data import ConcatDataset, DataLoader

from learner_client import Island, Learner
from learner_client.integrations.loading import FleetBatchSampler
from tests.support.learner.generated.fleets.recipes import (
    LAST_RATE,
    RAMP_END,
    SOURCE_STRIDE,
    SOURCES,
)
from tests.support.learner.generated.recipes import ROUND_STEPS, SYNC_STEPS

NUM_MARKS = 1024
_SCHEDULE_STEPS = 100


class Model(nn.Module):
    """Each rank's step has a mark: one weight in every fragment, which no other step moves."""

    def __init__(self):
        super().__init__()
        num_fragments = SYNC_STEPS // ROUND_STEPS
        self.rows = nn.ParameterList(torch.zeros(NUM_MARKS) for _ in range(num_fragments))

    def forward(self, mark):
        return sum(row[mark] for row in self.rows)


class Script:
    """Trains one rank.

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
        self.model = self._parallelize(Model())
        # It has state to restore, yet leaves a weight without a gradient alone.
        self.optimizer = torch.optim.RMSprop(self.model.parameters(), lr=1.0, alpha=0.5)
        options = {"tokens_per_step": lambda: len(self.samples), "automatic": "declared"}
        if recipe.schedule == "scheduler":
            linear = torch.optim.lr_scheduler.LinearLR
            options["scheduler"] = linear(self.optimizer, 1.0, LAST_RATE, _SCHEDULE_STEPS)
            options["scheduler_steps"] = _SCHEDULE_STEPS
        kind = Island if dist.is_initialized() else Learner
        self.learner = kind(self.model, self.optimizer, **options)

    def _parallelize(self, model):
        if not dist.is_initialized():
            return model
        if self.recipe.parallelism == "ddp":
            return nn.parallel.DistributedDataParallel(model)
        return fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))

    def run(self):
        """Returns the final weights, [fragments, marks], or None after a stop."""
        with self.learner as learner:
            while not (learner.finished or learner.draining):
                self._train_phase()
            if not learner.finished:
                return None
            learner.adopt_published()
            rows = self.model.parameters()
            return [(x.full_tensor() if isinstance(x, DTensor) else x).tolist() for x in rows]

    def _train_phase(self):
        phase = self._find_phase()
        loader = self._make_loader(*phase)
        batches = []
        for batch in self.learner.batches(loader) if self.recipe.uses_batches else loader:
            is_bare = self.recipe.loader == "sampler"
            batches.append([self.data[i] for i in batch] if is_bare else batch)
            if len(batches) < self._ramp("accumulation", self.recipe.accumulates):
                continue
            self.samples = [sample for each in batches for sample in each]
            batches = []
            self._take_step()
            if self._find_phase() != phase or self.learner.finished or self.learner.draining:
                return

    def _ramp(self, kind, full):
        is_early = self.recipe.ramp == kind and self.learner.progress < RAMP_END
        return full // 2 if is_early else full

    def _find_phase(self):
        """Returns the batch size and the weights. A change of either needs a new sampler."""
        recipe = self.recipe
        weights = recipe.weights_at
        if recipe.data != "reweighted":
            weights = weights(self.learner.progress)
        return self._ramp("batch", recipe.batch_size), weights

    def _make_loader(self, batch_size, weights):
        recipe = self.recipe
        sources = {}
        for name in recipe.lengths if callable(weights) else weights:
            first = SOURCES.index(name) * SOURCE_STRIDE
            sources[name] = range(first, first + recipe.lengths[name])
        self.data = ConcatDataset(sources.values())
        is_named = "unnamed" not in recipe.data
        sampler = FleetBatchSampler(
            self.learner,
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
        return DataLoader(self.data, batch_sampler=sampler, collate_fn=list, **options)

    def _take_step(self):
        (group,) = self.optimizer.param_groups
        if self.recipe.schedule == "by progress":
            group["lr"] = 1 - (1 - LAST_RATE) * self.learner.progress
        self.model(self.get_mark(self.learner, self.samples, group["lr"])).backward()
        self.optimizer.step()
        self.optimizer.zero_grad()
