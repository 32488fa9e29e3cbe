"""The shipped trainer: an ordinary PyTorch loop inside a `Learner`."""

import logging
import os
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from functools import partial

import torch

from decoupled_diloco.errors import EXIT_OK, EXIT_TERMINATED
from decoupled_diloco.storage import objects
from decoupled_diloco.values.urls import Url
from learner_client.config.settings import LearnerSettings
from learner_client.core.schedule import ScheduleClock
from learner_client.integrations.trackers import Trackers, check_trackers
from learner_client.learner import Learner
from learner_client.model.inner_state import OptimizerState
from learner_client.monitoring.journal import LearnerJournal
from learner_client.step.readings import LateNumber
from learner_client.train.data import leased_batches
from learner_client.train.device import claim_device, upload
from learner_client.train.model import Model
from learner_client.train.optimizer import RunSchedule, build_optimizer, inner_step
from learner_client.train.setup import Setup, setup_of
from learner_client.train.stopping import StopRequest
from learner_client.transport.run_info import wait_for_settings

logger = logging.getLogger(__name__)


Batch = tuple[torch.Tensor, torch.Tensor]
"""Inputs and targets, see ``data.batch_of``. Each target counts as a token, so an image as one."""


class Trainer:
    """Trains one learner until the run is complete or the process is asked to stop."""

    def __init__(
        self, setup: Setup, settings: LearnerSettings, journal: LearnerJournal, stop: StopRequest
    ) -> None:
        self._setup = setup
        self._settings = settings
        self._journal = journal
        self._stop = stop
        self._device = claim_device(settings.device)
        self._model: Model = setup.build_model().to(self._device)
        self._optimizer = build_optimizer(self._model, setup.trainer)
        self._inner_state = OptimizerState(self._model, self._optimizer)
        run = setup.run
        self._clock = ScheduleClock(run.num_fragments / run.sync_interval, float(run.num_fragments))
        self._is_taken = LateNumber()
        self._num_skipped = 0

    def run(self) -> int:
        """Joins, trains and leaves. Returns the exit code, and raises like `train`."""
        settings = self._settings
        if isinstance(settings.snapshots, Url):
            objects.check_writable(settings.snapshots)
        checkpoints = settings.checkpoints or settings.find_default_checkpoints(os.environ)
        learner = Learner(
            self._model,
            learner_id=settings.learner_id,
            run_id=settings.run_id or self._setup.run.run_id,
            inner_state=self._inner_state,
            stateful={"data": self._clock},
            join_timeout_s=settings.join_timeout_s,
            journal=self._journal,
            # This loop does its own pacing.
            _environ=replace(settings, checkpoints=checkpoints, pace=0, slow=1),
        )
        trackers_of = partial(Trackers, folder=settings.run_dir, name=settings.learner_id)
        with learner, trackers_of(learner, settings.tracker) as trackers:
            self._train(learner, trackers)
            was_drained = learner.draining
        overhead = learner.overhead
        logger.info(
            "%d steps; inside learner.step: median %.2f ms, p99 %.2f ms, %.2f %% of the loop",
            overhead.num_steps,
            overhead.median_s * 1e3,
            overhead.p99_s * 1e3,
            overhead.share * 100,
        )
        if learner.finished:
            return EXIT_OK
        return self._settings.drained_exit_code if was_drained else EXIT_TERMINATED

    def _train(self, learner: Learner, trackers: Trackers) -> None:
        run = self._setup.run
        learner.trace.trainer(self._device.type, self._clock.state_dict(), run, learner.branch_step)
        self._schedule = RunSchedule(self._setup.trainer, run, learner.branch_step)
        next_batch = self._batches(learner)
        shard = learner.shard
        self._stop.defer_exit()
        while not (learner.finished or learner.draining or self._stop.is_set()):
            began = time.perf_counter()
            if learner.shard != shard:  # A new leader has reassigned the old shard.
                next_batch = self._batches(learner)
                shard = learner.shard
            batch = next_batch()
            if batch is None:
                break
            inputs, targets = batch
            loss = self._inner_step(learner, inputs, targets)
            self._stop.wait(self._settings.pause_after(time.perf_counter() - began))
            learner.step(num_tokens=targets.numel(), loss=loss)
            trackers.log(loss=loss)

    def _batches(self, learner: Learner) -> Callable[[], Batch | None]:
        """Returns a function for the next batch, which returns None when the data ends."""
        trainer = self._setup.trainer
        run = self._setup.run
        if run.data_mode == "leases":
            leased = leased_batches(self._setup.corpus, learner.data, trainer, run.data_length)
            return lambda: leased(self._stop.is_set)
        learner.trace.shard(learner.shard, learner.local_step)
        batches = self._setup.batches(learner.shard, learner.local_step)

        def next_batch() -> Batch | None:
            batch = batches.next_batch_unless(self._stop.is_set)
            learner.record_epochs(batches.position * trainer.batch_size / batches.num_windows)
            return batch

        return next_batch

    def _inner_step(
        self, learner: Learner, inputs: torch.Tensor, targets: torch.Tensor
    ) -> float | torch.Tensor:
        """One step of the inner optimizer; returns the loss in nats per token."""
        trainer = self._setup.trainer
        position = self._clock.read(learner.global_step)
        has_tokens = self._setup.run.total_tokens and learner.settings.has_end
        rate = self._schedule.rate_at(position, learner.progress if has_tokens else None)
        batch = upload(inputs, self._device), upload(targets, self._device)
        loss, is_taken = inner_step(self._model, self._optimizer, batch, rate, trainer)
        if self._is_taken.read(is_taken) == 0:  # It would have corrupted the optimizer's state.
            self._num_skipped += 1
            if self._num_skipped.bit_count() == 1:
                logger.warning(
                    "%d inner steps skipped: the gradient is not finite; lower the learning rate",
                    self._num_skipped,
                )
        return loss


def train(settings: LearnerSettings, stop: StopRequest) -> int:
    """Runs one learner of the shipped trainer, whose id is settled, and returns the exit code.

    Once ``stop`` is set, it finishes the current inner step.

    Raises:
        DilocoError: the learner cannot join the run, or cannot continue in it.
    """
    assert settings.learner_id, "identified"
    check_trackers(settings.tracker)
    if settings.threads:
        torch.set_num_threads(settings.threads)
    default_path = settings.run_dir / "metrics" / f"{settings.learner_id}.jsonl"
    with closing(LearnerJournal(settings.journal or default_path)) as journal:
        run = wait_for_settings(
            settings.address, timeout_s=settings.join_timeout_s, security=settings.security()
        )
        setup = setup_of(run, settings.run_dir / "data", settings.data_cache_mb)
        return Trainer(setup, settings, journal, stop).run()
