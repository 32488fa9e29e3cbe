"""Upper bounds for counters received from other processes."""

from typing import Final

MAX_COUNT: Final = 2**53
"""Largest valid step, term or token count. Records could not hold the sums of larger ones."""

MOST_STEPS: Final = 2**52
"""Highest local step from which a learner may resume. A stored counter is returned to the learner
and incremented, so without headroom below `MAX_COUNT` every later message would be refused."""
