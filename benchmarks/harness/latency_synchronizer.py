"""The synchronizer as it ships, counting reports by the milliseconds from their sender to its core.

python -m benchmarks.harness.latency_synchronizer FILE serve ...

Senders are on this machine, and put its monotonic nanoseconds where a clock names their process.
"""

from __future__ import annotations

import sys
import time
from pathlib import Path
from typing import Final

import numpy as np

from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server import cli
from synchronizer_server.core.events import StepReported
from synchronizer_server.service import report

_MOST_MS: Final = 30_000


def read_delays(file: Path) -> np.ndarray:
    """Reports so far, by the whole milliseconds that they took."""
    return np.fromfile(file, dtype=np.int64)


def p99_ms(delays: np.ndarray) -> int:
    """The 99th percentile of the reports' latency."""
    return 1 + int(np.searchsorted(delays.cumsum(), 0.99 * delays.sum()))


def main() -> None:
    """Serves."""
    counts = np.memmap(sys.argv.pop(1), dtype=np.int64, mode="w+", shape=_MOST_MS + 1).data
    convert = report._step

    def counted(learner_id: str, incarnation: Incarnation, step: pb.InnerStep) -> StepReported:
        counts[min((time.monotonic_ns() - step.clock.process) // 1_000_000, _MOST_MS)] += 1
        return convert(learner_id, incarnation, step)

    report._step = counted
    cli.main()


if __name__ == "__main__":
    main()
