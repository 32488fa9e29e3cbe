"""Switches for the core's decisions that have changed between releases.

A running leader has every switch on. A tape lists the rules of the leader that wrote it, and a
replay turns the other rules off. To change a decision, add a field here and a field of the same
name to `TapeTerm`, and keep the old behavior for when the switch is off.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class Rules:
    """One switch per rule, with the release that introduced it."""

    norm_bound_follows: bool = True
    """The bound on norms follows the fleet (0.2.0)."""

    recovery_by_progress: bool = True
    """A peer recovery is late only when it stops making progress, not after H rounds (0.2.0)."""

    deadlines_by_progress: bool = True
    """Progress extends the deadlines of pushes and of the seed (0.2.0)."""

    snapshots_need_no_learner: bool = True
    """A snapshot is valid without any learner checkpoint (0.3.0)."""

    spares_slow_links: bool = True
    """Rounds wait neither for every link, nor for learners that are still joining (0.4.0)."""

    returns_discarded_data: bool = True
    """Leased samples whose steps reached no fragment are leased again (0.5.0)."""

    steps_span_rounds: bool = True
    """One step of a slower learner serves several rounds, instead of slowing them (0.5.0)."""

    spans_cover_stalls: bool = True
    """A span also covers a learner's recurring long steps, not only its median step (0.6.0)."""

    sites_share_recovery: bool = True
    """One learner of a relayed site recovers over its link, then donates to the others (0.5.0)."""

    snapshots_at_rest: bool = True
    """After the training, a snapshot holds the last round instead of awaiting the next (0.5.0)."""

    silence_needs_witness: bool = True
    """Learners that fall silent together keep their data leases until one is heard (0.8.0)."""
