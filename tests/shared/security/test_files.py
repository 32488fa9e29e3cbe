"""Watched files are reloaded on change and tolerate invalid replacements."""

import os
import threading
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.security import files
from decoupled_diloco.security.files import WatchedFiles

PATIENCE_S = 20.0


def text_of(contents: Sequence[bytes]) -> str:
    text = contents[0].decode()
    if text == "bad":
        raise UsageError(Reason.CONFIG_INVALID, "it makes no sense")
    return text


def in_time(ask: Callable[[], str]) -> str:
    """Returns the result of a call that must not block."""
    told: list[str] = []
    thread = threading.Thread(target=lambda: told.append(ask()), daemon=True)
    thread.start()
    thread.join(PATIENCE_S)
    assert told, "it waits"
    return told[0]


def put_pipe(path: Path) -> None:
    path.unlink()
    os.mkfifo(path)


def put_folder(path: Path) -> None:
    path.unlink()
    path.mkdir()


def put_endless(path: Path) -> None:
    path.unlink()
    path.symlink_to("/dev/zero")


def put_loop(path: Path) -> None:
    path.unlink()
    path.symlink_to(path)


@pytest.mark.parametrize(
    "spoil",
    [put_pipe, put_folder, put_endless, put_loop, Path.unlink, lambda x: x.write_text("bad")],
)
def test_non_regular_file_neither_blocks_nor_changes_the_value(
    spoil: Callable[[Path], None], tmp_path: Path
) -> None:
    path = tmp_path / "file"
    path.write_text("old")
    watched = WatchedFiles([path], text_of)
    new = tmp_path / "new"
    new.write_text("new")  # now, or it may get the inode of the old one, and its time
    spoil(path)
    for _ in range(2):
        assert in_time(watched.current) == "old"
    if path.is_dir() and not path.is_symlink():
        path.rmdir()
    new.replace(path)
    assert in_time(watched.current) == "new"


def test_looking_at_a_folder_leaves_nothing_open(tmp_path: Path) -> None:
    before = len(os.listdir("/proc/self/fd"))
    for _ in range(20):
        with pytest.raises(UsageError, match=r"^CONFIG_INVALID.*Is a directory"):
            WatchedFiles([tmp_path], text_of)
    assert len(os.listdir("/proc/self/fd")) < before + 20


def test_a_process_does_not_start_on_a_pipe(tmp_path: Path) -> None:
    path = tmp_path / "pipe"
    os.mkfifo(path)

    def start() -> str:
        with pytest.raises(UsageError, match=r"^CONFIG_INVALID.*/pipe.*regular file"):
            WatchedFiles([path], text_of)
        return "refused"

    assert in_time(start) == "refused"


def test_a_second_change_that_leaves_no_trace_is_seen_all_the_same(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = [0.0]
    monkeypatch.setattr(files, "_clock", lambda: now[0])
    path = tmp_path / "file"
    path.write_text("one")
    watched = WatchedFiles([path], text_of)
    monkeypatch.setattr(watched, "_stat_files", lambda: ())  # a clock that stands still
    watched.current()
    path.write_text("two")
    assert watched.current() == "one"
    now[0] += files._TICK_S
    assert watched.current() == "two"


def test_a_folder_that_is_swapped_as_kubernetes_does_it_is_taken_up(tmp_path: Path) -> None:
    for name in ("one", "two"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "file").write_text(name)
    (tmp_path / "..data").symlink_to("one")
    (tmp_path / "file").symlink_to("..data/file")
    watched = WatchedFiles([tmp_path / "file"], text_of)
    (tmp_path / "..new").symlink_to("two")
    (tmp_path / "..new").replace(tmp_path / "..data")
    assert watched.current() == "two"


def test_rewriting_identical_contents_keeps_the_value(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_text("same")
    watched = WatchedFiles([path], lambda contents: [contents[0].decode()])
    before = watched.current()
    os.utime(path, ns=(1, 1))
    assert watched.current() is before


@pytest.mark.slow_storage
def test_the_value_stays_in_use_while_the_storage_hangs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (path := tmp_path / "file").write_text("old")
    watched, answers = WatchedFiles([path], text_of), threading.Event()
    monkeypatch.setattr(watched, "_stat_files", answers.wait)
    path.write_text("new")
    assert [in_time(watched.current) for _ in range(3)] == ["old"] * 3
    answers.set()
    watched._spool.wait(PATIENCE_S)
    assert watched.current() == "new"
