"""Fixtures that repeat a test for each release."""

from __future__ import annotations

import platform

import pytest
import torch

from tests.compatibility.versions import RELEASES, TODAY, Source, extract_released, readings_of

_OLDEST, *_LATER = RELEASES


@pytest.fixture(scope="module", params=RELEASES)
def release(request) -> str:
    return request.param


@pytest.fixture
def readings(release) -> dict:
    return readings_of(release)


@pytest.fixture
def same_kernels(readings) -> None:
    if [platform.machine(), torch.__version__] != readings["platform"]:
        pytest.skip(f"the tapes replay bit for bit only with {readings['platform']}")


@pytest.fixture(
    scope="module", params=[_OLDEST, *(pytest.param(x, marks=pytest.mark.release) for x in _LATER)]
)
def sources(request, tmp_path_factory) -> dict[str, Source]:
    """The two sources of a mixed fleet. By default, CI mixes in only the oldest release."""
    commit = RELEASES[request.param]
    try:
        released = extract_released(request.param, tmp_path_factory.mktemp(commit))
    except FileNotFoundError as error:
        pytest.skip(f"needs commit {commit} in the git history (git fetch --unshallow): {error}")
    return {"released": released, "today": TODAY}
