"""Decides which updates keep the steps that a learner has trained since its push.

Such an update makes the fragment ``(now - pushed) + published``. No step can reach the model twice,
because ``pushed`` is always the newest copy of the fragment that has left the learner, and no
update or reset has been written since it was made.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Generic, TypeVar

from decoupled_diloco.values.versions import Version

T = TypeVar("T")


@dataclass(slots=True)
class _Retained(Generic[T]):
    copy: T
    term: int
    global_step: int
    is_accepted: bool = False


class Retention(Generic[T]):
    """The pushed copies that wait for their updates, at most one per fragment. Not thread-safe."""

    def __init__(self) -> None:
        self._retained: dict[int, _Retained[T]] = {}

    def __len__(self) -> int:
        return len(self._retained)

    def add(self, fragment: int, copy: T, *, term: int, global_step: int) -> None:
        """Retains the copy that answers a round's pull."""
        assert fragment not in self._retained, "every pull first drops the earlier copy"
        self._retained[fragment] = _Retained(copy, term, global_step)

    def on_accepted(self, fragment: int, copy: T, *, term: int, global_step: int) -> None:
        """Records that a round has accepted exactly this copy."""
        retained = self._of_round(fragment, term, global_step)
        if retained is not None and retained.copy is copy:
            retained.is_accepted = True

    def merged_into(self, fragment: int, version: Version) -> T | None:
        """Returns the retained copy if the round that made a version is known to have merged it."""
        retained = self._of_round(fragment, version.term, version.global_step)
        return retained.copy if retained is not None and retained.is_accepted else None

    def drop(self, fragment: int) -> T | None:
        """Forgets a fragment's copy, and returns it."""
        retained = self._retained.pop(fragment, None)
        return None if retained is None else retained.copy

    def _of_round(self, fragment: int, term: int, global_step: int) -> _Retained[T] | None:
        retained = self._retained.get(fragment)
        if retained is None or (retained.term, retained.global_step) != (term, global_step):
            return None
        return retained
