"""Runs without faults in one process, whose time is computed from their steps."""

from dataclasses import asdict, replace
from pathlib import Path
from typing import Final

import torch
from torch import Tensor, nn

from benchmarks.harness.lockstep_fleet import LockstepFleet
from benchmarks.paper.fused_step import FusedTrainee
from benchmarks.paper.training import merging_of
from benchmarks.training.model import Replica
from benchmarks.training.outer import fragments_of, outer_optimizer
from benchmarks.training.plan import DEFAULTS, OURS, STREAMING, Row
from decoupled_diloco.recipes import (
    FAST,
    FINETUNE,
    RECIPES,
    SHORT_RUN,
    gains_from_short_interval,
    is_muon_enough,
)
from decoupled_diloco.settings import RunSettings

_DELAYS: Final = {2: 1, 8: 2}
"""By the number of learners, the steps from a push to its update. Crashes put them out of phase."""


def train(row: Row, data: Path) -> Tensor:
    """Returns the final weights of a system, fp32 [n]. For this project, that is only a trial."""
    if row.system in OURS:
        return _lockstep(row, data)
    return _streaming(row, data) if row.system in STREAMING else _single_job(row, data)


def _times(row: Row) -> list[int]:
    return [int(x * row.pace(0)) for x in range(int(row.budget / row.pace(0)))]


def _single_job(row: Row, data: Path) -> Tensor:
    trainee = FusedTrainee(row.setup(data, sum(map(row.batch, row.learners))))
    for now in _times(row):
        trainee.step(now)
    return trainee.weights


class _TimedFleet(LockstepFleet):
    """Its schedule counts inner steps. With fewer tensors than H, a round takes more than one."""

    @property
    def _schedule_step(self) -> int:
        return self.local_step - 1


def _lockstep(row: Row, data: Path) -> Tensor:
    """Runs our synchronizer's core and merge, with updates as late as in a timed run."""
    num_steps = len(_times(row))
    setup = replace(row, budget=num_steps).setup(data, row.batch(0))
    # The core alone does not know the recipe auto's decisions.
    is_left_to_muon = row.inner_optimizer == "muon" and is_muon_enough(row.num_learners, num_steps)
    given = {"recipe": FINETUNE if is_left_to_muon else FAST} | row.run_settings
    recipe = given["recipe"]
    run = replace(setup.run, **{**merging_of(recipe), **RECIPES[recipe], **given})
    declared = RunSettings(num_learners=row.num_learners, total_global_steps=num_steps)
    if row.system == DEFAULTS and gains_from_short_interval(asdict(declared), 0):
        run = run.with_values(SHORT_RUN)
    fleet = _TimedFleet(replace(setup, run=run), delay=_DELAYS[row.num_learners])
    while fleet.local_step < num_steps:
        fleet.run_rounds(1)
    return nn.utils.parameters_to_vector(fleet.published_model().parameters()).detach()


@torch.no_grad()
def _streaming(row: Row, data: Path) -> Tensor:
    """Does the arithmetic of torchft's `DiLoCo`, which takes several times as long as processes."""
    merged, *replicas = (Replica(row, data, x) for x in (0, *row.learners))
    shared, *local = (fragments_of(row, x.module) for x in (merged, *replicas))
    optimizers = [outer_optimizer(row, x) for x in shared]
    period = row.values["sync_every"] // row.num_fragments
    for count, now in enumerate(_times(row)):
        for replica in replicas:
            replica.trainee.step(now)
        index = count // period % row.num_fragments
        steps_left = period - 1 - count % period
        tensors = list(zip(shared[index], *(x[index] for x in local), strict=True))
        if steps_left == row.values["delay"]:
            for tensor, *copies in tensors:
                tensor.grad = tensor - torch.stack(copies).mean(dim=0)
        if steps_left == 0:
            optimizers[index].step()
            for tensor, *copies in tensors:
                for copy in copies:
                    copy.lerp_(tensor, 1 - row.values["alpha"])
    return merged.trainee.weights
