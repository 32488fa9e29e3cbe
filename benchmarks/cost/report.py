"""Turns measurements into figures."""

import statistics
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from benchmarks.cost.measurements import Cpu, Failover, Footprint
from benchmarks.cost.planned import Planned
from benchmarks.harness.released import LATEST
from benchmarks.speed.measuring import figures_table

FIXED_MEMORY_MB: Final = 300


@dataclass(slots=True)
class Report:
    """The figures so far. In each method, ``case`` names the size and the codec."""

    figures: dict[str, Sequence[float]] = field(default_factory=dict)
    failures: list[str] = field(default_factory=list)

    def add_cpu(self, case: str, today: Cpu, released: Cpu | None) -> None:
        """Adds CPU times, and their ratio if the released commit was measured."""
        for name, x in (("today", today), (LATEST, released)):
            if x is not None:
                unit = f"ns per parameter and sync: {case}, {name}"
                self.figures[f"synchronizer CPU, {unit}"] = [x.synchronizer_ns]
                self.figures[f"CPU of one learner, {unit}"] = [x.learner_ns]
                self.figures[f"full sync, s: {case}, {name}"] = [x.sync_s]
        if released is not None:
            ratio = today.synchronizer_ns / released.synchronizer_ns
            self.figures[f"synchronizer CPU over {LATEST}'s: {case}"] = [ratio]

    def add_planned(self, case: str, planned: Planned) -> None:
        """Adds what `diloco plan` computes for the fleet of `add_cpu`."""
        unit = f"ns per parameter and sync: {case}, planned"
        self.figures[f"synchronizer CPU, {unit}"] = [planned.hub_ns]
        self.figures[f"CPU of one learner, {unit}"] = [planned.learner_ns]
        self.figures[f"leader's peak memory, MB: {case}, planned"] = [planned.peak_bytes / 1e6]

    def add_traffic(self, case: str, found: Footprint) -> None:
        """Adds the bytes to both disks and to the standby."""
        for target, value in (
            ("the leader's disk", found.leader_disk),
            ("the standby's disk", found.standby_disk),
            ("the standby", found.to_standby),
        ):
            what = f"bytes per parameter and sync to {target}: {case}"
            self.figures[what] = [value]

    def add_memory(self, case: str, found: Footprint) -> None:
        """Adds the peak memory of both synchronizers."""
        for role, peak in (("leader", found.leader_peak), ("standby", found.standby_peak)):
            self.figures[f"{role}'s peak memory, MB: {case}"] = [peak / 1e6]
            what = f"{role}'s peak memory beyond {FIXED_MEMORY_MB} MB, bytes per parameter: {case}"
            beyond = max(0.0, peak - 1e6 * FIXED_MEMORY_MB)
            self.figures[what] = [beyond / found.parameters]

    def add_join(self, case: str, today_s: float, released_s: float | None) -> None:
        """Adds the first join, and its ratio if the released commit was measured."""
        self.figures[f"first join, s: {case}, today"] = [today_s]
        if released_s is not None:
            self.figures[f"first join, s: {case}, {LATEST}"] = [released_s]
            what = f"first join over {LATEST}'s: {case}"
            self.figures[what] = [today_s / released_s]

    def add_failover(self, case: str, found: Failover) -> None:
        """Adds the time without merging, which begins with the old leader's last round."""
        self.figures[f"from the kill to the next round, s: {case}"] = [found.since_kill_s]
        what = f"seconds without merging, with a lease of {found.lease_s:g} s: {case}"
        self.figures[what] = [found.since_last_round_s]

    def add_scaling(
        self, small_case: str, small: Sequence[float], large_case: str, large: Sequence[float]
    ) -> None:
        """Adds the ns per parameter of the syncs at two sizes."""
        self.figures[f"full sync, ns per parameter: {small_case}"] = small
        self.figures[f"full sync, ns per parameter: {large_case}"] = large
        ratio = statistics.median(large) / statistics.median(small)
        what = f"time per parameter: {large_case} over {small_case}"
        self.figures[what] = [ratio]

    def markdown(self) -> str:
        """The figures, and the rows that failed."""
        parts = [figures_table(self.figures)] if self.figures else []
        if self.failures:
            parts.append("\n".join(f"- {x}" for x in self.failures))
        return "\n\n".join(x.strip() for x in parts) + "\n"
