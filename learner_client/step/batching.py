"""The aids to a training loop that a learner and an island share: batches, seeds and progress."""

from __future__ import annotations

import contextlib
import hashlib
import math
import multiprocessing
import os
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from typing import TypeVar

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.settings import RunSettings
from learner_client.core.reports import LoaderNotes
from learner_client.data.position import DataPosition, Note, Reader
from learner_client.step import termination
from learner_client.step.probe import LoopProbe

T = TypeVar("T")


class Batching(ABC):
    """Provides ``batches``, ``seed`` and ``progress`` to ``Learner`` and ``Island``."""

    _uses_grpc = False
    _has_checkpoints = False
    _restores_itself = False
    _termination: termination.Termination
    _has_adopted = False

    def __init__(self) -> None:
        self._position = DataPosition()
        self._probe = LoopProbe(self._position)

    def batches(
        self, loader: Iterable[T], *, start: int | None = None, shuffle_seed: int | None = None
    ) -> Iterator[T]:
        """Yields a loader's batches, epoch after epoch, until ``finished`` or ``draining``.

        Each epoch starts by calling ``set_epoch`` on the loader, sampler and data set, if they have
        it. This method does not split the data among learners; use ``shard`` for that.

        After a restart, a loader continues where this learner stopped, if it begins that epoch as
        it did before. Otherwise it starts at its first batch, with a warning. This applies only to
        a learner with checkpoints or snapshots, unless the script has restored it.

        Args:
            loader: any iterable. An iterator gives only one epoch. In an island, the loader must
                have the same length on all ranks.
            start: the number of batches to skip instead, counted over all epochs. A loader that
                cannot skip by index loads and drops those of the current epoch, or all of them if
                it has no length.
            shuffle_seed: with the epoch, it determines the order of PyTorch's random samplers,
                instead of their own or the global generator.

        Raises:
            UsageError: ``CONFIG_INVALID`` for an empty loader or a negative ``start``,
                ``CONFIG_CONFLICT`` if the loader's workers cannot be forked safely.
            SystemExit: the loop would begin after SIGTERM, and the script ignores ``draining``.
        """
        return self._batches_of(self._position.add(loader, start, shuffle_seed))

    def _batches_of(self, reader: Reader[T]) -> Iterator[T]:
        if self._uses_grpc:
            _check_workers(reader.epochs.loader)
        if reader.start is not None and reader.start < 0:
            raise UsageError(Reason.CONFIG_INVALID, f"start is {reader.start}; at least 0")
        if self._is_over():
            if not self.finished:
                self._termination.exit_unless_noticed()
            return
        may_resume = self._has_checkpoints and not self._restores_itself
        with self.paused():  # A stream may take long to reach its place.
            may_resume &= self.settings.data_mode == "shards"
            self._position.begin(reader, self.local_step, may_resume=may_resume)
        with contextlib.closing(self._position.read(reader)) as batches:
            for batch in batches:
                self._probe.fingerprints.on_batch(batch)
                yield batch
                if self._is_over():
                    return

    def _is_over(self) -> bool:
        return self.finished or self._is_draining

    def _looks_complete(self, kind: type[BaseException] | None) -> bool:
        """Whether the code after the ``with`` block could take SIGTERM for the end of training.

        A run without an end can only ever be stopped, so that needs a request for the final model.
        """
        if kind not in (None, StopIteration) or not termination.is_requested() or self.finished:
            return False
        return bool(self.settings.total_global_steps) or self._has_adopted or kind is not None

    def _load_notes(self, notes: LoaderNotes | None, rank: int) -> None:
        if notes is not None and notes.starts:
            own = rank % len(notes.starts)
            self._position.load_note(notes.local_step, Note(notes.starts[own], notes.places[own]))

    @property
    def draining(self) -> bool:
        """True once an operator or SIGTERM has asked this learner to finish its step and leave.

        A script that has seen it gets no ``SystemExit``, and must tell a stop from the end itself.
        """
        is_draining = self._is_draining
        self._termination.is_noticed |= is_draining
        return is_draining

    @abstractmethod
    def paused(self) -> contextlib.AbstractContextManager[None]:
        """Returns a context in which the step timeout does not run."""

    def seed(self, base: int = 0) -> int:
        """Returns a seed for the generators that draw this process's data, from 0 to 2**32 - 1.

        It depends on the shard, the data-parallel rank and the position in the run. Learners
        therefore draw different batches, and a restarted one draws new ones. Call it after
        entering.

        Args:
            base: the experiment's own seed. Each value gives other seeds.
        """
        # A learner that takes over a shard under a new id begins at local step 0 again.
        text = f"{base} {self.shard} {self.rank_shard[0]} {self.local_step} {self.global_step}"
        return int.from_bytes(hashlib.sha256(text.encode()).digest()[:4])

    def record_learning_rate(self, rate: float) -> None:
        """Sets the learning rate that inner steps report from now on, for warnings and plots.

        Without it, they report the rate of the optimizer, if the learner knows one.

        Raises:
            UsageError: ``CONFIG_INVALID`` if the rate is negative or not finite.
        """
        if not 0 <= (rate := float(rate)) < math.inf:
            raise UsageError(
                Reason.CONFIG_INVALID, f"the learning rate is {rate}; give a finite number >= 0"
            )
        self._probe.recorded_rate = rate

    @property
    def progress(self) -> float:
        """The fleet's progress from 0 to 1, for a manual learning-rate schedule.

        Raises:
            UsageError: ``CONFIG_CONFLICT`` if the run has no ``total_global_steps``.
        """
        if not (total := self.settings.total_global_steps):
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                "progress needs a run with an end; set total_global_steps, or write the schedule "
                "over global_step",
            )
        return min(self.global_step / total, 1.0)

    @property
    def rank_shard(self) -> tuple[int, int]:
        """The pair (index, count). With fixed shards, read ``samples[index::count]``."""
        return self.shard, self.settings.num_learners

    @property
    @abstractmethod
    def finished(self) -> bool:
        """True once the run is complete."""

    @property
    @abstractmethod
    def _is_draining(self) -> bool:
        """True once the learner has been asked to leave."""

    @property
    @abstractmethod
    def global_step(self) -> int:
        """Global step of the newest applied update."""

    @property
    @abstractmethod
    def local_step(self) -> int:
        """Inner steps of this learner id, across restarts."""

    @property
    @abstractmethod
    def shard(self) -> int:
        """The learner's data shard."""

    @property
    @abstractmethod
    def settings(self) -> RunSettings:
        """The run's settings."""


def _check_workers(loader: object) -> None:
    """Raises ``CONFIG_CONFLICT`` if gRPC's fork handlers would kill the loader's workers."""
    are_off = os.environ.get("GRPC_ENABLE_FORK_SUPPORT", "").lower() in ("0", "false")
    if are_off or not getattr(loader, "num_workers", 0):
        return
    context = getattr(loader, "multiprocessing_context", None) or multiprocessing
    if context.get_start_method() == "fork":
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            "gRPC's fork handlers are on, as when grpc is imported before Learner, and would kill "
            "this loader's workers; start Python with GRPC_ENABLE_FORK_SUPPORT=0, or give the "
            'loader multiprocessing_context="spawn"',
        )
