"""The fragment states that a standby keeps in memory, so that a failover need not load them."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from decoupled_diloco.outer import FragmentState
from decoupled_diloco.values.versions import Version


class WarmStates:
    """The newest received state of each fragment.

    A new state replaces the old one at once, before its record is complete, so catching up never
    holds a second copy of the model. If that record never arrives, the store still has the old one.

    Args:
        read: rebuilds a version of a fragment from the store.

    Attributes:
        unusable: fragments to which a log entry could not be applied. The leader is asked for
            their whole states, since the same entry would fail again.
    """

    def __init__(self, read: Callable[[int, Version], FragmentState]) -> None:
        self._read = read
        self._states: dict[int, tuple[Version, FragmentState]] = {}
        self.unusable: set[int] = set()

    def put(self, fragment: int, version: Version, state: FragmentState) -> None:
        """Replaces the state of a fragment."""
        self._states[fragment] = (version, state)

    def distrust(self, fragment: int) -> None:
        """Drops the state of a fragment, and marks the fragment as `unusable`."""
        self._states.pop(fragment, None)
        self.unusable.add(fragment)

    def take_all(self, versions: Sequence[Version]) -> dict[int, FragmentState]:
        """Returns one version of every fragment, as `get` does, and keeps no state."""
        try:
            return {fragment: self.get(fragment, x) for fragment, x in enumerate(versions)}
        finally:
            self._states.clear()

    def get(self, fragment: int, version: Version) -> FragmentState:
        """Returns a version of a fragment. Raises as `DiskStore.state_at` if it is not here."""
        held = self._states.get(fragment)
        if held is None or version != held[0]:
            self._states.pop(fragment, None)  # frees its memory before the read
            held = self._states[fragment] = (version, self._read(fragment, version))
        return held[1]
