"""Reads the whole fragments of a stored round, whichever release wrote it, on any number of shards.

Restarts, restores, exports and changes of the number of shards all read through `StoredCut`. It
takes no lock and changes no file.
"""

from collections.abc import Callable
from io import BufferedIOBase
from pathlib import Path
from typing import Any

from decoupled_diloco import presence
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Layout, Share, ranges_of
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.storage import store_format as names
from decoupled_diloco.storage.range_files import WHOLE, RangeFile, RangeFiles, apply_file, using
from decoupled_diloco.storage.records import StoredRound, listing

OpenPath = Callable[[Path], BufferedIOBase]


class StoredCut:
    """The fragments of one round in a snapshot, or in a store and the stores in its ``shards/``.

    Its methods raise STORE_LOST or STORE_CORRUPT with the file's path, or ``OSError``.

    Args:
        root: the directory of the snapshot or of the synchronizer's store.
        stored: the round.
        layout: the run's layout, which only a round of several shards needs.
    """

    def __init__(self, root: Path, stored: StoredRound[Any], layout: Layout | None = None) -> None:
        self._root = root
        self._stored = stored
        self._layout = layout
        self._group = root / names.group_name(0)
        self._is_store = presence.is_dir(self._group)
        folders = [root]
        if self._is_store and stored.num_shards == 1:
            folders = [self._group / names.LOG_FOLDER]
        elif self._is_store:
            folders = [root / names.SHARDS_FOLDER, *listing(root / names.SHARDS_FOLDER)]
        self._files = RangeFiles(folders[0], [path for x in folders for path in listing(x)])

    @property
    def missing(self) -> list[int]:
        """The shards that should hold ranges, but of which no file was found."""
        if self._stored.num_shards == 1:
            return []
        found = {file.share for file in self._files.paths()}
        fragments = range(len(self._stored.record.versions))
        needed = {target.share for fragment in fragments for target, _ in self._ranges(fragment)}
        return sorted(share.shard for share in needed - found)

    def paths_of(self, fragment: int) -> list[Path]:
        """Returns the files that `read` opens for a fragment."""
        if named := self._stored.named_files:
            return named[fragment].paths(fragment, self._folder_of_term)
        files = self._files
        targets = (target for target, _ in self._ranges(fragment))
        return [files.path(file) for target in targets for file in files.leading_to(target)]

    def read(
        self, fragment: int, open_path: OpenPath = lambda path: path.open("rb")
    ) -> FragmentState:
        """Rebuilds a fragment, checks every byte, and checks that it is the record's version."""
        paths = self.paths_of(fragment)
        if named := self._stored.named_files:
            state = named[fragment].replay(paths, open_path)
        elif len(ranges := self._ranges(fragment)) == 1:
            state = self._replay(ranges[0][0], open_path)
        else:
            assert self._layout is not None, "it gave the ranges"
            state = FragmentState.empty(self._layout.fragments[fragment].num_elements)
            for target, start in ranges:
                state.put(start, self._replay(target, open_path))
        version = self._stored.record.versions[fragment]
        if not state.is_version(version):
            why = f"{paths[-1]} is damaged: fragment {fragment} is not version {version}"
            raise DilocoError(Reason.STORE_CORRUPT, why, path=paths[-1])
        return state

    def _ranges(self, fragment: int) -> list[tuple[RangeFile, int]]:
        """Returns each range of a fragment's version, with the index of its first element."""
        version = self._stored.record.versions[fragment]
        num_shards = self._stored.num_shards
        if num_shards == 1:
            return [(RangeFile.of(WHOLE, fragment, version), 0)]
        assert self._layout is not None, "a round of several shards comes with its layout"
        return [
            (RangeFile.of(Share(part.shard, num_shards), fragment, version), part.start)
            for part in ranges_of(self._layout, fragment, num_shards)
        ]

    def _replay(self, target: RangeFile, open_path: OpenPath) -> FragmentState:
        rebuilt = None
        for file in self._files.leading_to(target):
            path = self._files.path(file)
            with using(path), open_path(path) as content:
                rebuilt = apply_file(file, content, rebuilt)
        assert rebuilt is not None, "the first file is a checkpoint"
        return rebuilt.state

    def _folder_of_term(self, term: int) -> Path:
        return self._group / names.term_name(term) if self._is_store else self._root
