"""Bounds of counters that come from outside: what can be, and what leaves room to go on from."""

from __future__ import annotations

from typing import Final

MAX_COUNT: Final = 2**53
"""Steps, terms and tokens above that cannot be, and no record could keep their sums."""

MOST_STEPS: Final = 2**52
"""The highest local step that anybody goes on from. A counter that is remembered is handed back and
counted up: one without room above it would have every later message refused."""
