"""The counters of a push, and the weight in its round's merge that follows from them.

Only impossible counters are refused. Implausible ones are clamped to what the learner's step
reports allow. Reports use a separate connection and can arrive late or be lost, so an honest
learner can be slightly ahead of its reports.
"""

import dataclasses
import math
import statistics
from collections.abc import Sequence
from typing import Final, NamedTuple

from synchronizer_server.core.events import PushOpened
from synchronizer_server.core.roster import Learner

MAX_TOKENS: Final = 2**44
"""Most tokens that one contribution may claim (1.8e13, a whole pre-training run)."""

MAX_STEPS: Final = 2**31
"""Most inner steps that one contribution may claim."""

FRESH_SYNCS: Final = 4
"""For so many syncs, work that misses its rounds loses nothing."""

SLACK_STEPS: Final = 8
"""A push may always be this many steps ahead of its learner's last report."""
_SLACK_PACE: Final = 2.0
_OWN_RATE: Final = 2.0
_OTHERS_RATE: Final = 16.0
_FEWEST_OTHERS: Final = 2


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


def credible(
    header: PushOpened, learner: Learner, others: Sequence[Learner], *, step_s: float | None,
    now: float,
) -> PushOpened:  # fmt: skip
    """Returns the header with clamped counters; plausible counters are unchanged.

    - The local step is at most the last reported one, plus twice the steps that fit into the time
      since that report, plus 8 for reports in flight.
    - The step count is at most the number of steps since the learner's last contribution to the
      fragment, because its counters restart there or at a later update. The token count is scaled
      down with the step count.
    - Tokens per step are at most twice the most that the learner ever reported, and with two or
      more other learners, at most 16 times their median.

    Args:
        header: header of an acceptable push: at least one step and one token.
        learner: the sender.
        others: the participating learners.
        step_s: the fleet's step time in seconds, used while this learner's is unknown.
        now: time, seconds.
    """
    pace = learner.step_s or step_s
    since_s = now - learner.reported_at if learner.reported_at is not None else 0.0
    slack = SLACK_STEPS + (math.ceil(_SLACK_PACE * since_s / pace) if pace else 0)
    local_step = min(header.local_step, learner.local_step + slack)
    num_steps = min(header.num_steps, max(local_step, 1))
    merged_step = learner.merged_steps.get(header.key.fragment)
    if merged_step is not None and merged_step < local_step:
        # A lower local step means that the user may have loaded an older checkpoint.
        num_steps = min(num_steps, local_step - merged_step)
    num_tokens = header.num_tokens * num_steps // header.num_steps
    most = math.floor(_most_tokens_per_step(learner, others) * num_steps)
    num_tokens = max(min(num_tokens, most), 1)
    return dataclasses.replace(
        header, local_step=local_step, num_steps=num_steps, num_tokens=num_tokens
    )


def is_plainly_credible(header: PushOpened, learner: Learner, least_rate: float) -> bool:
    """A constant-time test for the usual case, in which `credible` would change nothing.

    Args:
        header: as for `credible`.
        learner: the sender.
        least_rate: `Roster.least_tokens_per_step`.
    """
    merged_step = learner.merged_steps.get(header.key.fragment, 0)
    rate = header.num_tokens / header.num_steps
    return (
        merged_step + header.num_steps <= header.local_step <= learner.local_step
        and rate <= learner.most_tokens_per_step
        and rate < _OTHERS_RATE * least_rate
    )


def _most_tokens_per_step(learner: Learner, others: Sequence[Learner]) -> float:
    own = max(_OWN_RATE * learner.most_tokens_per_step, 1.0)
    rates = [
        x.most_tokens_per_step
        for x in others
        if x.learner_id != learner.learner_id and x.most_tokens_per_step > 0.0
    ]
    if len(rates) < _FEWEST_OTHERS:
        return own
    return min(own, _OTHERS_RATE * statistics.median_high(rates))
