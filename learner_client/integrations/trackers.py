"""Logs a learner to TensorBoard and Weights & Biases (extras `tensorboard` and `wandb`)."""

from __future__ import annotations

import contextlib
import hashlib
import importlib.util
import logging
import os
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Self

from decoupled_diloco.errors import invalid

if TYPE_CHECKING:
    from torch import Tensor

    from learner_client import Island, Learner

_LOG = logging.getLogger(__name__)

_WANDB_IDENTITY: Final = ("WANDB_RUN_ID", "WANDB_RESUME", "WANDB_RESUME_FROM", "WANDB_FORK_FROM")
"""Variables by which the user chooses the W&B run."""

_WANDB_RESUMES_OFFLINE: Final = (0, 32)
"""This release is known to record ``resume`` offline. Without that, parts with one id replace each
other at ``wandb sync``, so each process then gets a run of its own."""

_Write = Callable[[Mapping[str, float], int], None]
"""Writes named values at a local step."""


class Figures:
    """The statistics of a learner that has joined, for any logger. Ratios count from now on."""

    def __init__(self, learner: Learner | Island) -> None:
        self._learner = learner
        self._first_status = learner.status

    def read(self) -> dict[str, float]:
        """Returns the learner's current figures by name, without a network call."""
        first = self._first_status
        now = self._learner.status
        figures: dict[str, float] = {
            "global_step": now.global_step,
            "online": now.online,
            "bytes_up": now.bytes_up,
            "bytes_down": now.bytes_down,
        }
        if (num_rounds := now.global_step - first.global_step) > 0:
            accepted = now.pushes.get("ACCEPTED", 0) - first.pushes.get("ACCEPTED", 0)
            # The fraction of rounds to which this learner has contributed. It hears that a push is
            # accepted before it hears of the round's end, so the ratio can exceed 1.
            figures["participation"] = min(accepted / num_rounds, 1.0)
            num_steps = now.local_step - first.local_step
            # A round (global step) merges one fragment of the model. H is the local steps between
            # two merges of the same fragment.
            num_fragments = len(now.versions)
            figures["measured_h"] = num_steps * num_fragments / num_rounds
        return {f"diloco/{name}": float(value) for name, value in figures.items()}


class Trackers:
    """A context manager that logs your values and a learner's `Figures` against the local step.

    The local step continues across restarts, and so do the curves. If a tracker fails, the error is
    logged and training continues without that tracker.

    Args:
        learner: a learner that has joined.
        kinds: any of ``tensorboard`` and ``wandb``. If empty, nothing is imported or written.
        folder: parent of the output folders ``tensorboard/<name>/`` and ``wandb/``.
        name: name of this learner's curves, usually its id.

    Raises:
        UsageError: as `check_trackers`.
    """

    def __init__(
        self, learner: Learner | Island, kinds: Collection[str], *, folder: Path, name: str
    ) -> None:
        from learner_client.step.readings import LateNumber  # The launcher has no need of torch.

        check_trackers(kinds)
        self._learner = learner
        self._figures = Figures(learner)
        self._late_numbers = defaultdict[str, LateNumber](LateNumber)
        with contextlib.ExitStack() as stack:
            self._writers = {
                kind: stack.enter_context(_OPENERS[kind](folder, learner, name))
                for kind in dict.fromkeys(kinds)
            }
            self._open = stack.pop_all()

    def log(self, **values: float | Tensor) -> None:
        """Queues one point of every curve, with ``values`` as ``train/<key>``. Call it per step.

        A tensor on a GPU is read and logged by the next call, so that the GPU does not idle.
        """
        if not self._writers:
            return
        on_device = [key for key, value in values.items() if not getattr(value, "is_cpu", True)]
        known: dict[str, Any] = dict(values)
        for key in {*self._late_numbers, *on_device}:
            known[key] = self._late_numbers[key].read(values.get(key))
        point = {f"train/{key}": x for key, x in known.items() if x is not None}
        point |= self._figures.read()
        for kind, write in list(self._writers.items()):
            try:
                write(point, self._learner.local_step)
            except Exception:
                _LOG.exception("the tracker %s failed and is disabled; training continues", kind)
                del self._writers[kind]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: Any) -> None:  # noqa: ANN401
        try:
            # W&B uses the exception to mark the run as crashed.
            self._open.__exit__(*exc_info)
        except Exception:
            _LOG.exception("a tracker could not write its last points")


def check_trackers(kinds: Collection[str]) -> None:
    """Checks that the trackers are available, without importing them.

    Raises:
        UsageError: ``CONFIG_INVALID`` for one that is unknown or not installed.
    """
    for kind in kinds:
        if kind not in _OPENERS:
            raise invalid(f"tracker is {kind!r}; one of {', '.join(_OPENERS)}")
        spec = importlib.util.find_spec(kind)
        # A log folder of the same name looks like a namespace package.
        if spec is None or spec.origin is None:
            raise invalid(f"the tracker {kind} is not installed: pip install {kind}")


@contextlib.contextmanager
def _open_tensorboard(folder: Path, learner: Learner | Island, name: str) -> Iterator[_Write]:
    from torch.utils.tensorboard import SummaryWriter

    # A full queue would block the training thread, and the default holds only one step.
    with SummaryWriter(folder / "tensorboard" / name, max_queue=10_000, flush_secs=10) as writer:

        def write(values: Mapping[str, float], step: int) -> None:
            for key, value in values.items():
                writer.add_scalar(key, value, step)

        yield write


@contextlib.contextmanager
def _open_wandb(folder: Path, learner: Learner | Island, name: str) -> Iterator[_Write]:
    import wandb

    folder.mkdir(parents=True, exist_ok=True)
    options: dict[str, Any] = {
        "dir": folder,
        "project": os.environ.get("WANDB_PROJECT", "decoupled-diloco"),
        "mode": os.environ.get("WANDB_MODE", "offline"),
        "group": learner.settings.run_id,
        "name": name,
        "reinit": "create_new",
    }
    release = tuple(map(int, wandb.__version__.split(".")[:2]))
    can_resume = options["mode"] != "offline" or release >= _WANDB_RESUMES_OFFLINE
    resumed = _wandb_identity(learner, name) if can_resume else {}
    _warn_of_shared_id(learner, name, options["mode"])
    try:
        run = wandb.init(**options, **resumed)
    except wandb.Error as error:
        if not resumed:
            raise
        # W&B refuses the id of a deleted run for ever, so no restart would help.
        _LOG.warning("the W&B run %s cannot be continued, so one begins: %s", resumed["id"], error)
        run = wandb.init(**options)
    with run:
        yield lambda values, step: run.log(dict(values), step=step)


def _warn_of_shared_id(learner: Learner | Island, name: str, mode: str) -> None:
    """Warns if the user's id may be another learner's too, which no learner can find out."""
    given = os.environ.get("WANDB_RUN_ID")
    has_peers = learner.settings.num_learners > 1 or learner.shard > 0
    if given and has_peers and name not in given and mode in ("offline", "online"):
        _LOG.warning(
            "WANDB_RUN_ID is %s. If other learners have it too, their curves replace each other; "
            "unset it, or put each learner's name in its id, as in %s-%s",
            given,
            given,
            name,
        )


def _wandb_identity(learner: Learner | Island, name: str) -> dict[str, Any]:
    """Returns the arguments by which all processes of a learner write to one W&B run.

    W&B drops points below its highest step, so a restore from a snapshot begins another run.

    The result is empty if the training run has no id, or the user has chosen the W&B run.
    """
    origin = learner.trainer_record.origin
    if not origin.run_uid or any(map(os.environ.get, _WANDB_IDENTITY)):
        return {}
    digest = hashlib.sha256(f"{origin.run_uid} {origin.restored_term} {name}".encode())
    return {"id": digest.hexdigest()[:16], "resume": "allow"}


_OPENERS: Final = {"tensorboard": _open_tensorboard, "wandb": _open_wandb}
