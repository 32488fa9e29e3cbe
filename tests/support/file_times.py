"""The pytest plugin behind ``--file-times``, which shows where a run spends its time.

A file that takes much longer than its CPU time is waiting, often for a real timeout. CPU time
includes all threads, and the child processes that have ended and been waited for.
"""

import resource
from collections import defaultdict
from collections.abc import Generator
from dataclasses import dataclass

import pytest

_STARTUP = "(start and collection)"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--file-times",
        type=int,
        metavar="N",
        help="show the wall and CPU time of the N slowest test files; 0 shows all",
    )


def pytest_configure(config: pytest.Config) -> None:
    if (limit := config.option.file_times) is None:
        return
    if limit < 0:
        raise pytest.UsageError(f"--file-times is {limit}; give a number of files, or 0 for all")
    config.pluginmanager.register(CpuMeter())
    config.pluginmanager.register(FileTable(limit))


class CpuMeter:
    """Adds CPU seconds to each report, which pytest-xdist carries from a worker to its parent."""

    def __init__(self) -> None:
        self._counted_s = 0.0
        self._startup_s = 0.0

    def pytest_collection_finish(self) -> None:
        self._startup_s = self._lap()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        report.cpu_s = self._lap()
        report.startup_cpu_s = self._startup_s
        self._startup_s = 0.0
        return report

    def _lap(self) -> float:
        before_s = self._counted_s
        usages = map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
        self._counted_s = sum(usage.ru_utime + usage.ru_stime for usage in usages)
        return self._counted_s - before_s


@dataclass
class FileTime:
    """The sums over some tests, with the setup and teardown of their fixtures."""

    wall_s: float = 0.0
    cpu_s: float = 0.0
    num_tests: int = 0


class FileTable:
    """Sums the reports by file, and prints the ``limit`` slowest files, or all for 0."""

    def __init__(self, limit: int) -> None:
        self._limit = limit or None
        self._files: defaultdict[str, FileTime] = defaultdict(FileTime)
        self._total = FileTime()
        self._startup_cpu_s = 0.0

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        # The report of a crashed worker has no CPU times.
        self._startup_cpu_s += getattr(report, "startup_cpu_s", 0.0)
        for row in (self._files[report.fspath], self._total):
            row.wall_s += report.duration
            row.cpu_s += getattr(report, "cpu_s", 0.0)
            row.num_tests += report.when == "setup"

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        slowest = sorted(self._files.items(), key=lambda entry: -entry[1].wall_s)[: self._limit]
        terminalreporter.section("time per file")
        write = terminalreporter.write_line
        write("  wall s    CPU s  tests  file")
        for name, row in [*slowest, (f"(all {len(self._files)} files)", self._total)]:
            write(f"{row.wall_s:8.1f} {row.cpu_s:8.1f} {row.num_tests:6}  {name}")
        write(f"{'':8} {self._startup_cpu_s:8.1f} {'':6}  {_STARTUP}")
