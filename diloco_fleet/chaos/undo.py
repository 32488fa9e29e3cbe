"""Keeps the actions that undo faults until they have succeeded.

An injector calls `Undo.add` before each change, so that a change which fails halfway is undone too.
`Undo.heal` runs when a fault's time is over, and `Undo.heal_all` when the scenario ends in any way.
An action that fails stays registered, and the next call tries it again.
"""

from collections.abc import Callable

from decoupled_diloco.errors import DilocoError, Reason

Undoing = Callable[[], object]
"""Undoes one change. It is retried if it fails."""

Keep = Callable[[Undoing], None]
"""Registers an undo action before the change is made."""


class Undo:
    """Undo actions by injection number."""

    def __init__(self) -> None:
        self._undoings: dict[int, list[Undoing]] = {}

    def add(self, number: int, undoing: Undoing) -> None:
        """Registers an undo action. Call this before making the change."""
        self._undoings.setdefault(number, []).append(undoing)

    def heal(self, number: int) -> None:
        """Undoes an injection's changes in reverse order.

        An action that raises any exception is kept for a retry, and the others still run.

        Raises:
            DilocoError: describes the actions that failed.
        """
        failures = []
        kept = []
        for undoing in reversed(self._undoings.pop(number, [])):
            try:
                undoing()
            except Exception as error:
                failures.append(
                    error.message
                    if isinstance(error, DilocoError)
                    else f"{type(error).__name__}: {error}"
                )
                kept.append(undoing)
        if failures:
            self._undoings[number] = kept[::-1]
            raise DilocoError(Reason.INTERNAL, f"not healed: {'; '.join(failures)}")

    def heal_all(self) -> list[str]:
        """Undoes all injections and returns a message for each failure."""
        unhealed = []
        for number in sorted(self._undoings, reverse=True):
            try:
                self.heal(number)
            except DilocoError as error:
                unhealed.append(f"injection {number}: {error.message}")
        return unhealed
