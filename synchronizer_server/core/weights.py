"""The weight of a contribution in its round's merge."""

import math
from typing import Final, NamedTuple

from synchronizer_server.core.events import PushOpened

MAX_TOKENS: Final = 2**44
"""Most tokens that one contribution may claim (1.8e13, a whole pre-training run)."""

MAX_STEPS: Final = 2**31
"""Most inner steps that one contribution may claim."""

FRESH_SYNCS: Final = 4
"""For so many syncs, work that misses its rounds loses nothing."""


class Weighed(NamedTuple):
    """A valid push: its header with clamped counters, its L2 norm, and its weight in the merge."""

    header: PushOpened
    norm: float
    weight: float


def weight_of(push: PushOpened, weighting: str) -> float:
    """Returns a push's `contribution_weight`, less if it holds the work of several syncs.

    Such a push is longer in proportion, so the weight of one sync already counts all its tokens.
    Work that is older than `FRESH_SYNCS` fits the model less and less, and fades.
    """
    weight = contribution_weight(push.num_tokens, push.num_steps, weighting)
    num_syncs = 1 + push.num_missed
    return weight / num_syncs * min(math.sqrt(FRESH_SYNCS / num_syncs), 1.0)


def contribution_weight(num_tokens: int, num_steps: int, weighting: str = "paper") -> float:
    """Weighs a contribution by its counters. Check `why_impossible` first.

    Args:
        num_tokens: tokens trained on since the later of last apply and last accepted contribution.
        num_steps: inner steps in the same interval.
        weighting: ``paper`` is quantity times quality, ``tokens * (tokens / steps)``, as in its
            section 3.2. ``tokens`` is the quantity alone.

    Returns:
        The weight; 0 where no token was seen. Correctly rounded.
    """
    if weighting == "tokens":
        return float(num_tokens)
    return num_tokens * num_tokens / num_steps


def why_impossible(num_tokens: int, num_steps: int) -> str:
    """Returns why no contribution can have these counters; empty if it can be weighed."""
    if type(num_tokens) is not int or not 0 <= num_tokens <= MAX_TOKENS:
        return (
            f"a contribution claims {num_tokens!r} tokens; expected an integer from 0 to "
            f"{MAX_TOKENS}. The learner's counters are broken: restart it"
        )
    if type(num_steps) is not int or not 1 <= num_steps <= MAX_STEPS:
        return (
            f"a contribution claims {num_steps!r} inner steps; expected an integer from 1 to "
            f"{MAX_STEPS}. A learner without a step since the last update answers 'not ready'"
        )
    return ""
