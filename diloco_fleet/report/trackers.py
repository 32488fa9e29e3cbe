"""Sends a run's curves to TensorBoard and Weights & Biases."""

import contextlib
import os
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping
from pathlib import Path
from typing import Final

from decoupled_diloco.values.curves import Curves
from learner_client.integrations.trackers import check_trackers

_Write = Callable[[Mapping[str, float], int], None]
"""Writes named values at a global step, which may be lower than that of the call before."""

_NAME: Final = "fleet"


class CurveTrackers:
    """Sends each point once, against its global step. The caller must close it.

    After a restore has cut the curves, they are sent again: TensorBoard then drops the earlier
    points, and W&B, which cannot, gets a new run in the same group.

    Args:
        kinds: any of ``tensorboard`` and ``wandb``.
        folder: parent of the output folders ``tensorboard/fleet/`` and ``wandb/``.
        run_id: names the group in W&B.

    Raises:
        UsageError: as `check_trackers`.
    """

    def __init__(self, kinds: Collection[str], folder: Path, run_id: str) -> None:
        check_trackers(kinds)
        self._openers = [_OPENERS[kind] for kind in dict.fromkeys(kinds)]
        self._folder = folder
        self._run_id = run_id
        self._open = contextlib.ExitStack()
        self._writers: list[_Write] = []
        self._restored_term: int | None = None
        self._sent: dict[str, int] = {}

    def send(self, curves: Curves) -> None:
        """Sends the points that are newer than those of the last call."""
        if not curves:
            return
        if curves.restored_term != self._restored_term:
            self.close()
            self._writers = [
                self._open.enter_context(x(self._folder, self._run_id)) for x in self._openers
            ]
            self._restored_term = curves.restored_term
            self._sent = {}
        tagged = {f"evaluation/{name}": curve for name, curve in curves.evaluations.items()}
        rows = defaultdict[int, dict[str, float]](dict)
        for tag, curve in (tagged | {"train/loss": curves.training}).items():
            for point in curve:
                if point.global_step > self._sent.get(tag, -1):
                    rows[point.global_step] |= {tag: point.value, "tokens": point.num_tokens}
                    self._sent[tag] = point.global_step
        for global_step in sorted(rows):
            for write in self._writers:
                write(rows[global_step], global_step)

    def close(self) -> None:
        """Writes what is still queued."""
        self._open.close()


@contextlib.contextmanager
def _tensorboard(folder: Path, run_id: str) -> Iterator[_Write]:
    from torch.utils.tensorboard import SummaryWriter

    with SummaryWriter(folder / "tensorboard" / _NAME, purge_step=0, flush_secs=10) as writer:

        def write(values: Mapping[str, float], global_step: int) -> None:
            for tag, value in values.items():
                # TensorBoard takes a lower step of one tag for a restart, and evaluations lag.
                if tag != "tokens" or "train/loss" in values:
                    writer.add_scalar(tag, value, global_step)

        yield write


@contextlib.contextmanager
def _wandb(folder: Path, run_id: str) -> Iterator[_Write]:
    import wandb

    with wandb.init(
        dir=folder,
        project=os.environ.get("WANDB_PROJECT", "decoupled-diloco"),
        mode=os.environ.get("WANDB_MODE", "offline"),
        group=run_id,
        name=_NAME,
        reinit="create_new",
    ) as run:
        # W&B's own step must rise, and an evaluation arrives after later training losses.
        run.define_metric("*", step_metric="global_step")
        yield lambda values, global_step: run.log({**values, "global_step": global_step})


_OPENERS: Final = {"tensorboard": _tensorboard, "wandb": _wandb}
