"""A store writes its departed learners only when they change, and gives back whole records."""

import contextlib
import json
import shutil
from pathlib import Path

import pytest

from decoupled_diloco.errors import DilocoError, Reason
from synchronizer_server.store.disk import DiskStore
from synchronizer_server.store.envelope import decode_record
from synchronizer_server.store.paths import StorePaths
from synchronizer_server.store.record_json import record_from_dict, record_from_json, record_to_json
from synchronizer_server.store.stored_settings import newest_record
from tests.compatibility.record_departed import DEPARTED
from tests.compatibility.record_range_log import RANGE_LOG
from tests.compatibility.versions import unpack
from tests.support.synchronizer.store_scenario import (
    RUN,
    assert_holds,
    begin,
    departed,
    rounds_with,
    takeover,
)

TABLE = departed("left-1", "left-2")


@pytest.fixture(params=["disk", "async"])
def store(tmp_path, request):
    with contextlib.closing(DiskStore(tmp_path, RUN, durability=request.param)) as store:
        yield store


def tables_in(folder: Path) -> list[Path]:
    return sorted(folder.glob("group-000/*/departed-*"))


def test_rounds_share_one_file_and_load_whole(tmp_path, store):
    record = rounds_with(store, begin(store), 1, TABLE)
    [file] = tables_in(tmp_path)
    written = file.stat().st_ino
    record = rounds_with(store, record, 9, TABLE)
    assert file.stat().st_ino == written
    assert not any(b"left-1" in x.read_bytes() for x in tmp_path.glob("group-000/*/round-*"))
    assert record.local_steps == {"a": 7, "left-1": 5, "left-2": 5}
    assert record == record_from_json(record_to_json(record))
    assert newest_record(StorePaths(tmp_path, 0)) == record
    assert_holds(store, record)
    assert_holds(store, begin(store))


def test_a_table_goes_with_its_last_record_and_may_return(tmp_path, store):
    record = begin(store)
    for table in (TABLE, departed("left-1"), departed(), TABLE):
        record = rounds_with(store, record, 12, table)
        assert [x.read_text() for x in tables_in(tmp_path)] == [table.text] * bool(table.shards)
    assert_holds(store, record)


def test_a_snapshot_needs_no_file_of_the_store(tmp_path, store):
    record = rounds_with(store, begin(store), 2, TABLE)
    store.pin(store.cut())
    [file] = tmp_path.glob("snapshots/*/round-*")
    assert decode_record(file.read_bytes()).record == record


def flip_a_figure(file: Path) -> None:
    file.write_text(file.read_text().replace("600", "601"))


@pytest.mark.parametrize("harm", [flip_a_figure, Path.unlink])
def test_a_running_store_repairs_the_file(tmp_path, store, harm):
    record = rounds_with(store, begin(store), 2, TABLE)
    harm(*tables_in(tmp_path))
    [damage] = filter(None, (check() for check in store.checks()))
    assert damage.repair()
    assert_holds(store, record)


@pytest.mark.parametrize(
    ("harm", "reason"), [(flip_a_figure, Reason.STORE_CORRUPT), (Path.unlink, Reason.STORE_LOST)]
)
def test_a_start_names_a_damaged_file(tmp_path, store, harm, reason):
    rounds_with(store, begin(store), 12, TABLE)
    [file] = tables_in(tmp_path)
    harm(file)
    with pytest.raises(DilocoError, match=file.name) as caught:
        store.load()
    assert caught.value.reason is reason


def test_a_recorded_store_opens_whole(tmp_path):
    expected = record_from_dict(unpack(DEPARTED, tmp_path))
    assert len(tables_in(tmp_path / "store")) == 1
    assert expected.tokens_processed_by_learner == {"b": 320, "c": 320}
    with contextlib.closing(DiskStore(tmp_path / "store", RUN)) as store:
        assert store.load()[0] == expected


def test_a_store_of_whole_records_continues_with_a_table(tmp_path):
    path = shutil.copytree(RANGE_LOG / "store", tmp_path / "store")
    last_step = json.loads((RANGE_LOG / "readings.json").read_text())["store"]["global_step"]
    with contextlib.closing(DiskStore(path, RUN)) as store:
        before, _ = store.load()
        record = takeover(before, 2).with_departed(TABLE)
        store.begin_term(2, record)
        loaded, _ = store.load()
    assert (loaded, loaded.global_step) == (record, last_step)
    assert loaded.incarnations == {**before.incarnations, **TABLE.incarnations}
