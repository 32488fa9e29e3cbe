"""Reads the stores and snapshots of earlier releases.

Their readers refuse unknown keys and formats, which explains two choices in today's files. A
branch's inherited tokens lie beside its parent, because release 0.4.0 would refuse them within it.
A snapshot that shards wrote has a format of its own, because release 0.2.0 cannot restore it.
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
    """Returns the stores that may describe the run of a snapshot of release 0.1.0, which does not.

    The folder of snapshots lies in such a store, or beside one that has one of the ``names``.
    """
    above = snapshot.resolve().parent.parent
    return [above, *(above / name for name in names)]
