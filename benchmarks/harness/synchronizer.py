"""A synchronizer process on loopback, and its metrics."""

import os
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path

from prometheus_client.parser import text_string_to_metric_families

from benchmarks.harness.pages import fetch
from benchmarks.harness.process import SYNCHRONIZER, Process
from diloco_fleet.local.plan import free_ports

Values = dict[tuple[str, tuple[tuple[str, str], ...]], float]
"""Metrics: values by name and labels."""


def scrape(url: str) -> Values:
    """Reads a metrics page; empty if it does not answer."""
    return {
        (sample.name, tuple(sorted(sample.labels.items()))): sample.value
        for family in text_string_to_metric_families(fetch(url) or "")
        for sample in family.samples
    }


class Synchronizer(Process):
    """A synchronizer process.

    Args:
        stack: stops it with SIGTERM when it closes.
        folder: takes its store and its log.
        learners: planned learners.
        flags: further flags of ``serve``. They may replace the recipe classic and fixed shards.
        port: to listen on; 0 for any.
    """

    def __init__(
        self,
        stack: ExitStack | AsyncExitStack,
        folder: Path,
        learners: int,
        *flags: str,
        port: int = 0,
    ) -> None:
        port, page = free_ports(port, 0)
        self.address = f"127.0.0.1:{port}"
        self._page = f"http://127.0.0.1:{page}/metrics"
        command = [
            *(*SYNCHRONIZER, "serve", "--recipe", "classic", "--data-mode", "shards", *flags),
            *("--address", self.address, "--http-address", f"127.0.0.1:{page}"),
            *("--store", str(folder / "store"), "--run-id", "load"),
            *("--num-learners", str(learners), "--drain-s", "5"),
        ]
        super().__init__(stack, command, folder / "synchronizer")
        stack.callback(self.stop)

    def scrape(self) -> Values:
        """Its metrics; nothing before it answers."""
        return scrape(self._page)

    def memory_mb(self) -> float:
        """Its resident memory, MiB."""
        pages = int(Path(f"/proc/{self.pid}/statm").read_text().split()[1])
        return pages * os.sysconf("SC_PAGE_SIZE") / 2**20

    def warnings(self) -> list[str]:
        """Lines of its log that no undisturbed synchronizer writes."""
        lines = self.output().splitlines()
        return [x for x in lines if " W " in x[:40] or " E " in x[:40] or " C " in x[:40]]
