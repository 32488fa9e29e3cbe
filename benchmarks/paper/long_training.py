"""Trains a trial that is too long to lose: with checkpoints, a loss curve, and no repeated data."""

import math
import time
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

from safetensors.torch import load, save
from torch import nn

from benchmarks.paper.fused_step import FusedTrainee
from benchmarks.paper.resumable import DataParallelJob, FleetJob
from benchmarks.paper.training import (
    SEQUENCE_LENGTH,
    Trained,
    Trial,
    fleet_figures,
    setup_for,
    simulated,
)
from decoupled_diloco.files import write_file
from decoupled_diloco.layout import layout_in
from learner_client.checkpoint.outline import flatten, unflatten
from learner_client.train.corpus import Corpus
from learner_client.train.evaluate import evaluate
from learner_client.train.setup import Setup

NUM_LEGS: Final = 20
"""A run has this many equal parts. Each ends with a point of the curve and a checkpoint."""
CURVE_TOKENS: Final = 16_384

Job = DataParallelJob | FleetJob


class PausedError(Exception):
    """The deadline has passed, and the checkpoint holds all the work so far."""


@dataclass(slots=True)
class _Progress:
    fingerprint: str
    num_done: int = 0
    cpu_s: float = 0.0
    curve: list[tuple[int, float]] = field(default_factory=list)


def train_long(
    trial: Trial, corpus: Corpus, checkpoint: Path, deadline: float = math.inf
) -> Trained:
    """Like `train` with fused steps, but continues from its checkpoint if that file exists.

    The trial has none of the `variants` that patch the replay. The file stays, so that the caller
    can store the result before it deletes the file.

    Raises:
        PausedError: a leg has ended after the ``deadline``, which is in `time.monotonic`.
        ValueError: a learner would read its data shard more than once. Nothing was trained.
    """
    began = time.process_time()
    job, setup, figures = _prepare(trial, corpus)
    needed = job.num_batches * trial.batch
    if needed >= corpus.info.num_tokens:
        raise ValueError(
            f"a run reads {needed:,} tokens and would repeat a text of {corpus.info.num_tokens:,}; "
            "give more text"
        )
    progress = _resume(job, checkpoint)
    began -= progress.cpu_s
    for leg in range(len(progress.curve) + 1, NUM_LEGS + 1):
        stop = job.num_actions * leg // NUM_LEGS
        for index in range(progress.num_done, stop):
            job.act(index)
        progress.num_done = stop
        progress.curve.append((job.num_tokens(), round(_loss(job, setup, CURVE_TOKENS), 4)))
        progress.cpu_s = time.process_time() - began
        _save(job, progress, checkpoint)
        if leg < NUM_LEGS and time.monotonic() > deadline:
            raise PausedError(f"paused at {leg / NUM_LEGS:.0%}")
    return Trained(
        loss=_loss(job, setup, None),
        num_tokens=job.num_tokens(),
        cpu_s=time.process_time() - began,
        curve=progress.curve,
        **figures,
    )


def _prepare(trial: Trial, corpus: Corpus) -> tuple[Job, Setup, dict[str, Any]]:
    """Returns the job before its first action, its setup, and its `fleet_figures`."""
    if trial.data_parallel:
        setup = setup_for(trial.with_run(num_learners=1), corpus, trial.steps)
        return DataParallelJob(FusedTrainee(setup), trial.steps), setup, {}
    tensors = FusedTrainee(setup_for(trial, corpus, trial.steps)).tensors
    trial = trial.with_run(num_fragments=layout_in(trial.run, tensors).num_fragments)
    with simulated(trial) as (tape, outcome):
        setup = setup_for(trial, corpus, outcome.merging.num_rounds)
        return FleetJob(tape, partial(FusedTrainee, setup)), setup, fleet_figures(tape, outcome)


def _save(job: Job, progress: _Progress, checkpoint: Path) -> None:
    tensors = flatten("state", (asdict(progress), job.state_dict()))
    checkpoint.parent.mkdir(parents=True, exist_ok=True)
    # Learners share their bases, which safetensors refuses.
    write_file(checkpoint, save({name: x.clone() for name, x in tensors.items()}))


def _resume(job: Job, checkpoint: Path) -> _Progress:
    if checkpoint.exists():
        saved, state = unflatten("state", load(checkpoint.read_bytes()))
        progress = _Progress(**saved)
        if progress.fingerprint == job.fingerprint:
            job.load_state_dict(state, progress.num_done)
            return progress
        print(f"{checkpoint} is from code that simulated other rounds, so its run begins again")
    return _Progress(job.fingerprint)


def _loss(job: Job, setup: Setup, max_tokens: int | None) -> float:
    model = setup.build_model()
    nn.utils.vector_to_parameters(job.weights(), model.parameters())
    text = setup.corpus.held_out
    return evaluate(
        model, text, sequence_length=SEQUENCE_LENGTH, max_tokens=max_tokens, batch_size=64
    ).loss
