"""A release's indexed corpus gives the same batches today, and its sources the same corpus."""

import json

import pytest

from tests.compatibility import stored
from tests.compatibility.versions import NEWEST_WITH_RUN, TODAY, copy_of, releases_from
from tests.support.fleet.command_line import output_of

pytestmark = pytest.mark.parametrize("release", releases_from("0.3.0", NEWEST_WITH_RUN))


@pytest.mark.integration
@pytest.mark.usefixtures("same_kernels")
def test_tape_replays_bit_for_bit_on_the_mixture(release, tmp_path):
    folder = copy_of(release, "indexed", tmp_path)
    readings = json.loads((folder / "readings.json").read_text())
    assert stored.replay_hash(TODAY, folder / "run") == readings["replay"]


def test_preparing_again_gives_the_same_hash(release, tmp_path, monkeypatch):
    folder = copy_of(release, "indexed", tmp_path)
    monkeypatch.chdir(folder)
    output_of("prepare", "--run-dir", "again", "--config", "fleet.toml")
    old, new = (json.loads((folder / x / "data/corpus.json").read_text()) for x in ("run", "again"))
    assert (new["format_version"], new["hash"]) == (2, old["hash"])
