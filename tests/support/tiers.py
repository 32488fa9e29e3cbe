"""The pytest plugin that divides the tests among the tiers, and selects one with ``--tier``."""

import re
from collections import Counter, defaultdict
from collections.abc import Generator
from pathlib import Path

import pytest
from hypothesis import is_hypothesis_test

from tests.support.programs import MissingProgram

TIERS = ("fast", "integration", "release")
"""The tests of `make test`, of `make test-fleets` and of `make test-release-suite`."""

_MARKS_WHOLE_FILE = re.compile(
    rb"^pytestmark = \[?\s*(pytest\.mark\.\w+,\s*)*pytest\.mark\.(integration|release)(,|\]|$)",
    re.MULTILINE,
)


def for_release(*values: object) -> list[object]:
    """Further values of one parameter, which only the release tier runs."""
    return [pytest.param(value, marks=pytest.mark.release) for value in values]


def tier_of(item: pytest.Item) -> str:
    """The slowest tier whose marker a test or its file has; ``fast`` if it has none."""
    return next(
        (tier for tier in ("release", "integration") if item.get_closest_marker(tier)), "fast"
    )


def selected_tier(config: pytest.Config) -> str | None:
    """The tier to run, or None if tests are selected from all tiers."""
    option = config.option
    return None if option.file_or_dir or option.keyword or option.markexpr else option.tier


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--tier", choices=TIERS, help="run only this tier, unless paths, -k or -m select the tests"
    )


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers",
        "each_value: runs each value of each parameter; other combinations get the marker release",
    )


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Spares the fast tier the imports of files that belong to another as a whole.

    The other tiers collect every file, so CI still notices one that cannot be imported.
    """
    if selected_tier(config) != "fast" or not collection_path.match("test_*.py"):
        return None
    return True if _MARKS_WHOLE_FILE.search(collection_path.read_bytes()) else None


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    cases_by_test = defaultdict(list)
    for item in items:
        if item.get_closest_marker("each_value") and tier_of(item) != "release":
            cases_by_test[item.function].append(item)
    for cases in cases_by_test.values():
        for item in _further_combinations(cases):
            item.add_marker("release")
    if tier := selected_tier(config):
        config.hook.pytest_deselected(items=[x for x in items if not _runs_in(tier, x)])
        items[:] = [x for x in items if _runs_in(tier, x)]


def _further_combinations(cases: list[pytest.Function]) -> list[pytest.Function]:
    """The cases that remain after a greedy choice has covered each value of each parameter.

    It prefers the values that it has used least, so those of a short list take turns.
    """
    values = {x: {(name, id(value)) for name, value in x.callspec.params.items()} for x in cases}
    num_values = len(set().union(*values.values()))
    uses = Counter()
    while len(uses) < num_values:
        chosen = min(values, key=lambda case: sorted(uses[x] for x in values[case]))
        uses.update(values.pop(chosen))
    return list(values)


def _runs_in(tier: str, item: pytest.Function) -> bool:
    """The release tier repeats the fast property tests, with all their examples."""
    own = tier_of(item)
    return own == tier or (own == "fast" and tier == "release" and is_hypothesis_test(item.obj))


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
