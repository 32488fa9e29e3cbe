"""The pytest plugin that keeps ``tmp_path`` in memory, where fsync takes no time.

On a disk, the tests of stores spend most of their time waiting for fsync. They inject crashes and
errors into the file operations themselves, so they do not depend on the device. The release tier
and the tests of deployments stay on disk, as does any run with ``--basetemp``.
"""

import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

_MEMORY = "/dev/shm"
_MIN_FREE_BYTES = 12 << 30
_ROOT_VARIABLE = "PYTEST_DEBUG_TEMPROOT"


def pytest_configure(config: pytest.Config) -> None:
    needs_disk = config.option.tier == "release" or any("tests/deploy" in x for x in config.args)
    if not needs_disk and _has_room_in_memory():
        os.environ.setdefault(_ROOT_VARIABLE, _MEMORY)


def _has_room_in_memory() -> bool:
    return (
        os.access(_MEMORY, os.W_OK)
        and not os.statvfs(_MEMORY).f_flag & os.ST_NOEXEC  # Tests write scripts and run them.
        and shutil.disk_usage(_MEMORY).free >= _MIN_FREE_BYTES
    )


@pytest.fixture(scope="session", autouse=True)
def _free_memory_after_success(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[None]:
    folder = tmp_path_factory.getbasetemp()
    yield
    if folder.is_relative_to(_MEMORY) and not request.session.testsfailed:
        shutil.rmtree(folder, ignore_errors=True)


@pytest.fixture
def disk_path() -> Iterator[Path]:
    """A temporary folder in ``TMPDIR``, for tests that depend on a real file system."""
    with tempfile.TemporaryDirectory() as folder:
        yield Path(folder)
