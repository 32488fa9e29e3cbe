"""A pytest plugin with one fixture, which the sanitizers' runs load without ``conftest.py``."""

import gc
from collections.abc import Iterator

import pytest


@pytest.fixture
def without_garbage_collection() -> Iterator[None]:
    """Pauses the garbage collector, whose finalizers have no stack left in deeply nested JSON."""
    gc.disable()
    yield
    gc.enable()
