"""Turns the parts of stores and snapshots that earlier releases wrote into today's form."""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any


def upgrade_entry_header(facts: Mapping[str, Any]) -> Mapping[str, Any]:
    """Names the rule in a log entry. Up to release 0.8.0, CGAD's numbers had a key of their own."""
    return {**facts, "rule": "cgad", "numbers": facts["adam"]} if "adam" in facts else facts


def stores_near(snapshot: Path, names: Iterable[str]) -> list[Path]:
    """Returns the stores that may hold the description that a snapshot of release 0.1.0 lacks.

    The folder of snapshots is either inside its store, or next to a store with one of ``names``.
    """
    above = snapshot.resolve().parent.parent
    return [above, *(above / name for name in names)]
