"""The shipped trainer: an ordinary PyTorch loop inside a `Learner`."""

import logging
import os
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from functools import partial
from typing import Final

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
from learner_client.train.data import Batch, GiveUp, leased_batches
from learner_client.train.device import claim_device, upload
from learner_client.train.optimizer import RunSchedule, build_optimizer, inner_step
from learner_client.train.setup import Setup, setup_of
from learner_client.train.stopping import StopRequest
from learner_client.transport.run_info import wait_for_settings

logger = logging.getLogger(__name__)

_SKIPPED: Final = "%d inner steps skipped: the gradient is not finite; lower the learning rate"


def _run(
    setup: Setup, settings: LearnerSettings, journal: LearnerJournal, stop: StopRequest
) -> int:
    """Joins, trains and leaves. Returns the exit code, and raises like `train`."""
    run = setup.run
    device = claim_device(settings.device)
    model = setup.build_model().to(device)
    optimizer = build_optimizer(model, setup.trainer)
    clock = ScheduleClock(run.num_fragments / run.sync_interval, float(run.num_fragments))
    if isinstance(settings.snapshots, Url):
        objects.check_writable(settings.snapshots)
    checkpoints = settings.checkpoints or settings.find_default_checkpoints(os.environ)
    learner = Learner(
        model,
        learner_id=settings.learner_id,
        run_id=settings.run_id or run.run_id,
        inner_state=OptimizerState(model, optimizer),
        stateful={"data": clock},
        join_timeout_s=settings.join_timeout_s,
        journal=journal,
        # This loop does its own pacing.
        _environ=replace(settings, checkpoints=checkpoints, pace=0, slow=1),
    )
    trackers_of = partial(Trackers, folder=settings.run_dir, name=settings.learner_id)
    was_taken = LateNumber()
    num_skipped = 0
    with learner, trackers_of(learner, settings.tracker) as trackers:
        learner.trace.trainer(device.type, clock.state_dict(), run, learner.branch_step)
        schedule = RunSchedule(setup.trainer, run, learner.branch_step)
        for began, (inputs, targets) in _batches(setup, learner, stop):
            position = clock.read(learner.global_step)
            has_tokens = run.total_tokens and learner.settings.has_end
            rate = schedule.rate_at(position, learner.progress if has_tokens else None)
            batch = upload(inputs, device), upload(targets, device)
            loss, is_taken = inner_step(model, optimizer, batch, rate, setup.trainer)
            if was_taken.read(is_taken) == 0:  # It would have corrupted the optimizer's state.
                num_skipped += 1
                if num_skipped.bit_count() == 1:
                    logger.warning(_SKIPPED, num_skipped)
            stop.wait(settings.pause_after(time.perf_counter() - began))
            learner.step(num_tokens=targets.numel(), loss=loss)
            trackers.log(loss=loss)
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
    return settings.drained_exit_code if was_drained else EXIT_TERMINATED


def _batches(setup: Setup, learner: Learner, stop: StopRequest) -> Iterator[tuple[float, Batch]]:
    """Yields when each step began and its batch, until the run, the data or the process ends."""
    shard = learner.shard
    next_batch = _open_data(setup, learner)
    stop.defer_exit()
    while not (learner.finished or learner.draining or stop.is_set()):
        began = time.perf_counter()
        if learner.shard != shard:  # A new leader has reassigned the old shard.
            shard = learner.shard
            next_batch = _open_data(setup, learner)
        if (batch := next_batch(stop.is_set)) is None:
            return
        yield began, batch


def _open_data(setup: Setup, learner: Learner) -> Callable[[GiveUp], Batch | None]:
    """Returns a function like `ShardedBatches.next_batch` for the learner's data."""
    if setup.run.data_mode == "leases":
        return leased_batches(setup.corpus, learner.data, setup.trainer, setup.run.data_length)
    learner.trace.shard(learner.shard, learner.local_step)
    batches = setup.batches(learner.shard, learner.local_step)

    def next_batch(give_up: GiveUp) -> Batch | None:
        batch = batches.next_batch(give_up)
        learner.record_epochs(batches.position * batches.batch_size / batches.num_windows)
        return batch

    return next_batch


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
        return _run(setup, settings, journal, stop)
