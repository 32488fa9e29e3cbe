"""Undoes the changes that an iteration has made to a script's sampler, stream or loader."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final

import numpy as np

_MAX_ITEMS: Final = 1 << 16
"""A longer container is data rather than a position."""


class SavedAttributes:
    """The attributes of some objects, with the contents of their containers and generators."""

    def __init__(self, owners: Iterable[object] = ()) -> None:
        dicts = [vars(x) for x in owners if hasattr(x, "__dict__")]
        values = [*dicts, *(value for each in dicts for value in each.values())]
        self._undos = [undo for value in values if (undo := _make_undo(value))]

    def restore(self) -> None:
        """Restores them in place, since the script may hold the same containers."""
        for undo in self._undos:
            undo()


def _make_undo(value: Any) -> Callable[[], object] | None:  # noqa: ANN401 - any attribute
    """Returns a function that resets a generator or a small container to its present state."""
    if type(value) is random.Random:
        return partial(value.setstate, value.getstate())
    if isinstance(value, np.random.RandomState):
        return partial(value.set_state, value.get_state(legacy=False))
    if isinstance(value, np.random.Generator):
        return partial(setattr, value.bit_generator, "state", value.bit_generator.state)
    if type(value) in (list, deque, dict, set) and len(value) <= _MAX_ITEMS:
        return partial(_refill, value, value.copy())
    return None


def _refill(container: Any, items: Any) -> None:  # noqa: ANN401 - any of those containers
    if isinstance(container, dict):
        # It may be an object's `__dict__`, which another thread reads, so it is never cleared.
        container.update(items)
        for key in container.keys() - items.keys():
            del container[key]
    else:
        container.clear()
        (container.update if isinstance(container, set) else container.extend)(items)
