"""Base classes for the guesses that watch the weights, or compare the ranks of an island.

Guesses are created before the learner has wrapped the model's parameters. A guess that needs the
parameters receives them later, through ``attach``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Protocol

from decoupled_diloco.errors import UsageError
from learner_client.model.parameters import ModuleParameters
from learner_client.model.weight_copies import WeightCopies
from learner_client.services.script import Guess


class WeightGuess(Guess):
    """A guess about the weights or their copies."""

    def attach(self, parameters: ModuleParameters, saved: WeightCopies | None) -> None:
        """Runs before the join, unless the model is no ``nn.Module``.

        Args:
            parameters: this rank's parameters.
            saved: the copies of the weights that go into checkpoints, if the learner saves any.
        """

    @contextmanager
    def name_in_errors(self) -> Iterator[None]:
        """Adds this guess's name, and how to turn it off, to a ``UsageError`` of the block."""
        try:
            yield
        except UsageError as error:
            message = self.with_switch(error.message)
            raise UsageError(error.reason, message, **error.details) from None


class ReplicaComparison(Protocol):
    """Compares the replicas of an island. ``island.replicas.ReplicaCheck`` implements it."""

    @property
    def is_undecided(self) -> bool:
        """Whether the next step may refuse the model."""

    def look_ahead(self) -> None:
        """Samples the weights with which the next step begins."""

    def after_step(self) -> object:
        """Counts an inner step, and returns this rank's JSON value for `judge`."""

    def judge(self, rows: Sequence[Any], /) -> str:
        """Compares the values of all ranks. It returns a warning, or raises ``UsageError``."""

    def close(self) -> None:
        """Removes the hooks on the model."""


class IslandGuess(WeightGuess):
    """A guess that compares the ranks of an island. A single process never calls these hooks."""

    def attach_island(self, compare_replicas: Callable[[], ReplicaComparison]) -> None:
        """Runs before the join. ``compare_replicas`` starts a comparison, and is a collective."""

    def after_call(self) -> None:
        """Runs after each call that the ranks make together, which may have written updates."""

    def describe_step(self) -> object:
        """Returns a JSON value about this rank's inner step."""
        return None

    def judge_step(self, descriptions: Sequence[Any]) -> None:
        """Takes each rank's value on rank 0, before the step counts. All ranks raise its errors."""


def attach_all(
    guesses: Iterable[Guess], parameters: ModuleParameters, saved: WeightCopies | None
) -> None:
    """Calls `WeightGuess.attach` of those guesses that have it."""
    for guess in guesses:
        if isinstance(guess, WeightGuess):
            guess.attach(parameters, saved)
