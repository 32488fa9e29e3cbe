"""A branch inherits its parent's recipe, except that it decides anew whether to flatten."""

import pytest

from diloco_fleet.local.restore import resolve_branch
from diloco_fleet.local.settings import resolve
from diloco_fleet.run_files import RunFiles
from tests.support.synchronizer.recipe_choices import of_recipe


@pytest.mark.parametrize(
    ("of_parent", "flags", "expected"),
    [
        ("fast", {}, "auto"),
        ("fast", {"recipe": "fast"}, "fast"),
        ("finetune", {}, "finetune"),
        ("classic", {}, "classic"),
    ],
)
def test_only_the_recipe_fast_gives_way_to_auto(of_parent, flags, expected, tmp_path, monkeypatch):
    parent = resolve({"recipe": of_parent, "codec_up": "int8"}, {}, None, default_run_id="main")
    RunFiles(tmp_path).config.write_text(parent.to_toml())
    stored = of_recipe(parent.run.value)
    monkeypatch.setattr("diloco_fleet.local.restore.begun_in", lambda _: stored)
    branch = resolve_branch(flags, None, RunFiles(tmp_path), "branch").run.value
    assert of_recipe(branch) == stored | {"recipe": expected}


def test_a_branch_keeps_its_parents_fixed_shards(tmp_path):
    parent = resolve({"data_mode": "shards"}, {}, None, default_run_id="main")
    RunFiles(tmp_path).config.write_text(parent.to_toml())
    assert resolve_branch({}, None, RunFiles(tmp_path), "branch").run.value.data_mode == "shards"
