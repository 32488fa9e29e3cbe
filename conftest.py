"""What every test shares: plugins, the order of files, a clean environment and one thread each."""

import gc
import logging
import math
import multiprocessing
import os
import random
import signal
import sys
import zlib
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
    "tests.support.garbage_collection",
]

os.environ.setdefault("OMP_NUM_THREADS", "1")
# Tests fork loader workers, and some test file may import grpc before our packages can set this.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")

# Otherwise each worker of a data loader imports torch, which takes seconds.
multiprocessing.set_forkserver_preload(["torch", "learner_client", "synchronizer_server.server"])

# At the default of 700 allocations, the garbage collector takes a tenth of the tests' CPU time.
gc.set_threshold(10_000)

# Under nohup, the launchers that tests start would inherit an ignored SIGHUP, but not a handler.
if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
    signal.signal(signal.SIGHUP, lambda *_: None)

FLEETS = ("tests/integration/", "tests/compatibility/")
"""Files that start many processes, and wait for them."""
LONG = (
    *("tests/simulation/test_fuzz_campaign", "tests/simulation/test_simulation"),
    *("tests/simulation/test_core_mutants", "tests/fleet/chaos/kubernetes/test_run"),
    *("tests/extras/test_extras_examples", "tests/extras/test_extras_pretrained"),
    *("tests/extras/test_extras_division", "tests/learner/test_readme_loop", "benchmarks/tests/"),
    "tests/gpu/test_training",  # Its nodes must meet before other tests make them drift apart.
)
"""Other files that take long although they have few tests."""
FLEETS_BEGIN_WITHIN = 0.7
"""The share of the other files among which the fleets are spread."""


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "slow_storage: spools keep their shipped time limits")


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


def pytest_collection_finish() -> None:
    """Loads the kernels as a process does at its start, so that no time limit includes that."""
    if kernels := sys.modules.get("decoupled_diloco.kernels"):
        kernels.load()


@pytest.hookimpl(tryfirst=True)  # before the fixtures of every scope
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Seeds the global generators, so that a test's numbers do not depend on the tests before."""
    random.seed(seed := zlib.crc32(item.nodeid.encode()))
    if numpy_random := sys.modules.get("numpy.random"):
        numpy_random.seed(seed)
    if torch := sys.modules.get("torch"):
        torch.default_generator.manual_seed(seed)


@pytest.fixture(scope="module", autouse=True)
def _freeze_between_files() -> None:
    """Spares later collections what earlier files have left for good, above all their imports."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def _collect_between_tests() -> None:
    """Runs a long collection that is nearly due now, so that it uses up no time limit of a test."""
    _, num_young, num_middle = gc.get_count()
    if num_middle >= 10:
        gc.collect()
    elif num_young >= 7:
        gc.collect(1)


@pytest.fixture(autouse=True)
def _patient_spools(request: pytest.FixtureRequest) -> Iterator[None]:
    """Journals are written, and watched files are read, before the call that asks for it returns.

    With its shipped limits, a spool takes a busy machine for slow storage and stops waiting.
    """
    with pytest.MonkeyPatch.context() as patch:
        if not request.node.get_closest_marker("slow_storage"):
            patch.setattr("decoupled_diloco.spool._MAX_WAIT_S", 5.0)
            patch.setattr("decoupled_diloco.spool._BURST_S", math.inf)
        yield


@pytest.fixture(autouse=True)
def _no_settings_from_outside(monkeypatch: pytest.MonkeyPatch) -> None:
    """The user's own DILOCO_ variables do not leak into tests."""
    for name in list(os.environ):
        if name.startswith("DILOCO_"):
            monkeypatch.delenv(name)


@pytest.fixture(autouse=True)
def _no_handlers_left_behind() -> Iterator[None]:
    """Commands that run in this process set up signals and logging, and never undo that."""
    root = logging.getLogger()
    log_level, log_handlers = root.level, root.handlers[:]
    handlers = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)}
    yield
    root.setLevel(log_level)
    root.handlers[:] = log_handlers
    for number, handler in handlers.items():
        signal.signal(number, handler)
