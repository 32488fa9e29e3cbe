"""Judges whether a hub can afford to flatten; see docs/outer-optimizers.md#a-small-hub.

The *load* is the time that flattening takes, as a share of the time between two rounds. It follows
from the unit costs and is never measured, so a busy hub trains the same model as an idle one.
"""

import math
import statistics
from typing import Final, NamedTuple

from decoupled_diloco import machine
from decoupled_diloco.layout import Layout
from decoupled_diloco.settings import RunSettings
from synchronizer_server.capacity import costs
from synchronizer_server.merge.flattening import busiest_times_s, usable_cores

MOST_LOAD: Final = 0.8
"""The load to plan for. The rest of the time is for the other work of a round."""
_BEARABLE_LOAD: Final = 2.0
"""Up to this load, longer rounds cost less than plain steps, and the machine may be faster."""

_FREE_S: Final = 0.01
"""A round may always take this long. Its messages and its writes take as much anyway."""
_UNKNOWN_PERIOD_S: Final = 1.0


class Hub(NamedTuple):
    """The processes that hold the fragments.

    Attributes:
        cores: the cores on which the smallest of them flattens.
        memory: the limit of each in bytes; infinite where it is unknown.
        obstacle: why they cannot flatten at any pace, with the remedy; empty if they can.
    """

    cores: float
    memory: tuple[float, ...]
    obstacle: str = ""

    @classmethod
    def of_this_process(cls) -> Hub:
        """Describes a synchronizer without shards."""
        return cls(usable_cores(), (machine.memory_limit() or math.inf,))


class FlatteningBudget:
    """Compares the cost of flattening one model with a hub. Each lack comes with its remedy."""

    def __init__(self, layout: Layout, run: RunSettings, num_shards: int) -> None:
        self._work_s = busiest_times_s(layout, run, num_shards)
        self._mean_s = statistics.fmean(self._work_s)
        self._memory = costs.memory_with_matrices(layout, run, num_shards)

    def find_lack(self, hub: Hub, period_s: float) -> str:
        """Returns why a run with so many seconds between rounds should never flatten, if it is so.

        Shards that cannot reach each other are no reason, because that fault may pass.
        """
        return self.find_obstacle(hub._replace(obstacle="")) or self._lack_of_cores(hub, period_s)

    def find_obstacle(self, hub: Hub) -> str:
        """Returns why the hub cannot flatten at any pace; empty if it can."""
        if not self._mean_s:
            return ""  # the model has no matrices
        return hub.obstacle or ("" if self._is_free(hub) else self._lack_of_memory(hub))

    def is_long(self, fragment: int, hub: Hub) -> bool:
        """Whether a round is too costly to flatten while the fleet's pace is unknown."""
        return self._work_s[fragment] > _UNKNOWN_PERIOD_S * hub.cores

    def _is_free(self, hub: Hub) -> bool:
        return self._mean_s <= _FREE_S * min(hub.cores, 1)

    def _lack_of_cores(self, hub: Hub, period_s: float) -> str:
        period_s = max(period_s, _FREE_S)
        if self._is_free(hub) or self._mean_s <= _BEARABLE_LOAD * period_s * hub.cores:
            return ""
        needed = math.ceil(self._mean_s / period_s / MOST_LOAD)
        holder = "each shard" if len(self._memory) > 1 else "the synchronizer"
        return (
            f"flattening takes {self._mean_s / hub.cores:.2g} s per round on {hub.cores:g} of the "
            f"hub's cores, but a round is due every {period_s:.2g} s; give {holder} {needed} cores "
            f"and --threads {needed} (in diloco run, --merge-threads), or add synchronizer shards"
        )

    def _lack_of_memory(self, hub: Hub) -> str:
        for limit, need in zip(hub.memory, self._memory, strict=True):
            if limit < need:
                return (
                    f"a process of the hub has {limit / 1e9:.3g} GB of memory, but needs "
                    f"{need / 1e9:.3g} GB to flatten; give it more, or add synchronizer shards"
                )
        return ""
