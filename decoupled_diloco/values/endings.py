"""Decides whether scripts ended long before their run, for the leader and the launchers alike."""

from __future__ import annotations

from typing import Final

SCRIPT_ENDED: Final = "done"
"""The reason with which a learner leaves if its script ended by itself."""

LOOP_ADVICE: Final = "iterate over learner.batches(loader), or loop until learner.finished"

_ENOUGH_PERCENT: Final = 90


def is_early(global_step: int, total_global_steps: int) -> bool:
    """Whether a global step lies long before the last. It never does in a run without an end."""
    return 100 * global_step < _ENOUGH_PERCENT * total_global_steps


def describe_early_end(who: str, global_step: int, total_global_steps: int) -> str:
    """Returns the cause and the remedy."""
    return (
        f"{who} ended at global step {global_step} of {total_global_steps}; to train to the end, "
        f"{LOOP_ADVICE}"
    )
