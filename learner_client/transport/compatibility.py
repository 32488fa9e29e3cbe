"""Calls that a synchronizer of an earlier release may not know.

The abilities that a synchronizer announces are decoded once per join, into the `Grant`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.v1 import synchronizer_pb2, types_pb2


def stripe_probe() -> synchronizer_pb2.WatchRequest:
    """Returns a request for the number of connections that the synchronizer allows."""
    # Release 0.1.0 takes this for the fetch of an unknown update, and sends nothing.
    return synchronizer_pb2.WatchRequest(
        watcher_id="probe", fetch=types_pb2.UpdateName(), asks_for_stripes=True
    )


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
