"""The synchronizer as it ships, adding up the processor seconds of its stages in a mapped file.

python -m benchmarks.harness.timed_synchronizer FILE serve ...
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import numpy as np

from decoupled_diloco.codecs import Stager
from synchronizer_server import cli
from synchronizer_server.fragments.tensors import FragmentStates
from synchronizer_server.replication import leader
from synchronizer_server.store.disk import DiskStore

STAGES: Final = {
    "push: stage, checksum": (Stager, "add"),
    "validate: decode, norm": (FragmentStates, "decode"),
    "merge: accumulate": (FragmentStates, "accumulate"),
    "merge: outer step, encode, SHA-256": (FragmentStates, "merge"),
    "persist: SHA-256, write": (DiskStore, "commit"),
    "replicate: checksum": (leader, "encode_tensor"),
}
"""None calls another, and each runs in one thread."""


def read_stages(file: Path) -> dict[str, float]:
    """Processor seconds so far, by stage."""
    return dict(zip(STAGES, np.fromfile(file).tolist(), strict=True))


def _timed(function: Callable[..., object], total: np.ndarray) -> Callable[..., object]:
    def call(*args: object, **kwargs: object) -> object:
        began = time.thread_time()
        try:
            return function(*args, **kwargs)
        finally:
            total[0] += time.thread_time() - began

    return call


def main() -> None:
    """Serves."""
    totals = np.memmap(sys.argv.pop(1), dtype=np.float64, mode="w+", shape=(len(STAGES), 1))
    for (owner, name), total in zip(STAGES.values(), totals, strict=True):
        setattr(owner, name, _timed(getattr(owner, name), total))
    cli.main()


if __name__ == "__main__":
    main()
