"""What every test shares: tiers, order, a clean environment, one thread each, steady hypothesis."""

from __future__ import annotations

import gc
import os
from collections import Counter
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

os.environ.setdefault("OMP_NUM_THREADS", "1")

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
ALONE = (
    *("tests/simulation/test_fuzz_campaign", "tests/simulation/test_simulation"),
    *("tests/simulation/test_core_mutants", "tests/fleet/chaos/test_kubernetes_run"),
)
"""Files of few tests that take long in one process, or wait for one."""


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
    """Long files begin first, then those of many tests: no worker is idle while another ends one.

    Of the long ones, both kinds are spread over the same time: two fleets at a time share two cores
    less well than one fleet and one process. The order within a file stays, and a folder may have
    one of its own. pytest-xdist keeps all this with ``--no-loadscope-reorder``.
    """
    here = Path(__file__).parent
    names = {item.path: item.path.relative_to(here).as_posix() for item in items}
    num_tests = Counter(item.path for item in items)
    turns: dict[str, float] = {}
    for kind in (FLEETS, ALONE):
        files = sorted(name for name in names.values() if name.startswith(kind))
        turns |= {name: (number + 0.5) / len(files) for number, name in enumerate(files)}

    def place(item: pytest.Item) -> tuple[bool, float, str]:
        name = names[item.path]
        return (name not in turns, turns.get(name, -num_tests[item.path]), name)

    items.sort(key=place)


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
