"""Any loader, pass after pass."""

from __future__ import annotations

import contextlib
import itertools
import multiprocessing
import os
from collections.abc import Iterable, Iterator, Sized
from typing import TypeVar

from decoupled_diloco.errors import Reason, UsageError

T = TypeVar("T")


def passes(loader: Iterable[T], start: int) -> Iterator[T]:
    """The batches of all passes from number ``start`` on; see ``Learner.batches``."""
    if start < 0:
        raise UsageError(Reason.CONFIG_INVALID, f"start is {start}; at least 0")
    if isinstance(loader, Iterator):
        return itertools.islice(loader, start, None)
    epoch = 0
    with contextlib.suppress(TypeError):  # a DataLoader over a stream has __len__ and no length
        if isinstance(loader, Sized) and len(loader):
            epoch, start = divmod(start, len(loader))
    return itertools.islice(_from_epoch(loader, epoch), start, None)


def check_workers(loader: object) -> None:
    """Refuses, with ``CONFIG_CONFLICT``, a loader whose workers gRPC's fork handlers would kill."""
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


def _from_epoch(loader: Iterable[T], first: int) -> Iterator[T]:
    parts = [getattr(loader, name, None) for name in ("dataset", "sampler", "batch_sampler")]
    for epoch in itertools.count(first):
        for part in (loader, *parts, getattr(parts[-1], "sampler", None)):
            if set_epoch := getattr(part, "set_epoch", None):
                set_epoch(epoch)
        is_empty = True
        for batch in loader:
            is_empty = False
            yield batch
        # The first may be empty for a loader that was restored at the end of a pass.
        if is_empty and epoch > first:
            raise UsageError(
                Reason.CONFIG_INVALID,
                "a pass over the loader gave no batch; check its data, batch_size and drop_last",
            )
