"""What an injected fault needs while it lasts, and the actions that undo it.

An injector calls `ActiveFault.keep` before each change, so that a change which fails halfway is
undone too. `ActiveFault.undo` runs when the fault's time is over, or when the scenario ends in any
way. An action that fails stays registered, and the next call tries it again.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

from decoupled_diloco.errors import DilocoError, Reason
from diloco_fleet.chaos.sample import Sample

Keep = Callable[[Callable[[], object]], None]
"""Registers an undo action before the change is made."""


@dataclass(slots=True)
class ActiveFault:
    """One injection, from its first change until it is healed.

    Attributes:
        upkeep: each keeps the fault in force as the fleet changes, such as for a recreated pod.
        watchers: each gets every sample while the fault lasts.
        checks: each returns why the healed fault was not in force throughout; empty if it was.
    """

    upkeep: list[Callable[[], object]] = field(default_factory=list)
    watchers: list[Callable[[Sample], None]] = field(default_factory=list)
    checks: list[Callable[[], str]] = field(default_factory=list)
    _undoings: list[Callable[[], object]] = field(default_factory=list)

    def keep(self, undoing: Callable[[], object]) -> None:
        """Registers an undo action. Call this before making the change."""
        self._undoings.append(undoing)

    def undo(self) -> None:
        """Ends the upkeep and the watching, and undoes the changes in reverse order.

        An action that raises any exception is kept for a retry, and the others still run.

        Raises:
            DilocoError: describes the actions that failed.
        """
        self.upkeep.clear()
        self.watchers.clear()
        failures = []
        for index, undoing in reversed(list(enumerate(self._undoings))):
            try:
                undoing()
                del self._undoings[index]
            except DilocoError as error:
                failures.append(error.message)
            except Exception as error:
                failures.append(f"{type(error).__name__}: {error}")
        if failures:
            raise DilocoError(Reason.INTERNAL, f"not healed: {'; '.join(failures)}")

    def check(self) -> None:
        """Raises DilocoError (FAULT_IMPOSSIBLE) if the fault was not in force as planned."""
        if problems := [problem for check in self.checks if (problem := check())]:
            raise impossible("; ".join(problems))


def impossible(why: str) -> DilocoError:
    """Returns the error for a fault that cannot be injected or undone."""
    return DilocoError(Reason.FAULT_IMPOSSIBLE, why)


def not_found(why: str) -> DilocoError:
    """Returns the error for a target that is gone or does not run."""
    return DilocoError(Reason.TARGET_NOT_FOUND, why)
