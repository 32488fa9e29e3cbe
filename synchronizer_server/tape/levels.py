"""How much a tape records."""

from __future__ import annotations

from typing import Final

TAPE_LEVELS: Final = ("off", "on", "full")
