"""Checks that the norms of a fragment fit into a command to a shard."""

from __future__ import annotations

from typing import Final

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.layout import Layout, Role
from decoupled_diloco.rpc.channel import MAX_MESSAGE_BYTES
from decoupled_diloco.settings import RunSettings
from synchronizer_server.merge.accumulate import MergeMethod
from synchronizer_server.merge.units import Granularity, units_of

_MAX_SQUARES: Final = (MAX_MESSAGE_BYTES - 1024) // 8
"""The fp64 values that a command holds beside its other fields."""


def check_norms_fit(layout: Layout, settings: RunSettings) -> None:
    """Raises UsageError CONFIG_CONFLICT if a fragment has too many rows for RDA on shards."""
    if settings.merge != MergeMethod.RDA or settings.granularity != Granularity.ROW:
        return
    for fragment in layout.fragments:
        count = len(units_of(fragment.pieces, Granularity.ROW).ends)
        if fragment.role is not Role.EMBEDDING and count > _MAX_SQUARES:
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                f"with granularity row, fragment {fragment.index} needs {count:,} norms, but "
                f"shards exchange at most {_MAX_SQUARES:,}; use more fragments, granularity "
                "tensor, or no shards",
            )
