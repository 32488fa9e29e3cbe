"""The pytest plugin that decides for which tests programs are forked."""

import sys

import pytest
from xdist.scheduler import LoadFileScheduling

from tests.support.forking.client import ForkClient
from tests.support.tiers import selected_tier

_CLIENT = pytest.StashKey[ForkClient]()
_FRESH_MARKERS = ("fresh_processes", "release")
_SHARING_SERVERS = (
    (
        "tests/learner/island/",
        "tests/learner/sync/test_frozen_pushes.py",
        "tests/learner/test_other_threads.py",
        "tests/compatibility/test_released_islands.py",
        "tests/compatibility/test_released_states.py",
    ),
    ("tests/compatibility/",),
    (
        "tests/learner/data/test_position.py",
        "tests/learner/data/test_source_meter.py",
        "tests/learner/data/leases/test_leased_loaders.py",
        "tests/learner/services/test_loader_workers.py",
        "tests/learner/checkpoint/test_restarts.py",
    ),
)
"""Files that need further fork servers: for each rank's hash seed, for releases, or for loaders."""


class _ServerScheduling(LoadFileScheduling):
    """Gives files that share servers to one worker, because each worker starts its own."""

    def _split_scope(self, nodeid: str) -> str:
        shared = (paths[0] for paths in _SHARING_SERVERS if nodeid.startswith(paths))
        return next(shared, super()._split_scope(nodeid))


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: object) -> LoadFileScheduling | None:
    is_forking = selected_tier(config) in ("fast", "integration")
    return _ServerScheduling(config, log) if is_forking else None


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--fresh-processes",
        action="store_true",
        help="start each program in a new interpreter instead of forking it with torch loaded",
    )


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "fresh_processes: its programs start in new interpreters")
    if sys.platform == "linux" and not config.option.fresh_processes:
        config.stash[_CLIENT] = client = ForkClient()
        config.add_cleanup(client.close)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Runs before the fixtures of every scope, so it also covers a fleet that a module shares."""
    if client := item.config.stash.get(_CLIENT, None):
        client.set_enabled(not any(map(item.get_closest_marker, _FRESH_MARKERS)))


@pytest.fixture
def fork_client(pytestconfig: pytest.Config) -> ForkClient | None:
    """The client of this worker, or None if forking is turned off."""
    return pytestconfig.stash.get(_CLIENT, None)
