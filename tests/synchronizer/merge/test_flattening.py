"""A run is told when its outer optimizer does not suit the size of its matrices."""

import pytest

from decoupled_diloco import machine
from decoupled_diloco.layout import TensorSpec, layout_in
from synchronizer_server.merge import flattening
from tests.support.run_settings import paper_settings


def model(optimizer, shape):
    run = paper_settings(outer_optimizer=optimizer, strategy="balanced")
    tensors = [TensorSpec(name=f"w{i}", shape=shape, dtype="float32") for i in range(48)]
    return layout_in(run, tensors), run


@pytest.mark.parametrize(
    ("optimizer", "shape", "warns"),
    [
        ("isoloco", (4096, 4096), True),
        ("isoloco", (8, 32, 64), True),
        ("isoloco", (2048, 512), False),
        ("isoloco", (512, 512, 3), False),
        ("isoloco-wide", (4096, 4096), False),
    ],
)
def test_tiles_that_miss_most_of_the_model(caplog, optimizer, shape, warns):
    flattening.warn_of_narrow_tiles(*model(optimizer, shape))
    assert ("use isoloco-wide" in caplog.text) == warns


@pytest.mark.parametrize(
    ("optimizer", "width", "has_threads", "warns"),
    [
        ("isoloco-wide", 4096, False, True),
        ("isoloco-wide", 4096, True, False),
        ("isoloco-wide", 1024, False, False),
        ("nesterov", 4096, False, False),
    ],
)
def test_wide_matrices_on_one_thread(caplog, monkeypatch, *, optimizer, width, has_threads, warns):
    monkeypatch.setattr(flattening, "num_threads", lambda: 1 + has_threads)
    flattening.warn_of_one_thread(*model(optimizer, (width, width)), 2)
    assert ("--threads" in caplog.text) == warns


@pytest.mark.parametrize(
    ("recipe", "setting", "threads"), [("fast", 0, 3), ("fast", 1, 1), ("classic", 0, 1)]
)
def test_only_the_recipe_takes_all_cores_by_default(monkeypatch, recipe, setting, threads):
    monkeypatch.setattr(machine, "cores", lambda: 2.5)
    run = paper_settings(recipe=recipe, outer_optimizer="isoloco-wide")
    assert flattening.threads_for(setting, run) == threads
