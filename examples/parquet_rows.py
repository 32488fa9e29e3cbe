"""A data set of the rows of Parquet files, on disk or in object storage, for a shuffle by blocks.

Copy this file into your project. It needs ``pyarrow``, and ``s3fs`` for S3::

    rows = ParquetRows("s3://bucket/web/*.parquet", cache="/dev/shm/web", cache_bytes=4 << 30)
    sampler = FleetBatchSampler(island, {"web": Source(rows, block_size=8000)}, 8)
    loader = DataLoader(rows, batch_sampler=sampler, num_workers=2, collate_fn=tokenize)

All ranks and workers of a node share the cache, so the node fetches and decodes a row group once.
"""

import contextlib
import fcntl
import functools
import itertools
import os
import shutil
from bisect import bisect_right
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, BinaryIO

import fsspec
import numpy as np
import pyarrow
from fsspec.implementations.local import LocalFileSystem
from fsspec.utils import tokenize
from pyarrow import parquet

NUM_LOCKS = 256
SUFFIX = ".parquet-rows.arrow"
SLACK = 8
"""Listing the cache is slow, so its files are evicted and unmapped an eighth at a time."""

Columns = list[tuple[str, Callable[[int], Any]]]
"""Each column's name, and the function that returns its value in a row."""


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
        self._mapped: dict[int, Columns] = {}
        self._unmap_at = 0
        filesystem, root = fsspec.url_to_fs(pattern)
        self._is_remote = not isinstance(filesystem, LocalFileSystem)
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
        self._names = [f"{versions[path]}-{i}-stream{SUFFIX}" for path, i in self._groups]
        lengths = (self._footers[path].row_group(i).num_rows for path, i in self._groups)
        self._starts = [0, *itertools.accumulate(lengths)]

    def __getstate__(self) -> dict[str, Any]:
        return self.__dict__ | {"_mapped": {}, "_unmap_at": 0}  # A spawned worker maps its own.

    def __len__(self) -> int:
        return self._starts[-1]

    def __getitem__(self, index: int) -> dict[str, Any]:
        if not 0 <= index < self._starts[-1]:
            raise IndexError(index)
        group = bisect_right(self._starts, index) - 1
        columns = self._mapped.get(group) or self._map(group)
        offset = index - self._starts[group]
        return {key: read(offset) for key, read in columns}

    def open(self, path: str) -> BinaryIO:
        """Opens a file without reading ahead. Each worker makes its own connection."""
        filesystem = _connect(self._pattern, os.getpid())
        file: BinaryIO = filesystem.open(path, cache_type="none", size=self._listing[path]["size"])
        return file

    def _map(self, group: int) -> Columns:
        if len(self._mapped) >= self._unmap_at:
            # An evicted file takes up memory for as long as any process maps it.
            names = set(os.listdir(self._cache))
            self._mapped = {x: y for x, y in self._mapped.items() if self._names[x] in names}
            self._unmap_at = len(self._mapped) + len(self._mapped) // SLACK
        # While one process fetches a row group, the others wait for it.
        with self._lock(str(group % NUM_LOCKS)):
            try:
                mapped = pyarrow.memory_map(f"{self._cache}/{self._names[group]}")
            except FileNotFoundError:
                mapped = self._fetch(group)
        with mapped:
            table = pyarrow.ipc.open_stream(mapped).read_all()
        readers = map(_make_reader, table.columns)
        self._mapped[group] = list(zip(table.schema.names, readers, strict=True))
        return self._mapped[group]

    def _fetch(self, group: int) -> pyarrow.MemoryMappedFile:
        path, number = self._groups[group]
        with self.open(path) as file:
            # Pyarrow's threads only pay off where they save requests. The workers run in parallel.
            footer = self._footers[path]
            reader = parquet.ParquetFile(file, metadata=footer, pre_buffer=self._is_remote)
            table = reader.read_row_group(number, use_threads=False)
        partial = f"{self._cache}/partial"
        whole = f"{self._cache}/{self._names[group]}"
        with self._lock("write") as total:
            # The lock's file holds the size of the cache, or more after a crash.
            num_bytes = int(os.pread(total, 20, 0) or self._cache_bytes)
            if num_bytes + table.nbytes > self._cache_bytes:
                num_bytes = self._evict(self._cache_bytes - table.nbytes)
            with pyarrow.ipc.new_stream(partial, table.schema) as writer:
                writer.write_table(table)
            os.pwrite(total, b"%20d" % (num_bytes + os.path.getsize(partial)), 0)
            os.replace(partial, whole)
            return pyarrow.memory_map(whole)

    def _evict(self, most_bytes: int) -> int:
        """Keeps only the newest files, because an epoch does not return to a finished block.

        Returns:
            The size of these files.
        """
        files = [x for x in os.scandir(self._cache) if x.name.endswith(SUFFIX)]
        files.sort(key=lambda x: x.stat().st_mtime_ns, reverse=True)
        totals = [0, *itertools.accumulate(x.stat().st_size for x in files)]
        num_kept = max(bisect_right(totals, most_bytes) - 1, 0)
        if num_kept < len(files):
            num_kept -= num_kept // SLACK
        for file in files[num_kept:]:
            os.unlink(file)
        return totals[num_kept]

    @contextlib.contextmanager
    def _lock(self, name: str) -> Iterator[int]:
        file = os.open(f"{self._cache}/locks/{name}", os.O_RDWR | os.O_CREAT, 0o666)
        try:
            fcntl.flock(file, fcntl.LOCK_EX)
            yield file
        finally:
            os.close(file)


@functools.cache
def _connect(pattern: str, _process_id: int) -> fsspec.AbstractFileSystem:
    return fsspec.url_to_fs(pattern)[0]


def _make_reader(column: pyarrow.ChunkedArray) -> Callable[[int], Any]:
    """Reads texts and integers straight from their buffers, in a third of pyarrow's time."""
    is_plain = column.num_chunks == 1 and not column.null_count
    if is_plain and pyarrow.types.is_string(column.type):
        _, offsets, data = column.chunk(0).buffers()
        starts = memoryview(offsets).cast("i")
        text = memoryview(data)
        return lambda row: str(text[starts[row] : starts[row + 1]], "utf-8")
    if is_plain and pyarrow.types.is_integer(column.type):
        return functools.partial(np.ndarray.item, column.chunk(0).to_numpy())
    return lambda row: column[row].as_py()
