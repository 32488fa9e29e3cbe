"""Makes up for what the leader of an earlier release lacks.

The abilities that a leader announces are decoded once per join, into the ``Grant``. Others need no
code, because a missing field reads as empty: the run's origin before release 0.3.0, the progress of
a seed before 0.5.0, and that of a load before 0.6.0.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from decoupled_diloco.compat.wire import MAX_PLAIN_TENSORS
from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.settings import RunSettings

NO_CURVES: Final = "the synchronizer keeps no curves before release 0.6.0; upgrade it"


@contextmanager
def if_implemented(otherwise: Callable[[], None] = lambda: None) -> Iterator[None]:
    """Leaves the block and calls ``otherwise`` if the synchronizer lacks an RPC.

    The answer is not remembered, because a failover may reach an upgraded synchronizer.
    """
    try:
        yield
    except DilocoError as error:
        if error.reason is not Reason.UNIMPLEMENTED:
            raise
        otherwise()


def check_reads_packed_tensors(error: DilocoError, address: str) -> None:
    """Raises ``LAYOUT_IMPOSSIBLE`` if a join failed because its list of tensors was packed.

    A leader before release 0.3.0 sees an empty list, which only its message gives away.
    """
    if "no trainable tensors" in error.message:
        raise UsageError(
            Reason.LAYOUT_IMPOSSIBLE,
            f"the limit of synchronizers before release 0.3.0 is {MAX_PLAIN_TENSORS:,} "
            f"tensors; upgrade the one at {address}",
        ) from None


def is_unmarked_end(settings: RunSettings, *, global_step: int, num_tokens: int) -> bool:
    """Whether a leader before release 0.5.0, which counts no tokens either, has ended the run."""
    return not num_tokens and 0 < settings.total_global_steps <= global_step


def has_refused_curve_names(error: DilocoError) -> bool:
    """Whether an evaluation may have failed because release 0.6.0 had no room for its names."""
    return error.reason is Reason.CONFIG_INVALID
