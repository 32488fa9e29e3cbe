"""Fixtures that repeat a test for each release."""

import fcntl
import functools
import os
from collections.abc import Callable

import pytest

from tests.compatibility.versions import (
    NEWEST,
    NEWEST_WITH_RUN,
    OLDEST,
    RELEASES,
    TODAY,
    Source,
    extract_released,
    is_platform,
    readings_of,
    releases_from,
)
from tests.support.programs import report_missing


@pytest.fixture(scope="module", params=releases_from(OLDEST, NEWEST_WITH_RUN))
def release(request) -> str:
    """Each release that has recorded a finished run."""
    return request.param


@pytest.fixture
def readings(release) -> dict:
    return readings_of(release)


@pytest.fixture
def same_kernels(release) -> None:
    """Later releases were recorded on the platform of the last one with a finished run."""
    wanted = readings_of(min(release, NEWEST_WITH_RUN))["platform"]
    if not is_platform(wanted):
        pytest.skip(f"the tapes replay bit for bit only with {wanted}")


@pytest.fixture(scope="session")
def source_of(tmp_path_factory) -> Callable[[str], Source]:
    """Extracts each release once for all workers, so that its Python and C are compiled once."""
    shared = tmp_path_factory.getbasetemp()
    if "PYTEST_XDIST_WORKER" in os.environ:
        shared = shared.parent

    @functools.cache
    def extract(release: str) -> Source:
        commit = RELEASES[release]
        folder = shared / commit
        done = shared / f"{commit}.done"
        try:
            with (shared / f"{commit}.lock").open("w") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX)
                if not done.exists():
                    folder.mkdir(exist_ok=True)
                    extract_released(release, folder)
                    done.touch()
            return Source(folder, release)
        except FileNotFoundError as error:
            message = f"commit {commit} is missing ({error}); run git fetch --unshallow"
        return report_missing("history", message)

    return extract


@pytest.fixture(params=[NEWEST])
def sources(request, source_of) -> dict[str, Source]:
    """Today's source, and by default that of the newest release."""
    return {"released": source_of(request.param), "today": TODAY}
