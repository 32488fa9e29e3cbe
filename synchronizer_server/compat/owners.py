"""Keeps deployments with the *owners* of release 0.1.0 running. Shards have replaced them.

The leader now does an owner's work. An old owner is turned away so that it keeps waiting, an
upgraded one only answers health checks, and old clients see the shards as owners.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Protocol

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Layout, Share
from decoupled_diloco.v1.admin_pb2 import OwnerStatus

IDLE_WARNING: Final = (
    "`diloco-synchronizer own` is deprecated, and this process only answers health checks: the "
    "leader does its work. To scale out, run shards; see docs/scale-out.md"
)


class _Shard(Protocol):
    number: int
    address: str
    num_rounds: int
    num_relayed: int

    @property
    def is_connected(self) -> bool: ...


def owner_refusal() -> DilocoError:
    """Returns the answer to an owner, which retries after this reason instead of exiting."""
    return DilocoError(
        Reason.NOT_LEADING,
        "this synchronizer needs no owners; stop this one, and see docs/scale-out.md",
    )


def shards_as_owners(shards: Sequence[_Shard], layout: Layout | None) -> list[OwnerStatus]:
    """Describes the connected ones among all shards of a synchronizer."""
    if layout is None:
        return []
    fragments = range(layout.num_fragments)
    return [
        OwnerStatus(
            address=x.address,
            fragments=[p for p in fragments if Share(x.number, len(shards)).range_of(layout, p)],
            num_rounds=x.num_rounds,
            num_relayed=x.num_relayed,
        )
        for x in shards
        if x.is_connected
    ]
