"""How much a tape records."""

from __future__ import annotations

from typing import Final

TAPE_LEVELS: Final = ("off", "on", "full")
TAPE_HELP: Final = (
    "on: record what an exact replay needs; full: also record every input of the core, which "
    "is many times larger; off: record no tape"
)
