"""Measures what a fleet of `diloco run` holds, and judges whether that still grows."""

import os
import statistics
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from benchmarks.cost.counters import allocated_memory
from decoupled_diloco.processes import descendants
from diloco_fleet.run_files import RunFiles, read_fleet

Usage = Mapping[tuple[str, str], float]
"""An amount, by the resource and its holder."""

MAX_GROWTH: Final = 1.1
_FOLDER: Final = "folder, MB"
"""Shows where the disk space is. Only the total is judged, because logs grow up to their limits."""


def measure(files: RunFiles, *, by_process: bool) -> Usage:
    """Returns the fleet's present usage. A learner's includes its ranks."""
    fleet = read_fleet(files.fleet)
    holders = {"fleet": [fleet.pid, *descendants(fleet.pid)], "diloco run": [fleet.pid]}
    if by_process:
        holders |= {x.name: [x.pid, *descendants(x.pid)] for x in fleet.processes if x.pid}
    usage = {("disk, MB", "fleet"): _megabytes(files.root)}
    usage |= {(_FOLDER, x.name): _megabytes(x) for x in files.root.iterdir() if x.is_dir()}
    for name, pids in holders.items():
        usage["memory, MB", name] = _total(allocated_memory, pids) / 1e6
        usage["descriptors", name] = _total(lambda x: len(os.listdir(f"/proc/{x}/fd")), pids)
    return usage


def levels(samples: Sequence[Usage]) -> dict[tuple[str, str], tuple[float, float]]:
    """Returns the median of each amount over the third quarter of the samples, and the fourth."""
    half = len(samples) // 2
    cut = 3 * len(samples) // 4

    def median(key: tuple[str, str], part: Sequence[Usage]) -> float:
        return statistics.median(x.get(key, 0.0) for x in part)

    keys = sorted({key for sample in samples for key in sample})
    return {key: (median(key, samples[half:cut]), median(key, samples[cut:])) for key in keys}


def growing(samples: Sequence[Usage]) -> list[tuple[str, str]]:
    """Returns the amounts whose level rises by more than `MAX_GROWTH` in the second half."""
    judged = {key: level for key, level in levels(samples).items() if key[0] != _FOLDER}
    return [key for key, (third, fourth) in judged.items() if fourth > MAX_GROWTH * third]


def _megabytes(root: Path) -> float:
    paths = (f"{folder}/{name}" for folder, _, names in os.walk(root) for name in names)
    return _total(os.path.getsize, paths) / 1e6


def _total[T](amount: Callable[[T], int], items: Iterable[T]) -> float:
    total = 0
    for item in items:
        # Files and processes vanish at any time, and a zombie's status lacks its memory.
        with suppress(FileNotFoundError, ProcessLookupError, IndexError):
            total += amount(item)
    return total
