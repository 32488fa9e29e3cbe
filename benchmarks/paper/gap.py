"""Variants that might close the gap to data-parallel shown by `make paper-failures`."""

from __future__ import annotations

from dataclasses import replace

from benchmarks.paper.comparison import Row, compare, failing, with_large_batch
from benchmarks.paper.training import Trial


def rows(base: Trial) -> list[Row]:
    """A longer run, a larger batch and the shipped trainer, each without and with failures."""
    tried = {
        "4 x steps": replace(base, steps=4 * base.steps),
        "32 x batch": with_large_batch(base),
        "transformer": replace(base, model="transformer"),
    }
    found = []
    for name, trial in tried.items():
        found += [Row(name, trial), Row(f"{name}, failures", failing(trial), against=name)]
    return found


if __name__ == "__main__":
    compare("gap", rows)
