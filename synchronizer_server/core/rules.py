"""The rules by which the core decides, as far as releases differ in them.

A leader follows all of them. A tape names those of the leader that wrote it, and its replay turns
the others off. To change a decision, add a field here and one of the same name to `TapeTerm`, and
keep the earlier decision behind it.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class Rules:
    """One switch per rule."""

    norm_bound_follows: bool = True
    """The bound on norms follows the fleet."""

    recovery_by_progress: bool = True
    """A peer recovery is late only when it stops making progress, not after H global steps."""

    deadlines_by_progress: bool = True
    """Progress extends the deadlines of pushes and of the seed."""

    snapshots_need_no_learner: bool = True
    """A snapshot is valid without any learner checkpoint."""

    spares_slow_links: bool = True
    """Rounds wait neither for every link, nor for learners that are still joining."""

    returns_discarded_data: bool = True
    """Leased samples whose steps reached no fragment are leased again."""

    steps_span_rounds: bool = True
    """One step of a slower learner serves several rounds, and no longer stretches the pace."""

    spans_cover_stalls: bool = True
    """A span also covers a learner's recurring long steps, and not only its median step."""

    sites_share_recovery: bool = True
    """One learner of a relayed site recovers over its link, and then donates to the others."""

    snapshots_at_rest: bool = True
    """Once the training is over, a snapshot holds the last round instead of awaiting the next."""

    silence_needs_witness: bool = True
    """Learners that fall silent together keep their data leases until one is heard again."""
