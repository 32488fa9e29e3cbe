"""Updates that wait for the next inner-step boundary."""

from __future__ import annotations

from typing import Generic, TypeVar

T = TypeVar("T")


class PendingUpdates(Generic[T]):
    """Updates in order of arrival, at most one per fragment.

    An update holds its whole fragment, so a newer one replaces the older one and moves to the
    end. This bounds memory however long a step takes.
    """

    def __init__(self) -> None:
        self._items: dict[int, T] = {}

    def __len__(self) -> int:
        return len(self._items)

    def offer(self, fragment: int, item: T) -> None:
        """Adds an update of ``fragment``."""
        self._items.pop(fragment, None)
        self._items[fragment] = item

    def take(self) -> list[T]:
        """Removes and returns all updates, in the order in which they are to be applied."""
        items = list(self._items.values())
        self._items.clear()
        return items
