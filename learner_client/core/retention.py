"""Decides which of a learner's steps an update keeps.

Work stays with its learner until it has left in a push. An update therefore makes the fragment
``(now - reference) + published``:

- If no push has left since the last update, or the leader has dropped them all, the reference is
  the published copy that was written last. All the work then goes into the next push.
- Otherwise it is the newest copy that has left. A push whose answer is lost counts as merged, so no
  step can reach the model twice.

Without a reference, the update overwrites the fragment.
"""

from __future__ import annotations

from typing import Generic, TypeVar

T = TypeVar("T")


class Retention(Generic[T]):
    """The pushes since each fragment's last update, and the newest one's copy. Not thread-safe."""

    def __init__(self) -> None:
        self._copies: dict[int, T] = {}
        self._num_open: dict[int, int] = {}
        """By fragment, the pushes that may be merged. It lacks those whose past is unknown."""

    def __len__(self) -> int:
        return len(self._copies)

    def on_pushed(self, fragment: int, copy: T | None) -> None:
        """Records that a push leaves. ``copy`` is None if it is not retained."""
        assert fragment not in self._copies, "every pull first drops the earlier copy"
        if copy is not None:
            self._copies[fragment] = copy
        if fragment in self._num_open:
            self._num_open[fragment] += 1

    def on_dropped(self, fragment: int) -> None:
        """Records that no round merges one of the pushes since the fragment's last update."""
        if fragment in self._num_open:
            self._num_open[fragment] -= 1

    def on_updated(self, fragment: int) -> None:
        """Records that an update was written."""
        self._num_open[fragment] = 0

    def distrust(self, fragment: int) -> None:
        """Lets the fragment's next update keep no work that precedes the retained copy."""
        self._num_open.pop(fragment, None)

    def is_unpushed(self, fragment: int) -> bool:
        """Whether all work since the fragment's last update is known to be unmerged."""
        return self._num_open.get(fragment) == 0

    def copy_of(self, fragment: int) -> T | None:
        """Returns a fragment's retained copy."""
        return self._copies.get(fragment)

    def drop(self, fragment: int) -> T | None:
        """Forgets a fragment's copy, and returns it."""
        return self._copies.pop(fragment, None)
