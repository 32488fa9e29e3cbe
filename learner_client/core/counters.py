"""Counts the steps and tokens trained on each fragment since it was last synchronized.

Every step trains all fragments, so one running total serves them all and each fragment stores only
its origin. The origin is the later of the last update that overwrote the fragment and the last
accepted push, so the order in which these become known does not matter.
"""

from decoupled_diloco.values.frequent import frequent


@frequent
class Totals:
    """A position in the training of this process.

    Attributes:
        num_steps: inner steps.
        num_tokens: tokens trained in them.
    """

    num_steps: int = 0
    num_tokens: int = 0

    def since(self, origin: Totals) -> Totals:
        """Returns the steps and tokens since ``origin``, or zeros if ``origin`` is later."""
        if origin.num_steps >= self.num_steps:
            return Totals()
        return Totals(self.num_steps - origin.num_steps, self.num_tokens - origin.num_tokens)


class Counters:
    """Steps and tokens of all fragments.

    Args:
        num_fragments: P.
        totals: the initial totals, when resuming from a saved state.
        origins: where each fragment's counters start. Defaults to ``totals``.
        applied: the origins as of each fragment's last update, ignoring accepted pushes. Defaults
            to ``origins``.

    Attributes:
        totals: everything trained so far.
    """

    def __init__(
        self,
        num_fragments: int,
        *,
        totals: Totals | None = None,
        origins: tuple[Totals, ...] | None = None,
        applied: tuple[Totals, ...] | None = None,
    ) -> None:
        self.totals = totals or Totals()
        self._origins = list(origins or (self.totals,) * num_fragments)
        self._applied = list(applied or self._origins)
        for kept in (self._origins, self._applied):
            assert len(kept) == num_fragments, (len(kept), num_fragments)

    @property
    def origins(self) -> tuple[Totals, ...]:
        """Where the counters of each fragment start."""
        return tuple(self._origins)

    @property
    def applied_origins(self) -> tuple[Totals, ...]:
        """The origins as of each fragment's last update, ignoring accepted pushes."""
        return tuple(self._applied)

    def without_acceptances(self) -> Counters:
        """These counters as if nothing had been accepted since the last update of each fragment.

        An acceptance changes no parameter, so this undoes it exactly.
        """
        origins = self.applied_origins
        return Counters(len(origins), totals=self.totals, origins=origins)

    def count(self, num_tokens: int) -> None:
        """Counts one inner step on all fragments."""
        self.totals = Totals(self.totals.num_steps + 1, self.totals.num_tokens + num_tokens)

    def reset(self, fragment: int, at: Totals | None = None) -> None:
        """Moves a fragment's origin forward to ``at``, by default the current totals."""
        at = at or self.totals
        if at.num_steps > self._origins[fragment].num_steps:
            self._origins[fragment] = at

    def applied(self, fragment: int, kept_since: Totals | None = None) -> None:
        """Restarts a fragment's counters after an update, at the first step that it has kept."""
        self._origins[fragment] = self._applied[fragment] = kept_since or self.totals

    def undo_acceptance(self, fragment: int) -> None:
        """Moves a fragment's origin back to where its last update has left it."""
        self._origins[fragment] = self._applied[fragment]

    def is_trained(self, fragment: int) -> bool:
        """Whether a step was made since the counters of ``fragment`` started."""
        return self.totals.num_steps > self._origins[fragment].num_steps

    def of(self, fragment: int, at: Totals | None = None) -> Totals:
        """Returns a fragment's counters at position ``at``, by default the current totals."""
        return (at or self.totals).since(self._origins[fragment])
