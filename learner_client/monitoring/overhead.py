"""Measures how long ``learner.step`` delays the user's loop."""

import threading
import time
from collections import deque
from dataclasses import dataclass
from typing import Final

from decoupled_diloco.rpc.calls import num_calls

_MAX_SAMPLES: Final = 10_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Overhead:
    """Time spent inside ``learner.step``.

    Attributes:
        num_steps: steps so far.
        last_s: duration of the latest call, in seconds.
        median_s: median of the last 10,000 calls, in seconds.
        p99_s: 99th percentile of the same calls, in seconds.
        share: fraction of the whole loop's time, from 0 to 1.
    """

    num_steps: int
    last_s: float
    median_s: float
    p99_s: float
    share: float


class OverheadMeter:
    """Accumulates the overhead and loop time of each step.

    Attributes:
        num_steps: steps so far.
        inside_s: time inside ``learner.step`` so far, seconds.
        loop_s: total loop time so far, seconds.
        join_s: time from entering to the first parameters, seconds.
    """

    def __init__(self) -> None:
        self._samples: deque[float] = deque(maxlen=_MAX_SAMPLES)
        self.num_steps = 0
        self.inside_s = 0.0
        self.loop_s = 0.0
        self.join_s = 0.0
        self._thread: int | None = None
        self._calls_before = 0

    def joined(self, *, entered_at: float) -> float:
        """Records that the calling thread starts training. Returns ``perf_counter()``."""
        now = time.perf_counter()
        self.join_s += now - entered_at
        self._thread = threading.get_ident()
        self._calls_before = num_calls(self._thread)
        return now

    def add(self, *, inside_s: float, loop_s: float) -> None:
        """Adds a step: time inside ``learner.step``, and of the whole loop iteration."""
        self._samples.append(inside_s)
        self.num_steps += 1
        self.inside_s += inside_s
        self.loop_s += loop_s

    @property
    def num_calls(self) -> int:
        """Network calls that the training thread has made since it started training."""
        return 0 if self._thread is None else num_calls(self._thread) - self._calls_before

    def read(self) -> Overhead:
        """Returns the statistics, which are all zero before the first step."""
        ordered = sorted(self._samples) or [0.0]
        return Overhead(
            num_steps=self.num_steps,
            last_s=self._samples[-1] if self._samples else 0.0,
            median_s=ordered[len(ordered) // 2],
            p99_s=ordered[len(ordered) * 99 // 100],
            share=self.inside_s / self.loop_s if self.loop_s > 0.0 else 0.0,
        )
