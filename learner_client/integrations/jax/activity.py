"""Shows the watchdog that a JAX loop is working, for example on a long evaluation."""

from __future__ import annotations

import time
import weakref
from typing import Final

import jax

_LOOK_EVERY_S: Final = 0.05
"""A look lists all arrays of the process, and holds the GIL meanwhile."""


class NewArrays:
    """Notices the results of computations. A compiled function leaves no frame on the stack."""

    def __init__(self) -> None:
        self._seen = weakref.WeakValueDictionary[int, jax.Array]()
        self._next_look_at = 0.0

    def have_appeared(self) -> bool:
        """Whether an array exists that did not at the last look."""
        if time.monotonic() < self._next_look_at:
            return False
        new = {id(x): x for x in jax.live_arrays() if id(x) not in self._seen}
        self._seen.update(new)
        self._next_look_at = time.monotonic() + _LOOK_EVERY_S
        return bool(new)
