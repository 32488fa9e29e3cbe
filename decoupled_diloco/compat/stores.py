"""Reads the stores and snapshots of earlier releases.

Their readers refuse unknown keys and formats, which explains two choices in today's files. A
branch's inherited tokens are stored next to the key ``parent``, because release 0.4.0 would refuse
them inside it. A snapshot that shards wrote has a format of its own, because release 0.2.0 cannot
restore it.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Any


def upgrade_fragment_log(item: dict[str, Any]) -> None:
    """Turns a fragment's file in a record of release 0.1.0 into a checkpoint with an empty log."""
    if set(item) == {"term", "global_step", "num_bytes", "sha256"}:
        item.update(checksum=item.pop("sha256"), log=[])


def stores_near(snapshot: Path, names: Iterable[str]) -> list[Path]:
    """Returns the stores that may hold the description that a snapshot of release 0.1.0 lacks.

    The folder of snapshots is either inside its store, or next to a store with one of ``names``.
    """
    above = snapshot.resolve().parent.parent
    return [above, *(above / name for name in names)]
