"""Calls that a synchronizer of an earlier release may not know.

The abilities that a synchronizer announces are decoded once per join, into the `Grant`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from decoupled_diloco.errors import DilocoError, Reason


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
