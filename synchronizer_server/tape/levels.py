"""How much a tape records."""

from typing import Final

TAPE_LEVELS: Final = ("off", "on", "full")
