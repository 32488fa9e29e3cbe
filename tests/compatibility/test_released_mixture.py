"""A release's run on named sources keeps its places in them, and its discarded snapshots."""

import pytest

from synchronizer_server.store.paths import StorePaths
from synchronizer_server.store.stored_settings import newest_record
from tests.compatibility.record_mixture import SOURCES, next_samples, restore, sources_in
from tests.compatibility.versions import recorded, releases_from, unpack


@pytest.fixture(params=releases_from("0.7.0"))
def readings(request, tmp_path) -> dict:
    return unpack(recorded(request.param) / "mixture.tar.xz", tmp_path)


def test_its_record_keeps_the_sources_in_its_extensions(readings, tmp_path):
    assert sources_in(tmp_path) == readings["sources"]
    assert {name: x[0] for name, x in readings["sources"].items() if x[2]} == SOURCES


def test_latest_passes_over_its_discarded_snapshot(readings, tmp_path):
    newest = newest_record(StorePaths(tmp_path / "store", 0))
    result = restore(tmp_path, "latest")
    assert str(result.manifest.name) == readings["kept"]
    given_up = f"{newest.term}.{newest.global_step}"  # This restore has kept it as a snapshot.
    assert list(map(str, result.discarded)) == [readings["discarded"], given_up]


def test_its_discarded_snapshot_is_restored_by_name(readings, tmp_path):
    assert restore(tmp_path, readings["discarded"]).was_discarded


@pytest.mark.asyncio
async def test_it_continues_with_the_samples_that_its_release_takes(readings, tmp_path):
    assert await next_samples(tmp_path) == readings["continued"]


@pytest.mark.asyncio
@pytest.mark.release
async def test_its_snapshot_continues_with_the_samples_that_its_release_takes(readings, tmp_path):
    restore(tmp_path, "latest")
    assert await next_samples(tmp_path) == readings["restored"]
