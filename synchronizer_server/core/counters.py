"""Clamps the counters of a push to what its learner's step reports make plausible.

Implausible counters are clamped, never refused. Reports use a separate connection and can arrive
late or be lost, so an honest learner can be slightly ahead of its reports.
"""

import dataclasses
import math
import statistics
from collections.abc import Sequence
from typing import Final

from synchronizer_server.core.events import PushOpened
from synchronizer_server.core.roster import Learner

SLACK_STEPS: Final = 8
"""A push may always be this many steps ahead of its learner's last report."""
_SLACK_PACE: Final = 2.0
_OWN_RATE: Final = 2.0
_OTHERS_RATE: Final = 16.0
_FEWEST_OTHERS: Final = 2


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
