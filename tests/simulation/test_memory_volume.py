"""The volume in memory keeps what is synced, and may lose anything else at a power cut."""

import os
import random
from collections.abc import Callable
from pathlib import Path

import pytest

from decoupled_diloco.errors import Reason
from synchronizer_server.store.files import (
    Draft,
    WriterLock,
    make_directory,
    sync_path,
    write_atomic,
    write_durably,
)
from tests.simulation.harness.memory_volume import MemoryVolume
from tests.support.messages import raises


def outcomes(change: Callable[[Path], object]) -> set[tuple[bytes | None, ...]]:
    """Returns what the files ``a`` and ``b`` may hold after a change and a power cut."""
    found = set()
    for seed in range(60):
        volume = MemoryVolume()
        make_directory(folder := volume.root / "folder")
        write_durably(folder / "a", b"1")
        change(folder)
        volume.cut_power(random.Random(seed))
        paths = folder / "a", folder / "b"
        found.add(tuple(x.read_bytes() if volume.exists(x) else None for x in paths))
    return found


def test_a_synced_file_with_a_synced_name_survives() -> None:
    assert outcomes(lambda folder: write_durably(folder / "b", b"2")) == {(b"1", b"2")}


def test_a_synced_file_may_lose_its_new_name_but_is_never_torn() -> None:
    found = outcomes(lambda folder: write_atomic(folder / "a", b"2", sync=True))
    assert found == {(b"1", None), (b"2", None)}


def test_an_unsynced_file_may_be_empty_or_zeroed_although_its_name_is_synced() -> None:
    def change(folder: Path) -> None:
        write_atomic(folder / "a", b"2", sync=False)
        sync_path(folder)

    assert outcomes(change) == {(b"2", None), (b"", None), (b"\0", None)}


def test_a_link_and_a_later_removal_survive_independently() -> None:
    def change(folder: Path) -> None:
        (folder / "b").hardlink_to(folder / "a")
        assert (folder / "b").samefile(folder / "a")
        (folder / "a").unlink()

    assert outcomes(change) == {(a, b) for a in (b"1", None) for b in (b"1", None)}


def test_a_synced_file_is_lost_with_a_folder_whose_name_is_not_synced() -> None:
    volume = MemoryVolume()
    (folder := volume.root / "folder").mkdir()
    write_durably(folder / "a", b"1")
    assert (volume.is_durable(folder / "a"), volume.durable_files(folder)) == (False, {})
    sync_path(volume.root)
    assert (volume.is_durable(folder / "a"), volume.durable_files(folder)) == (True, {"a": b"1"})


def test_a_draft_gets_its_header() -> None:
    path = MemoryVolume().root / "entry"
    Draft(path, 4, b"body" * 2000).finish(b"head")
    assert path.read_bytes() == b"head" + b"body" * 2000


def test_a_lock_admits_one_writer_until_the_power_fails() -> None:
    volume = MemoryVolume()
    WriterLock(volume.root / "lock", bool).check()
    with raises(Reason.STORE_LOCKED, "in use"):
        WriterLock(volume.root / "lock", bool)
    volume.cut_power(random.Random(0))
    WriterLock(volume.root / "lock", bool).check()


def test_a_path_in_memory_never_reaches_the_disk() -> None:
    with pytest.raises(TypeError, match="lies in memory"):
        os.stat(MemoryVolume().root / "tmp")
