"""Fixtures of the tests that start processes of the released commit."""

from __future__ import annotations

import pytest

from tests.compatibility.versions import COMMIT, TODAY, Source, extract_released


@pytest.fixture(scope="session")
def sources(tmp_path_factory) -> dict[str, Source]:
    try:
        return {"released": extract_released(tmp_path_factory.mktemp(COMMIT)), "today": TODAY}
    except FileNotFoundError as error:
        pytest.skip(f"needs commit {COMMIT} in the git history (git fetch --unshallow): {error}")
