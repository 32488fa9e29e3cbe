"""A data set of the rows of Parquet files, on disk or in object storage, for a shuffle by blocks.

Copy this file into your project. It needs ``pyarrow``, and ``s3fs`` for S3::

    rows = ParquetRows("s3://bucket/web/*.parquet", cache="/dev/shm/web", cache_bytes=4 << 30)
    sampler = FleetBatchSampler(island, {"web": Source(rows, block_size=8000)}, 8)
    loader = DataLoader(rows, batch_sampler=sampler, num_workers=2, collate_fn=tokenize)

All ranks and workers of a node share the cache, so the node fetches and decodes a row group once.
"""

import contextlib
import fcntl
import itertools
import os
import shutil
from bisect import bisect_right
from collections.abc import Iterator
from pathlib import Path
from typing import Any, BinaryIO

import fsspec
import pyarrow
from fsspec.utils import tokenize
from pyarrow import parquet

NUM_LOCKS = 256
SUFFIX = ".parquet-rows.arrow"

Columns = dict[str, pyarrow.ChunkedArray]


class ParquetRows:
    """Returns each row as a dict, and keeps the newest row groups in a folder as Arrow files.

    Args:
        pattern: a glob pattern or URL. Its files count in the order of their names.
        cache: a folder on this node, best in memory.
        cache_bytes: the limit on that folder. Give it twice the decoded size of the open blocks.
            The cache takes at most half of its volume, so enlarge a container's /dev/shm to match.
    """

    def __init__(self, pattern: str, *, cache: str | Path, cache_bytes: int) -> None:
        self._pattern = pattern
        self._cache = Path(cache)
        (self._cache / "locks").mkdir(parents=True, exist_ok=True)
        # A loader's workers pass their batches through /dev/shm too.
        self._cache_bytes = min(cache_bytes, shutil.disk_usage(cache).total // 2)
        self._mapped: dict[str, Columns] = {}
        filesystem, root = fsspec.url_to_fs(pattern)
        self._listing = filesystem.glob(root, detail=True)
        self._footers = {}
        for path in sorted(self._listing):
            with self.open(path) as file:
                self._footers[path] = parquet.read_metadata(file)
        if not self._footers:
            raise FileNotFoundError(f"no file matches {pattern}")
        footers = self._footers.items()
        self._groups = [(path, i) for path, x in footers for i in range(x.num_row_groups)]
        versions = {path: tokenize(info) for path, info in self._listing.items()}
        self._names = [f"{versions[path]}-{i}{SUFFIX}" for path, i in self._groups]
        lengths = (self._footers[path].row_group(i).num_rows for path, i in self._groups)
        self._starts = [0, *itertools.accumulate(lengths)]

    def __len__(self) -> int:
        return self._starts[-1]

    def __getitem__(self, index: int) -> dict[str, Any]:
        if not 0 <= index < self._starts[-1]:
            raise IndexError(index)
        group = bisect_right(self._starts, index) - 1
        name = self._names[group]
        if name not in self._mapped:
            # An evicted file takes up memory for as long as any process maps it.
            for evicted in self._mapped.keys() - os.listdir(self._cache):
                del self._mapped[evicted]
            self._mapped[name] = self._map(group)
        offset = index - self._starts[group]
        return {key: column[offset].as_py() for key, column in self._mapped[name].items()}

    def open(self, path: str) -> BinaryIO:
        """Opens a file without reading ahead. Each worker makes its own connection."""
        filesystem, _ = fsspec.url_to_fs(self._pattern)
        file: BinaryIO = filesystem.open(path, cache_type="none", size=self._listing[path]["size"])
        return file

    def _map(self, group: int) -> Columns:
        # While one process fetches a row group, the others wait for it.
        with self._lock(str(group % NUM_LOCKS)):
            try:
                mapped = pyarrow.memory_map(str(self._cache / self._names[group]))
            except FileNotFoundError:
                mapped = self._fetch(group)
        with mapped:
            table = pyarrow.ipc.open_file(mapped).read_all()
        return dict(zip(table.column_names, table.columns, strict=True))

    def _fetch(self, group: int) -> pyarrow.MemoryMappedFile:
        path, number = self._groups[group]
        with self.open(path) as file:
            table = parquet.ParquetFile(file, metadata=self._footers[path]).read_row_group(number)
        with self._lock("write"):
            self._evict(self._cache_bytes - table.nbytes)
            partial = self._cache / "partial"
            with pyarrow.ipc.new_file(str(partial), table.schema) as writer:
                writer.write_table(table)
            return pyarrow.memory_map(str(partial.replace(self._cache / self._names[group])))

    def _evict(self, most_bytes: int) -> None:
        """Keeps only the newest files, because an epoch does not return to a finished block."""
        files = [x for x in os.scandir(self._cache) if x.name.endswith(SUFFIX)]
        for file in sorted(files, key=lambda x: x.stat().st_mtime_ns, reverse=True):
            most_bytes -= file.stat().st_size
            if most_bytes < 0:
                Path(file).unlink()

    @contextlib.contextmanager
    def _lock(self, name: str) -> Iterator[None]:
        with (self._cache / "locks" / name).open("w") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            yield
