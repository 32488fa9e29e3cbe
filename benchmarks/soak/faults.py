"""Draws the chaos scenario of the soak."""

import random
from collections.abc import Collection
from typing import Final

from decoupled_diloco.config.fields import toml_value

_TARGETS: Final = (
    *("learner-0", "learner-1", "the leader", "the follower"),
    *("a shard of the leader", "a shard of the follower", "redis", "learner-2", "relay-0"),
)
_GRAY_S: Final = 25
_GRAY: Final[tuple[dict[str, object], ...]] = (
    {"fault": "partition", "between": ("the leader", "every site")},
    {
        "fault": "partition",
        "between": ("the leader", "the follower, redis, every site"),
        "direction": "inbound",
    },
    {"fault": "disk-hang", "who": "the leader"},
    {"fault": "disk-hang", "who": "a shard of the leader"},
)
FAULTS: Final[tuple[dict[str, object], ...]] = (
    *({"fault": kind, "who": who} for kind in ("kill", "restart") for who in _TARGETS),
    *({"fault": "freeze", "who": who, "duration_s": 10} for who in _TARGETS),
    {"fault": "kill", "who": "every learner"},
    {"fault": "redis-empty"},
    *({"fault": "damage", "who": who} for who in _TARGETS[2:6]),
    {"fault": "snapshots-hang", "duration_s": 90},  # It outlasts the pause before the next fault.
    *(fault | {"duration_s": _GRAY_S, "resumes_s": 20} for fault in _GRAY),
)
KINDS: Final = sorted({str(fault["fault"]) for fault in FAULTS})


def scenario_text(seconds: float, every_s: float, seed: int, kinds: Collection[str] = ()) -> str:
    """Returns a scenario with one fault in the first half of each interval, as TOML.

    The faults come in random order, and none recurs before all others have had their turn.
    ``kinds`` restricts them to some of `KINDS`. The scenario lacks the table of its fleet.
    """
    chosen = [fault for fault in FAULTS if not kinds or fault["fault"] in kinds]
    # The last fault must have the time to outlast its bound, however short the intervals are.
    duration_s = seconds + max(_GRAY_S - every_s / 2, 0)
    chance = random.Random(seed)
    waiting = list[dict[str, object]]()
    lines = ['about = "Any process fails, again and again."', f"duration_s = {duration_s}"]
    lines += ["settle_s = 120", "[steady]", "rounds_lost = 0", "crashes = 0"]
    for interval in range(int(seconds // every_s)):
        waiting = waiting or chance.sample(chosen, len(chosen))
        at_s = round(every_s * (interval + chance.random() / 2), 1)
        fault = waiting.pop() | {"at_s": (at_s,), "recovery_s": 120}
        lines += ["[[faults]]", *(f"{key} = {toml_value(x)}" for key, x in fault.items())]
    return "\n".join(lines) + "\n"
