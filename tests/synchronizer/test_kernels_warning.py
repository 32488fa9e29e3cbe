"""A synchronizer or shard that starts without the C kernels warns about it."""

from __future__ import annotations

import pytest

from decoupled_diloco.kernels import NUMPY_REMEDY, backend
from synchronizer_server import server
from synchronizer_server.settings import ServerSettings


@pytest.mark.parametrize(
    ("kernels", "warnings"), [("C", []), ("NumPy", [f"merging with NumPy: {NUMPY_REMEDY}"])]
)
def test_only_the_numpy_kernels_cause_a_warning(monkeypatch, caplog, kernels, warnings):
    monkeypatch.setattr(backend, "IMPLEMENTATION", kernels)
    monkeypatch.setattr(server, "tune_allocator", lambda **_: None)
    server._prepare_process(ServerSettings())
    assert [x.message for x in caplog.records if x.levelname == "WARNING"] == warnings
