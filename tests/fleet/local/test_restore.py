"""Restoring a snapshot of a local fleet: all stores, from a folder or a URL."""

from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.storage.snapshots import part_name
from decoupled_diloco.values.urls import Url
from decoupled_diloco.values.versions import Incarnation
from diloco_fleet.commands.snapshot import command as snapshot_command
from diloco_fleet.local.restore import list_snapshots, resume_from
from diloco_fleet.run_files import RunFiles
from synchronizer_server.core.data.records import DataRecord, WentBack
from synchronizer_server.core.forks import with_term_end
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.store.base import Manifest
from synchronizer_server.store.disk import DiskStore
from tests.support.messages import lines_mention, mentions
from tests.support.synchronizer.branch_kit import store_a_run
from tests.support.synchronizer.store_scenario import (
    DESCRIPTION,
    RUN,
    begin,
    bits,
    following,
    name_of,
    rounds,
    seed,
    state_of,
    takeover,
)


def open_store(files: RunFiles, index: int) -> DiskStore:
    return DiskStore(files.store_of(index), RUN, snapshots=files.snapshots)


def follow(store: DiskStore, count: int) -> None:
    """A standby's store: the same rounds, installed."""
    store.load()
    store.open_run(DESCRIPTION)
    record, fragments = seed()
    store.install(record, fragments)
    for _ in range(count):
        record, fragments = following(record)
        store.install(record, fragments)


@pytest.fixture
def files(tmp_path: Path) -> RunFiles:
    return RunFiles(tmp_path)


def taken(files: RunFiles) -> RoundRecord:
    """A snapshot of round 5 that lacks learner b's checkpoint; then six more rounds."""
    store = open_store(files, 0)
    cut = rounds(store, begin(store), 5)
    store.pin(store.cut())
    (files.snapshots / str(name_of(cut)) / part_name("a")).write_bytes(b"the part of a")
    participants = {"a": Incarnation(1, 1), "b": Incarnation(1, 1)}
    store.snapshots.keep(
        Manifest(
            name=name_of(cut), run_id=RUN, group=0, versions=(), participants=participants,
            left_out={"c": "left"},
        ),
        2,
    )  # fmt: skip
    rounds(store, cut, 6)
    store.close()
    return cut


@pytest.mark.parametrize("standby", [False, True], ids=["alone", "with a standby"])
def test_restore_gives_all_stores_one_term_and_names_missing_checkpoints(
    files: RunFiles, standby: bool
) -> None:
    cut = taken(files)
    if standby:
        second = open_store(files, 1)
        follow(second, 11)
        begin(second)  # it has led, so its terms are ahead
        second.close()
    said: list[str] = []
    resume_from(files, RUN, "latest", said.append)
    assert "6 newer rounds are discarded" in said[0]
    assert mentions(said[1], "b", "checkpoint")
    assert mentions(said[1], files.snapshots, "script")
    assert len(said) == 2
    for index in (0, 1) if standby else (0,):
        store = open_store(files, index)
        loaded = store.load()
        assert loaded is not None
        term = 3 if standby else 2
        data = DataRecord(went_back=WentBack(snapshot="1.5", term=term, awaited={}))
        assert loaded[0] == replace(takeover(with_term_end(cut), term), data=data)
        assert bits(loaded[1]) == bits(state_of(cut))
        store.close()
    restored, *rescued = list_snapshots(files.snapshots)
    assert restored == "1.5  a, b  left out: c (left)"
    assert mentions(rescued[0], "1.11", "discarded")
    files.config.write_text("[fleet]\n")
    for folder in (files.root, files.snapshots):
        listed = CliRunner().invoke(snapshot_command, ["list", str(folder)])
        assert listed.output.splitlines() == [restored, *rescued]


def test_lost_stores_are_restored_from_a_url(files: RunFiles, tmp_path: Path) -> None:
    cut, new = taken(files), RunFiles(tmp_path / "new")
    resume_from(new, RUN, "latest", print, snapshots=Url(f"file://{files.snapshots}"))
    with closing(open_store(new, 0)) as store:
        assert bits(store.load()[1]) == bits(state_of(cut))


@pytest.mark.parametrize(
    ("choice", "skip_data", "reason", "text"),
    [
        ("4", None, Reason.SNAPSHOT_NOT_FOUND, r"there are: 1\.5"),
        ("5", "-1", Reason.CONFIG_INVALID, "give a number of samples, or discarded"),
        ("5", "10", Reason.CONFIG_CONFLICT, "needs data_mode = leases.*; give discarded"),
    ],
)
def test_a_refused_restore_changes_nothing(files, choice, skip_data, reason, text) -> None:
    taken(files)
    with pytest.raises(DilocoError, match=text) as caught:
        resume_from(files, RUN, choice, lambda _: None, skip_data=skip_data)
    assert caught.value.reason is reason
    store = open_store(files, 0)
    loaded = store.load()
    assert loaded is not None
    assert loaded[0].global_step == 11
    store.close()


def test_a_snapshot_is_deleted_by_its_name(tmp_path: Path) -> None:
    store_a_run(tmp_path / "store", "uid")
    arguments = ["delete", "1.2", str(tmp_path / "snapshots")]
    assert CliRunner().invoke(snapshot_command, arguments).exit_code == 0
    assert not list((tmp_path / "snapshots").iterdir())
    assert "SNAPSHOT_NOT_FOUND" in str(CliRunner().invoke(snapshot_command, arguments).exception)


def test_list_reports_that_there_are_no_snapshots(files: RunFiles) -> None:
    assert lines_mention(list_snapshots(files.snapshots), ("no", files.snapshots))


def test_list_tells_a_mistyped_folder_from_an_empty_one(tmp_path: Path) -> None:
    assert "does not exist" in list_snapshots(tmp_path / "snapshost")[0]
    assert "does not exist" not in list_snapshots(tmp_path)[0]


def test_run_without_any_join_has_no_snapshot(files: RunFiles) -> None:
    for make in (lambda: None, lambda: open_store(files, 0).close()):
        make()
        with pytest.raises(DilocoError) as caught:
            resume_from(files, RUN, "latest", print)
        assert caught.value.reason is Reason.SNAPSHOT_NOT_FOUND
        assert mentions(caught.value.message, files.snapshots, "--snapshots", "--snapshot")
