"""Frees the learner's buffers in the forked workers of a ``DataLoader``.

A fork keeps every page that its parent overwrites later, which soon amounts to a stale copy of the
model. ``MADV_DONTFORK`` would remove the buffers from every fork, even one that saves
``learner.state_dict()``. So only a loader's worker frees them, and only the buffers that the script
cannot refer to.
"""

from __future__ import annotations

import multiprocessing
import multiprocessing.util
from typing import Final

from decoupled_diloco import memory
from decoupled_diloco.errors import Reason, UsageError

_WORKER_MODULES: Final = ("torch.utils.data._utils.worker", "torchdata.stateful_dataloader.worker")


class _Process:
    """Whether this process's workers may discard its buffers, and its own count of discards."""

    may_discard = True
    num_discards = 0

    def after_fork(self) -> None:
        # If a library renames one of these, its workers merely keep the memory.
        target = getattr(multiprocessing.current_process(), "_target", None)
        if self.may_discard and getattr(target, "__module__", None) in _WORKER_MODULES:
            self.num_discards += 1
            memory.discard_private()


_PROCESS: Final = _Process()
multiprocessing.util.register_after_fork(_PROCESS, _Process.after_fork)


def keep_buffers_in_workers() -> None:
    """Declares that the script's own code is given buffers, which a worker may then read."""
    _PROCESS.may_discard = False


class BufferGuard:
    """Keeps a worker from reading the buffers of a learner that it has inherited."""

    def __init__(self) -> None:
        self._num_discards = _PROCESS.num_discards

    def check(self) -> None:
        """Raises ``UsageError`` if the buffers have been discarded since this guard was made."""
        if self._num_discards != _PROCESS.num_discards:
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                "a DataLoader's worker does not have the learner's copies of the model; call the "
                "learner from the training loop, and not from a dataset or collate_fn",
            )
