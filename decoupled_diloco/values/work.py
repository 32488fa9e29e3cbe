"""The totals of the leader's account of work."""

from typing import NamedTuple


class Work(NamedTuple):
    """What became of a learner's tokens. Except in ``trained``, each counts once per fragment.

    Attributes:
        trained: tokens of its inner steps.
        merged: tokens in committed pushes.
        overwritten: tokens that updates replaced after the ordinary delay.
        discarded: tokens lost to longer delays, missed rounds and crashes.
    """

    trained: int = 0
    merged: int = 0
    overwritten: int = 0
    discarded: int = 0

    @property
    def settled(self) -> int:
        """The tokens that are merged, overwritten or discarded."""
        return self.merged + self.overwritten + self.discarded

    @property
    def merged_share(self) -> float | None:
        """The share of the settled tokens that reached the model; None if there are none."""
        return self.merged / self.settled if self.settled else None

    def since(self, earlier: Work) -> Work:
        """Returns the growth of each total."""
        return Work(*(max(now - then, 0) for now, then in zip(self, earlier, strict=True)))
