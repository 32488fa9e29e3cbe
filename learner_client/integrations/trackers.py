"""Curves of a learner in TensorBoard and Weights & Biases (extras `tensorboard`, `wandb`)."""

from __future__ import annotations

import contextlib
import importlib.util
import logging
import os
from collections.abc import Callable, Collection, Iterator, Mapping
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Final, Self

from decoupled_diloco.errors import Reason, UsageError

if TYPE_CHECKING:
    from learner_client import Island, Learner

_LOG = logging.getLogger(__name__)

_Write = Callable[[Mapping[str, float], int], None]
"""Takes values by name, and the local step."""


class Figures:
    """What a learner knows of its part in the run, as scalars for any logger.

    Args:
        learner: has joined; ratios count from now on.
    """

    def __init__(self, learner: Learner | Island) -> None:
        self._learner = learner
        self._first = learner.status

    def read(self) -> dict[str, float]:
        """Values by name, as listed in docs/integrations.md; asks nobody."""
        first, now = self._first, self._learner.status
        figures: dict[str, float] = {
            "global_step": now.global_step,
            "online": now.online,
            "bytes_up": now.bytes_up,
            "bytes_down": now.bytes_down,
        }
        if (num_rounds := now.global_step - first.global_step) > 0:
            accepted = now.pushes.get("ACCEPTED", 0) - first.pushes.get("ACCEPTED", 0)
            # A push is accepted before its round is heard of.
            figures["participation"] = min(accepted / num_rounds, 1.0)
            num_steps = now.local_step - first.local_step
            figures["measured_h"] = num_steps * len(now.versions) / num_rounds
        return {f"diloco/{name}": float(value) for name, value in figures.items()}


class Trackers:
    """Writes your values and a learner's `Figures` over its local step; a context manager.

    The local step goes on over restarts, and so do the curves. A tracker that fails while it
    writes is given up with a line in the log: training goes on.

    Args:
        learner: has joined.
        kinds: any of ``tensorboard`` and ``wandb``; with none, nothing is imported or written.
        folder: files go into ``tensorboard/<name>/`` and ``wandb/`` within it.
        name: of this learner's curves; usually its id.

    Raises:
        UsageError: as `check_trackers`.
    """

    def __init__(
        self, learner: Learner | Island, kinds: Collection[str], *, folder: Path, name: str
    ) -> None:
        check_trackers(kinds)
        self._learner = learner
        self._figures = Figures(learner)
        with contextlib.ExitStack() as stack:
            self._writers = {
                kind: stack.enter_context(_OPENERS[kind](folder, learner.settings.run_id, name))
                for kind in dict.fromkeys(kinds)
            }
            self._open = stack.pop_all()

    def log(self, **values: float) -> None:
        """Queues one point of every curve, ``values`` as ``train/<key>``; after a step."""
        if not self._writers:
            return
        point = {f"train/{key}": value for key, value in values.items()} | self._figures.read()
        for kind, write in list(self._writers.items()):
            try:
                write(point, self._learner.local_step)
            except Exception:
                _LOG.exception("the tracker %s is given up; training goes on", kind)
                del self._writers[kind]

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        try:
            self._open.__exit__(kind, error, traceback)  # W&B tells a crash from an end by it
        except Exception:
            _LOG.exception("a tracker could not write its last points")


def check_trackers(kinds: Collection[str]) -> None:
    """Refuses trackers that cannot be had, without importing any.

    Raises:
        UsageError: ``CONFIG_INVALID`` for one that is unknown or not installed.
    """
    for kind in kinds:
        if kind not in _OPENERS:
            raise UsageError(
                Reason.CONFIG_INVALID, f"tracker is {kind!r}; one of {', '.join(_OPENERS)}"
            )
        spec = importlib.util.find_spec(kind)
        if spec is None or spec.origin is None:  # a folder of its logs passes for a package
            raise UsageError(
                Reason.CONFIG_INVALID,
                f"the tracker {kind} is not installed: pip install {kind}",
            )


@contextlib.contextmanager
def _tensorboard(folder: Path, run_id: str, name: str) -> Iterator[_Write]:
    from torch.utils.tensorboard import SummaryWriter

    # A full queue would hold the training thread; the default is one step long.
    with SummaryWriter(folder / "tensorboard" / name, max_queue=10_000, flush_secs=10) as writer:

        def write(values: Mapping[str, float], step: int) -> None:
            for key, value in values.items():
                writer.add_scalar(key, value, step)

        yield write


@contextlib.contextmanager
def _wandb(folder: Path, run_id: str, name: str) -> Iterator[_Write]:
    import wandb

    folder.mkdir(parents=True, exist_ok=True)
    with wandb.init(
        dir=folder,
        project=os.environ.get("WANDB_PROJECT", "decoupled-diloco"),
        mode=os.environ.get("WANDB_MODE", "offline"),
        group=run_id,
        name=name,
        reinit="create_new",
    ) as run:
        yield lambda values, step: run.log(dict(values), step=step)


_OPENERS: Final = {"tensorboard": _tensorboard, "wandb": _wandb}
