"""Reads a corpus of Parquet files in order, and as a fleet does that shuffles it."""

import copy
import itertools
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO, Final

import numpy as np
import pyarrow
from pyarrow import parquet

from benchmarks.blocks.fleet import Fleet
from benchmarks.quality.corpora import torch_files
from examples.parquet_rows import ParquetRows
from learner_client.data.mixture import Mixture, Source
from learner_client.data.order import make_shard_order

NUM_ROWS: Final = 256_000
ROW_BYTES: Final = 1000
GROUP_ROWS: Final = 250
BLOCK_SIZE: Final = 8 * GROUP_ROWS
OPEN_BLOCKS: Final = 8
CACHE_BYTES: Final = 2 * OPEN_BLOCKS * BLOCK_SIZE * ROW_BYTES
BATCH: Final = 64
"""Rows per rank and step."""
NUM_NODES: Final = 2
RANKS_PER_NODE: Final = 2
NUM_WORKERS: Final = 2
_NUM_RANKS: Final = NUM_NODES * RANKS_PER_NODE
_NUM_TURNS: Final = 20

STREAM: Final = "in order, pyarrow alone"
IN_ORDER: Final = "in order"
LEASES: Final = "blocks, leases"
SHARDS: Final = "blocks, fixed shards"

Batches = Iterator[list[dict[str, Any]]]


def write_corpus(folder: Path, num_rows: int = NUM_ROWS, group_rows: int = GROUP_ROWS) -> None:
    """Writes files of 1,000 to 20,000 rows, so that blocks do not align with row groups."""
    random = np.random.default_rng(0)
    code = b"".join(Path(x).read_bytes() for x in torch_files("*.py", "nn"))
    documents = np.lib.stride_tricks.sliding_window_view(
        np.frombuffer(code, np.uint8) & 127, ROW_BYTES
    )
    start = 0
    while start < num_rows:
        length = min(int(random.integers(1000, 20_000)), num_rows - start)
        letters = documents[random.integers(len(documents), size=length)]
        text = pyarrow.array(letters.view(f"S{ROW_BYTES}").ravel()).cast(pyarrow.string())
        table = pyarrow.table({"id": np.arange(start, start + length), "text": text})
        path = folder / f"{start:09}.parquet"
        parquet.write_table(table, path, row_group_size=group_rows, write_statistics=False)
        start += length


@dataclass
class Cost:
    """The totals of one way to read."""

    num_rows: int = 0
    num_bytes: int = 0
    cpu_s: float = 0.0
    wall_s: float = 0.0


class CountedRows(ParquetRows):
    """Adds the bytes that it reads from its files, after their footers, to its ``cost``."""

    def __init__(self, pattern: str, cache: Path, num_windows: float = 1) -> None:
        self.cost = Cost()
        super().__init__(pattern, cache=cache, cache_bytes=int(num_windows * CACHE_BYTES))
        self.cost.num_bytes = 0

    def open(self, path: str) -> BinaryIO:
        """See `ParquetRows`."""
        file: Any = super().open(path)
        read = file.read

        def read_and_count(size: int = -1) -> bytes:
            data: bytes = read(size)
            self.cost.num_bytes += len(data)
            return data

        file.read = read_and_count
        return file  # type: ignore[no-any-return]

    def fork(self, cache: Path) -> CountedRows:
        """Returns the copy that a worker has on the node with this cache."""
        (cache / "locks").mkdir(parents=True, exist_ok=True)
        twin = copy.copy(self)
        twin._cache = cache
        twin._mapped = {}
        return twin

    def stream(self) -> Batches:
        """Reads one row group after the other, without a cache or a sampler."""
        for path, footer in self._footers.items():
            with self.open(path) as file:
                reader = parquet.ParquetFile(file, metadata=footer, pre_buffer=self._is_remote)
                for number in range(footer.num_row_groups):
                    table = reader.read_row_group(number, use_threads=False)
                    columns = dict(zip(table.column_names, table.columns, strict=True))
                    yield [{k: v[x].as_py() for k, v in columns.items()} for x in range(len(table))]


class _Island:
    """The data sets of all workers of a site's ranks."""

    def __init__(self, rows: CountedRows, folder: Path) -> None:
        caches = [folder / f"node-{x // RANKS_PER_NODE}" for x in range(_NUM_RANKS)]
        self._workers = [
            itertools.cycle([rows.fork(x) for _ in range(NUM_WORKERS)]) for x in caches
        ]

    def read(self, rank: int, indices: Iterable[int]) -> list[dict[str, Any]]:
        worker = next(self._workers[rank])
        return [worker[x] for x in indices]


def read_in_order(rows: CountedRows) -> Batches:
    """Reads an epoch in one process, without a sampler."""
    for batch in np.array_split(np.arange(len(rows)), len(rows) // BATCH):
        yield [rows[x] for x in batch.tolist()]


def read_leased(rows: CountedRows, folder: Path, block_size: int = BLOCK_SIZE) -> Batches:
    """Reads an epoch as three sites, one twice as fast as the others. Halfway, one is replaced."""
    source = Source(len(rows), block_size=block_size, open_blocks=OPEN_BLOCKS)
    fleet = Fleet(Mixture({"web": source}), _NUM_RANKS * BATCH)
    islands = {name: _Island(rows, folder / name) for name in "abcd"}
    turns = itertools.cycle("abac")
    num_steps = len(rows) // (_NUM_RANKS * BATCH)
    for step in range(num_steps):
        if step == num_steps // 2:
            fleet.kill("c")
            turns = itertools.cycle("abad")
        name = next(turns)
        fleet.step(name)
        indices = [index for _, index in fleet.sites[name].batches[-1]]
        fleet.sites[name].batches[-1].clear()  # A real site keeps none for the collector to search.
        for rank in range(_NUM_RANKS):
            yield islands[name].read(rank, indices[rank * BATCH : (rank + 1) * BATCH])


def read_shards(rows: CountedRows, folder: Path) -> Batches:
    """Reads an epoch as three sites with fixed shards, where each rank has open blocks."""
    [source] = Mixture(
        {"web": Source(len(rows), block_size=BLOCK_SIZE, open_blocks=OPEN_BLOCKS)}
    ).sources
    islands = [_Island(rows, folder / name) for name in "abc"]
    num_shards = len(islands) * _NUM_RANKS
    orders = [make_shard_order(source, 0, x, num_shards) for x in range(num_shards)]
    for step in range(len(rows) // (num_shards * BATCH)):
        positions = range(step * BATCH, (step + 1) * BATCH)
        for shard, order in enumerate(orders):
            site, rank = divmod(shard, _NUM_RANKS)
            yield islands[site].read(rank, map(order, positions))


def measure(pattern: str, folder: Path) -> dict[str, Cost]:
    """Returns the cost of each way to read some files, with its caches in ``folder``."""
    streamed = CountedRows(pattern, folder)
    in_order = CountedRows(pattern, folder / "in order")
    leased = CountedRows(pattern, folder)
    sharded = CountedRows(pattern, folder, num_windows=RANKS_PER_NODE)
    single = CountedRows(pattern, folder)
    length = len(leased)
    # An epoch of single samples would take half an hour.
    ways = {
        STREAM: (streamed.cost, streamed.stream(), length),
        IN_ORDER: (in_order.cost, read_in_order(in_order), length),
        LEASES: (leased.cost, read_leased(leased, folder / "leases"), length),
        SHARDS: (sharded.cost, read_shards(sharded, folder / "shards"), length),
        "single samples, leases": (single.cost, read_leased(single, folder / "single", 0), 256),
    }
    # They take turns, so that a machine whose speed drifts treats them alike.
    for turn in range(1, _NUM_TURNS + 1):
        for cost, batches, num_rows in ways.values():
            _read_until(turn * num_rows // _NUM_TURNS, batches, cost)
    return {name: cost for name, (cost, _, _) in ways.items()}


def _read_until(num_rows: int, batches: Batches, cost: Cost) -> None:
    cpu_s = time.process_time()
    wall_s = time.perf_counter()
    while cost.num_rows < num_rows and (batch := next(batches, None)):
        cost.num_rows += len(batch)
    cost.cpu_s += time.process_time() - cpu_s
    cost.wall_s += time.perf_counter() - wall_s
