"""The stores and tapes that record_operated.py wrote keep their meaning."""

from pathlib import Path

import pytest

from diloco_fleet.replay.run import replay
from learner_client.data.order import SampleOrder
from synchronizer_server.store.positions import Positions
from synchronizer_server.store.stored_settings import stored_settings
from synchronizer_server.tape.reader import Tape
from tests.compatibility.record_operated import ExactToy, marks_in
from tests.compatibility.versions import unpack
from tests.support.learner.reading_site import LENGTH, SHARDS, Site, hub_in
from tests.support.run_settings import paper_settings
from tests.support.tiers import for_release

FILES = Path(__file__).with_name("operated") / "0.6.0"
SHUFFLED = SampleOrder(LENGTH, epoch=0, seed=0)


@pytest.mark.asyncio
@pytest.mark.parametrize("loader", ["loader", *for_release("sampler")])
async def test_a_shard_continues_behind_its_skipped_samples(tmp_path, caplog, loader):
    num_seen = unpack(FILES / f"skipped-{loader}.tar.xz", tmp_path)["num_seen"]
    data = (tmp_path / "store/group-000/positions.json").read_bytes()
    positions = Positions.decode(data)
    assert positions.shards[0].restored_places not in (b"", positions.shards[0].places)
    assert positions.encode() == data
    async with hub_in(tmp_path, SHARDS) as hub, Site(hub, tmp_path, loader=loader) as site:
        await site.rounds(1)
    assert site.samples[0] == (SHUFFLED[num_seen] if loader == "sampler" else num_seen)
    assert "DATA_" not in caplog.text


@pytest.mark.asyncio
@pytest.mark.release
async def test_a_leased_run_keeps_its_settings_data_and_curves(tmp_path):
    readings = unpack(FILES / "leased.tar.xz", tmp_path)
    run = paper_settings(**stored_settings(tmp_path / "store"))
    assert run == paper_settings(**readings["settings"])
    # A mark's last field holds the places in named sources, which this run does not have.
    assert marks_in(tmp_path / "store") == [[*mark, None] for mark in readings["marks"]] != []
    async with hub_in(tmp_path, run) as hub, Site(hub, tmp_path, loader="sampler") as site:
        curves = hub.engine.curves.current
        assert site.learner.settings.data_length == LENGTH
        await site.rounds(1)
    assert list(map(list, curves.losses)) == readings["losses"] != []
    assert list(map(list, curves.evaluations["loss"])) == readings["evaluations"]
    assert site.samples[0] == SHUFFLED[readings["num_merged"]]


def test_a_store_without_its_settings_still_has_its_recipe(tmp_path):
    settings = unpack(FILES / "leased.tar.xz", tmp_path)["settings"]
    (tmp_path / "store/settings.json").unlink()
    inferred = stored_settings(tmp_path / "store")
    for name in ("recipe", "outer_optimizer", "codec_up"):
        assert inferred[name] == settings[name]


def test_kept_steps_and_skipped_flattening_replay_bit_for_bit(tmp_path):
    readings = unpack(FILES / "fast.tar.xz", tmp_path)
    tape = Tape(tmp_path / "tape")
    assert {x.round.skips_flattening for x in tape if x.HasField("round")} == {False, True}
    assert any(entry.apply.pushed_step for x in tape for entry in x.trace.trace.entries)
    assert replay(tape, ExactToy).hash == readings["hash"]
