"""What every test shares: plugins, the order of files, a clean environment and one thread each."""

from __future__ import annotations

import gc
import os
import signal
from collections import Counter
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest

pytest_plugins = [
    "tests.support.tiers",
    "tests.support.properties",
    "tests.support.file_times",
    "tests.support.forking.plugin",
    "tests.support.temporary_files",
    "tests.support.devices",
]

os.environ.setdefault("OMP_NUM_THREADS", "1")
# Tests fork loader workers, and some test file may import grpc before our packages can set this.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")

# At the default of 700 allocations, the garbage collector takes a tenth of the tests' CPU time.
gc.set_threshold(10_000)

# Under nohup, the launchers that tests start would inherit an ignored SIGHUP, but not a handler.
if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
    signal.signal(signal.SIGHUP, lambda *_: None)

FLEETS = ("tests/integration/", "tests/compatibility/")
"""Files that start many processes, and wait for them."""
LONG = (
    *("tests/simulation/test_fuzz_campaign", "tests/simulation/test_simulation"),
    *("tests/simulation/test_core_mutants", "tests/fleet/chaos/test_kubernetes_run"),
    *("tests/extras/test_extras_examples", "tests/extras/test_extras_pretrained"),
    *("tests/learner/test_readme_loop", "benchmarks/tests/"),
    "tests/gpu/test_training",  # Its nodes must meet before other tests make them drift apart.
)
"""Other files that take long although they have few tests."""
FLEETS_BEGIN_WITHIN = 0.7
"""The share of the other files among which the fleets are spread."""


@pytest.hookimpl(tryfirst=True)  # after the tiers, and before a folder orders its own files
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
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
def pytest_collection() -> Generator[None, object, object]:
    """Modules and tests are never garbage.

    A search through them would stop all threads for longer than the leases of some tests last.
    """
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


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
