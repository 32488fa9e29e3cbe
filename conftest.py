"""What every test shares: tiers, order, a clean environment, one thread each, steady hypothesis."""

from __future__ import annotations

import gc
import os
import signal
from collections import Counter
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from tests.support.programs import MissingProgram

pytest_plugins = [
    "tests.support.file_times",
    "tests.support.forking.plugin",
    "tests.support.temporary_files",
]

os.environ.setdefault("OMP_NUM_THREADS", "1")

# At the default of 700 allocations, the garbage collector takes a tenth of the tests' CPU time.
gc.set_threshold(10_000)

# Under nohup, the launchers that tests start would inherit an ignored SIGHUP, but not a handler.
if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
    signal.signal(signal.SIGHUP, lambda *_: None)

# Shared and slow machines: a deadline per example would assert wall time.
settings.register_profile(
    "explore",
    derandomize=False,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
    print_blob=True,
)
# The same code meets the same examples; `--hypothesis-profile explore` draws new ones.
settings.register_profile("project", settings.get_profile("explore"), derandomize=True)
settings.load_profile("project")


TIERS = ("fast", "integration", "release")
"""The tests of `make test`, of `make test-fleets` and of `make test-release-suite`."""

FLEETS = ("tests/integration/", "tests/compatibility/")
"""Files that start many processes, and wait for them."""
LONG = (
    *("tests/simulation/test_fuzz_campaign", "tests/simulation/test_simulation"),
    *("tests/simulation/test_core_mutants", "tests/fleet/chaos/test_kubernetes_run"),
    *("tests/extras/test_extras_examples", "tests/extras/test_extras_pretrained"),
    *("tests/learner/test_readme_loop", "benchmarks/tests/"),
)
"""Other files that take long although they have few tests."""
FLEETS_BEGIN_WITHIN = 0.7
"""The share of the other files among which the fleets are spread."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--tier", choices=TIERS, help="run only this tier, unless paths, -k or -m select the tests"
    )


def tier_of(item: pytest.Item) -> str:
    """The slowest tier whose marker a test or its file has; ``fast`` if it has none."""
    return next(
        (tier for tier in ("release", "integration") if item.get_closest_marker(tier)), "fast"
    )


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    option = config.option
    if option.tier and not (option.file_or_dir or option.keyword or option.markexpr):
        config.hook.pytest_deselected(items=[x for x in items if tier_of(x) != option.tier])
        items[:] = [x for x in items if tier_of(x) == option.tier]
    _sort_long_files_first(items)


def _sort_long_files_first(items: list[pytest.Item]) -> None:
    """Orders the files so that the cores stay busy and the workers finish together.

    Long files come first, then those with many tests. Fleets are spread among them, because a fleet
    shares the cores better with a single process than with another fleet. The order within a file
    stays. pytest-xdist keeps all this with ``--no-loadscope-reorder``.
    """
    here = Path(__file__).parent
    num_tests = Counter(item.path for item in items)
    names = {path: path.relative_to(here).as_posix() for path in sorted(num_tests)}
    fleets = [path for path, name in names.items() if name.startswith(FLEETS)]
    others = [path for path in names if path not in fleets]
    others.sort(key=lambda path: (not names[path].startswith(LONG), -num_tests[path]))
    turns = {path: index / len(others) for index, path in enumerate(others)}
    turns |= {path: FLEETS_BEGIN_WITHIN * index / len(fleets) for index, path in enumerate(fleets)}
    items.sort(key=lambda item: (turns[item.path], names[item.path]))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """CI runs the fast tests without optional programs, so it would always skip such a test."""
    report = yield
    if call.excinfo and call.excinfo.errisinstance(MissingProgram) and tier_of(item) == "fast":
        report.outcome = "failed"
        report.longrepr = f"mark this test `integration`: {call.excinfo.value}"
    return report


def pytest_collection_finish() -> None:
    """Modules and tests are never garbage.

    A search through them would stop all threads for longer than the leases of some tests last.
    """
    gc.freeze()


@pytest.fixture(autouse=True)
def _no_settings_from_outside(monkeypatch: pytest.MonkeyPatch) -> None:
    """The user's own DILOCO_ variables do not leak into tests."""
    for name in list(os.environ):
        if name.startswith("DILOCO_"):
            monkeypatch.delenv(name)


@pytest.fixture(autouse=True)
def _no_handlers_left_behind() -> Iterator[None]:
    """Commands that run in this process install signal handlers and never remove them."""
    handlers = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)}
    yield
    for number, handler in handlers.items():
        signal.signal(number, handler)
