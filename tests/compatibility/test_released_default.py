"""A run of a release's default recipe keeps its arithmetic, whatever that recipe is today."""

import shutil
from collections import Counter

import pytest

from decoupled_diloco.outer.optimizers.isoloco_wide import IsolocoWide
from diloco_fleet.compat.plain_flattening import flatten_wide
from diloco_fleet.replay.run import replay
from synchronizer_server.tape.reader import Tape
from tests.compatibility.record_default import FLAGS, SYNC, Trainee, settings_in, train
from tests.compatibility.versions import FIRST_WITH_RECIPES, recorded, releases_from, unpack
from tests.support.run_settings import paper_settings
from tests.support.synchronizer.recipe_choices import choose, listing, of_recipe


@pytest.fixture(params=releases_from(FIRST_WITH_RECIPES))
def readings(request, tmp_path) -> dict:
    return unpack(recorded(request.param) / "default.tar.xz", tmp_path)


def test_its_tape_of_five_flattened_syncs_replays_bit_for_bit(readings, tmp_path):
    tape = Tape(tmp_path / "store/tape")
    rounds = [x.round for x in tape if x.HasField("round") and not x.round.skips_flattening]
    assert tape.settings.recipe == "fast"
    assert Counter(x.fragment for x in rounds) == dict.fromkeys(range(SYNC), 5)
    assert replay(tape, Trainee).hash == readings["stored"]["hash"]


@pytest.mark.parametrize("flags", [{}, {"recipe": "fast"}], ids=["no flags", "recipe named again"])
def test_its_store_keeps_all_settings(readings, flags, tmp_path):
    assert settings_in(tmp_path, **flags) == paper_settings(**readings["settings"])


def test_it_keeps_its_recipe_under_the_settings_file_of_the_chart_and_compose(readings, tmp_path):
    run = choose(tmp_path / "store", listing(tmp_path)).run
    assert of_recipe(run) == of_recipe(paper_settings(**readings["settings"]))
    assert run.data_mode == readings["settings"]["data_mode"] == "shards"


def test_its_description_alone_keeps_the_recipe_as_in_a_snapshot(readings, tmp_path):
    (tmp_path / "store/settings.json").unlink()
    shutil.rmtree(tmp_path / "store/tape")
    expected = readings["settings"] | {"snapshot_every": -1, "keep_snapshots": 0}  # the defaults
    assert settings_in(tmp_path, **FLAGS) == paper_settings(**expected).resolved()


@pytest.mark.asyncio
async def test_it_continues_to_the_bits_that_its_release_reaches(readings, tmp_path, monkeypatch):
    """The last bits of BLAS depend on the processor, so the release's product stands in for it."""
    monkeypatch.setattr(IsolocoWide, "flatten", staticmethod(flatten_wide))
    continued = await train(tmp_path, settings_in(tmp_path), 1)
    assert continued["hash"] == readings["continued"]["hash"]
    for curve in ("losses", "evaluations"):
        stored = readings["stored"][curve]
        assert continued[curve][: len(stored)] == stored != []
