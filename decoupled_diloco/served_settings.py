"""The run's settings as a learner or a client receives them."""

from __future__ import annotations

from dataclasses import astuple

from decoupled_diloco.settings import RunSettings


class ServedSettings(RunSettings):
    """Settings that a leader has checked. They equal `RunSettings` with the same values."""

    __slots__ = ()

    def __post_init__(self) -> None:
        """Checks nothing, because the outer optimizer need not be installed here."""

    def __eq__(self, other: object) -> bool:
        return isinstance(other, RunSettings) and astuple(self) == astuple(other)

    __hash__ = RunSettings.__hash__
