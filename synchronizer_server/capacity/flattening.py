"""Decides in which rounds the hub can afford to flatten; see docs/outer-optimizers.md#a-small-hub.

The *load* is the time that flattening takes, as a share of the time between two rounds. It is known
from the unit costs before the first round, and corrected by the times that are then measured.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from typing import Final, NamedTuple

from decoupled_diloco import machine
from decoupled_diloco.kernels import backend
from decoupled_diloco.layout import Layout
from decoupled_diloco.settings import RunSettings
from synchronizer_server.capacity import costs
from synchronizer_server.merge.flattening import busiest_times_s, usable_cores

MOST_LOAD: Final = 0.8
"""Above this load, flattening stops. The rest of the time is for the other work of a round."""
_RESUMING_LOAD: Final = 0.6
_TRIAL_LOAD: Final = 2.0
"""Up to this known load, single rounds are still tried, since the machine may be faster."""

_FREE_S: Final = 0.01
"""A round may always take this long. Its messages and its writes take as much anyway."""
_UNKNOWN_PERIOD_S: Final = 1.0

_PAUSE_SYNCS: Final = 4
"""The shortest pause, which doubles with each stop, and the shortest time between two trials."""
_FEWEST_TIMES: Final = 3
_MOST_TIMES: Final = 5

NO_KERNELS: Final = "the hub lacks the C kernels; install gcc and reinstall decoupled-diloco there"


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
        obstacle = "" if backend.IMPLEMENTATION == "C" else NO_KERNELS
        return cls(usable_cores(), (machine.memory_limit() or math.inf,), obstacle)


class FlatteningBudget:
    """The decisions of one term.

    Attributes:
        problem: why flattening is paused, with the remedy; empty while it is not.
    """

    def __init__(self, layout: Layout, run: RunSettings, num_shards: int) -> None:
        self.problem = ""
        self._work_s = busiest_times_s(layout, run, num_shards)
        self._mean_s = statistics.fmean(self._work_s)
        self._memory = costs.memory_with_matrices(layout, run, num_shards)
        self._begin(1.0)

    def _begin(self, cores: float) -> None:
        """Forgets what was measured on other cores."""
        self._cores = cores
        self._slowness: deque[float] = deque(maxlen=_MOST_TIMES)
        self._pause = _PAUSE_SYNCS * len(self._work_s)
        self._too_slow = ""
        self._resumes_at = self._tries_at = 0

    def skips(self, global_step: int, fragment: int, hub: Hub, period_s: float) -> bool:
        """Decides whether a round takes the plain step.

        Args:
            global_step: the round.
            fragment: its fragment.
            hub: the hub as it is now.
            period_s: the planned time between two rounds; 0 while the fleet's pace is unknown.
        """
        if not self._mean_s:
            return False  # the model has no matrices
        is_free = not hub.obstacle and self._mean_s / min(hub.cores, 1) <= _FREE_S
        self.problem = "" if is_free else hub.obstacle or self._lack_of_memory(hub)
        if is_free or self.problem:
            return not is_free
        if hub.cores != self._cores:
            self._begin(hub.cores)
        if period_s:
            skips = self._is_too_slow(global_step, fragment, max(period_s, _FREE_S))
        else:
            skips = self._work_s[fragment] / hub.cores > _UNKNOWN_PERIOD_S
        self.problem = self._too_slow
        return skips

    def observe(self, fragment: int, seconds: float) -> None:
        """Records how long the flattening of a round took."""
        if self._is_typical(fragment):
            self._slowness.append(seconds * self._cores / self._work_s[fragment])

    def _is_typical(self, fragment: int) -> bool:
        """Whether a fragment has enough work to show the hub's speed."""
        return self._work_s[fragment] > self._mean_s / 2

    def _is_too_slow(self, global_step: int, fragment: int, period_s: float) -> bool:
        load = known_load = self._mean_s / self._cores / period_s
        if len(self._slowness) >= _FEWEST_TIMES:
            load *= statistics.median_low(self._slowness)  # one stall must not stop it
        if not self._too_slow and load > MOST_LOAD:
            self._too_slow = self._lack_of_cores(load, period_s)
            self._resumes_at = self._tries_at = global_step + self._pause
            self._pause *= 2
        elif global_step >= self._resumes_at and load <= _RESUMING_LOAD:
            self._too_slow = ""
        elif self._too_slow and global_step >= self._tries_at and self._is_typical(fragment):
            # The slower a trial is, the later comes the next, so they cost about 2 % of the time.
            self._tries_at = global_step + round(_PAUSE_SYNCS * len(self._work_s) * max(load, 1))
            return min(load, known_load) > _TRIAL_LOAD
        return bool(self._too_slow)

    def _lack_of_cores(self, load: float, period_s: float) -> str:
        needed = math.ceil(self._cores * load / _RESUMING_LOAD)
        has_shards = len(self._memory) > 1
        holder = "each shard" if has_shards else "the synchronizer"
        links = ". Slow links between the shards have the same effect" if has_shards else ""
        return (
            f"flattening takes {load * period_s:.2g} s per round on {self._cores:g} of the hub's "
            f"cores, but a round is due every {period_s:.2g} s; give {holder} {needed} cores and "
            f"--threads {needed} (in diloco run, --merge-threads), or add synchronizer shards"
            f"{links}"
        )

    def _lack_of_memory(self, hub: Hub) -> str:
        for limit, need in zip(hub.memory, self._memory, strict=True):
            if limit < need:
                return (
                    f"a process of the hub has {limit / 1e9:.3g} GB of memory, but needs "
                    f"{need / 1e9:.3g} GB to flatten; give it more, or add synchronizer shards"
                )
        return ""
