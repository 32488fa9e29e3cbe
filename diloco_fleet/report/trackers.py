"""Sends a run's curves to TensorBoard and Weights & Biases."""

import contextlib
import os
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from itertools import groupby
from pathlib import Path
from typing import Final

from decoupled_diloco.values.curves import Curves
from learner_client.integrations.trackers import check_trackers

_Write = Callable[[Mapping[str, float], int], None]
"""Writes named values at a global step, which may be lower than that of the call before."""

_NAME: Final = "fleet"


def send_curves(polls: Iterable[Curves], kinds: Collection[str], folder: Path, run_id: str) -> None:
    """Sends each point once, against its global step.

    After a restore has cut the curves, they are sent again: TensorBoard then drops the earlier
    points, and W&B, which cannot, gets a new run in the same group.

    Args:
        polls: the curves of a run, as they grow.
        kinds: any of ``tensorboard`` and ``wandb``.
        folder: parent of the output folders ``tensorboard/fleet/`` and ``wandb/``.
        run_id: names the group in W&B.

    Raises:
        UsageError: as `check_trackers`.
    """
    check_trackers(kinds)
    openers = [_OPENERS[kind] for kind in dict.fromkeys(kinds)]
    for _, since_restore in groupby(filter(None, polls), key=lambda x: x.restored_term):
        # Closed without the exception, because W&B would take Ctrl-C for a crash.
        with contextlib.closing(contextlib.ExitStack()) as stack:
            writers = [stack.enter_context(x(folder, run_id)) for x in openers]
            for global_step, values in _new_rows(since_restore):
                for write in writers:
                    write(values, global_step)


def _new_rows(polls: Iterable[Curves]) -> Iterator[tuple[int, dict[str, float]]]:
    sent: dict[str, int] = {}
    for curves in polls:
        tagged = {f"evaluation/{name}": curve for name, curve in curves.evaluations.items()}
        rows = defaultdict[int, dict[str, float]](dict)
        for tag, curve in (tagged | {"train/loss": curves.training}).items():
            for point in curve:
                if point.global_step > sent.get(tag, -1):
                    rows[point.global_step] |= {tag: point.value, "tokens": point.num_tokens}
                    sent[tag] = point.global_step
        yield from sorted(rows.items())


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
