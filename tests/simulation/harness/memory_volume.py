"""A file system in memory that keeps, at a power cut, only what POSIX promises.

A file's contents are safe once the file is synced. A name, or its removal, is safe once its folder
is synced. Any other change may or may not survive, whatever the order in which they were made.
"""

import errno
import io
import os
import random
import stat
from collections.abc import Callable, Generator, Iterable
from pathlib import Path, PosixPath
from typing import ClassVar, NoReturn, Self

from synchronizer_server.store.volume import Lock, Pause, Volume, store_locked


class _File:
    """A file, which may have several names."""

    def __init__(self) -> None:
        self.data = self.synced = b""

    def sync(self) -> None:
        self.synced = self.data

    def cut_power(self, rng: random.Random, share_kept: float) -> None:
        if self.data != self.synced and rng.random() >= share_kept:
            torn = self.data[: rng.randint(0, len(self.data))]
            self.data = rng.choice((self.synced, torn, torn.ljust(len(self.data), b"\0")))
        self.sync()


_Change = dict[str, "_File | _Folder | None"]
"""The names that one operation sets or, with None, removes. It survives whole or not at all."""


class _Folder:
    """A folder, with its synced entries and the changes since."""

    def __init__(self) -> None:
        self.entries: dict[str, _File | _Folder] = {}
        self.synced: dict[str, _File | _Folder] = {}
        self._changes: list[_Change] = []

    def change(self, change: _Change) -> None:
        self._changes.append(change)
        for name, node in change.items():
            if node is None:
                self.entries.pop(name, None)
            else:
                self.entries[name] = node

    def sync(self) -> None:
        self.synced = self.entries.copy()
        self._changes = []

    def cut_power(self, rng: random.Random, share_kept: float) -> None:
        self.entries = self.synced
        for change in [x for x in self._changes if rng.random() < share_kept]:
            self.change(change)
        self.sync()
        for node in self.entries.values():
            node.cut_power(rng, share_kept)


class MemoryVolume(Volume):
    """A `Volume` in memory, with folders and hard links. Its methods raise ``OSError``.

    Attributes:
        root: its top folder. A store or a shard below it keeps all its files here.
    """

    def __init__(self) -> None:
        self._top = _Folder()
        self._locks: dict[Path, Lock] = {}
        # pathlib hands only a path's class on to the paths that it derives.
        self.root: Path = type("MemoryPath", (MemoryPath,), {"volume": self})("/")

    def release_locks(self) -> None:
        """Releases all locks, as the death of their process does."""
        self._locks.clear()

    def cut_power(self, rng: random.Random) -> None:
        """Loses all, some or none of the changes that are not synced, and releases all locks."""
        self.release_locks()
        self._top.cut_power(rng, share_kept=rng.choice((0.0, 0.5, 0.5, 0.9)))

    def durable_files(self, path: Path) -> dict[str, bytes]:
        """Returns the synced contents of a folder's files that no power cut can remove."""
        folder = self._top
        for name in path.parts[1:]:
            node = folder.synced.get(name)
            if not isinstance(node, _Folder) or node is not folder.entries.get(name):
                return {}
            folder = node
        return {
            name: node.synced
            for name, node in folder.synced.items()
            if isinstance(node, _File) and name in folder.entries
        }

    def is_durable(self, path: Path) -> bool:
        """Whether a file exists, and will have the same contents after any power cut."""
        node: _File | _Folder | None = self._top
        for name in path.parts[1:]:
            if not isinstance(node, _Folder) or node.entries.get(name) is not node.synced.get(name):
                return False
            node = node.entries.get(name)
        return isinstance(node, _File) and node.data == node.synced

    def plant(self, path: Path, data: bytes) -> None:
        """Gives a file these contents at once and for good, as damage or an earlier run would."""
        folder = self._folder(path.parts[:-1])
        file = self._file(path) if self.exists(path) else _File()
        file.data = file.synced = data
        folder.entries[path.name] = folder.synced[path.name] = file

    # -- the operations of `Volume` --------------------------------------------------------------

    def write(
        self,
        path: Path,
        parts: Iterable[bytes | memoryview],
        *,
        sync: bool,
        num_bytes: int,
        pause: Pause | None = None,
    ) -> None:
        """See `Volume`."""
        if not self.exists(path):
            self._change(path, {path.name: _File()})
        self._file(path).data = b"".join(parts)
        if sync:
            self.sync(path)

    def overwrite(self, path: Path, start: bytes) -> None:
        """See `Volume`."""
        rest = self._file(path).data[len(start) :]
        self.write(path, (start, rest), sync=True, num_bytes=len(start))

    def sync(self, path: Path) -> None:
        """See `Volume`."""
        self._node(path.parts).sync()

    def exists(self, path: Path) -> bool:
        """See `Volume`."""
        return self._find(path.parts) is not None

    def free_bytes(self, path: Path) -> int | None:
        """See `Volume`. Memory has no size of its own."""
        return None

    def remove_tree(self, path: Path) -> None:
        """See `Volume`."""
        for name, node in list(self._folder(path.parts).entries.items()):
            (self.remove_tree if isinstance(node, _Folder) else self.remove)(path / name)
        self.remove(path)

    def lock(self, path: Path, has_rounds: Callable[[], bool]) -> Lock:
        """See `Volume`. The lock has no file."""
        if path in self._locks:
            raise store_locked(path, "unknown")
        self._locks[path] = _MemoryLock(self._locks, path)
        return self._locks[path]

    # -- the operations of `MemoryPath` ----------------------------------------------------------

    def read(self, path: Path) -> bytes:
        """Returns the contents of a file."""
        return self._file(path).data

    def names(self, path: Path) -> list[str]:
        """Returns the names in a folder."""
        return list(self._folder(path.parts).entries)

    def stat(self, path: Path) -> os.stat_result:
        """Returns the type, the inode and the size of a file or a folder."""
        node = self._node(path.parts)
        mode, size = (
            (stat.S_IFREG, len(node.data)) if isinstance(node, _File) else (stat.S_IFDIR, 0)
        )
        return os.stat_result((mode, id(node), 0, 1, 0, 0, size, 0, 0, 0))

    def make_folder(self, path: Path) -> None:
        """Creates a folder in an existing one."""
        self._create(path, _Folder())

    def link(self, source: Path, target: Path) -> None:
        """Gives a file another name."""
        self._create(target, self._file(source))

    def rename(self, source: Path, target: Path) -> None:
        """Renames a file within its folder, and replaces any file of that name."""
        assert source.parts[:-1] == target.parts[:-1], "moving to another folder is not simulated"
        self._change(target, {source.name: None, target.name: self._file(source)})

    def remove(self, path: Path) -> None:
        """Removes a file or an empty folder."""
        if isinstance(node := self._node(path.parts), _Folder) and node.entries:
            raise os_error(errno.ENOTEMPTY)
        self._change(path, {path.name: None})

    def _create(self, path: Path, node: _File | _Folder) -> None:
        if self.exists(path):
            raise os_error(errno.EEXIST)
        self._change(path, {path.name: node})

    def _change(self, path: Path, change: _Change) -> None:
        self._folder(path.parts[:-1]).change(change)

    def _find(self, parts: tuple[str, ...]) -> _File | _Folder | None:
        node: _File | _Folder | None = self._top
        for name in parts[1:]:
            node = node.entries.get(name) if isinstance(node, _Folder) else None
        return node

    def _node(self, parts: tuple[str, ...]) -> _File | _Folder:
        if (node := self._find(parts)) is None:
            raise os_error(errno.ENOENT)
        return node

    def _folder(self, parts: tuple[str, ...]) -> _Folder:
        if not isinstance(node := self._node(parts), _Folder):
            raise os_error(errno.ENOTDIR)
        return node

    def _file(self, path: Path) -> _File:
        if not isinstance(node := self._node(path.parts), _File):
            raise os_error(errno.EISDIR)
        return node


class MemoryPath(PosixPath):
    """A path on a `MemoryVolume`, with the methods that stores and shards use.

    Any other access to its file raises ``TypeError`` instead of reaching the machine's disk.
    """

    volume: ClassVar[MemoryVolume]

    def __fspath__(self) -> NoReturn:
        raise TypeError(f"{self} lies in memory; use its own methods, or those of its volume")

    def open(self, mode: str = "r", *_: object, **__: object) -> io.BytesIO:  # type: ignore[override]
        """Opens the file for reading bytes."""
        assert mode == "rb", "files are written through their volume"
        return io.BytesIO(self.volume.read(self))

    def iterdir(self) -> Generator[Self]:
        """See `Path`."""
        return (self / name for name in self.volume.names(self))

    def stat(self, *, follow_symlinks: bool = True) -> os.stat_result:
        """See `Path`."""
        return self.volume.stat(self)

    def mkdir(self, mode: int = 0o777, parents: bool = False, exist_ok: bool = False) -> None:
        """See `Path`."""
        if parents and not self.volume.exists(self.parent):
            self.parent.mkdir(parents=True)
        if not (exist_ok and self.volume.exists(self)):
            self.volume.make_folder(self)

    def hardlink_to(self, target: Path) -> None:  # type: ignore[override]
        """See `Path`."""
        self.volume.link(target, self)

    def replace(self, target: Self) -> Self:  # type: ignore[override]
        """See `Path`."""
        self.volume.rename(self, target)
        return target

    def unlink(self, missing_ok: bool = False) -> None:
        """See `Path`."""
        if not missing_ok or self.volume.exists(self):
            self.volume.remove(self)

    def rmdir(self) -> None:
        """See `Path`."""
        self.volume.remove(self)


class _MemoryLock:
    def __init__(self, locks: dict[Path, Lock], path: Path) -> None:
        self._locks = locks
        self._path = path

    def is_held(self) -> bool:
        return self._locks.get(self._path) is self

    def release(self) -> None:
        if self.is_held():
            del self._locks[self._path]


def os_error(number: int) -> OSError:
    """Returns the error that the kernel would give."""
    return OSError(number, os.strerror(number))
