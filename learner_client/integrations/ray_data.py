"""Gives each rank of each site its share of a Ray Data set, and resumes it.

Ray's own split knows only the workers of one job, and deals out blocks in the order in which they
become ready. Here each rank runs the pipelines of its own files, so that a count is a position.

A *site* is one Ray job, which the run sees as one learner. A rank's *share* is every n-th file.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import json
import os
import zlib
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
from torch.utils.data import default_collate

from decoupled_diloco.errors import invalid
from decoupled_diloco.threads import thread_pool
from learner_client import Island, Learner
from learner_client.data.order import SampleOrder
from learner_client.data.sources import SourceMeter
from learner_client.integrations.shares import check_enough, counts_of, place_of

if TYPE_CHECKING:
    import ray.data

Row = dict[str, Any]


class ShardedDataset:
    """Yields batches of this rank's share of some files, endlessly. Pass it to ``batches``.

    No two sites or ranks read the same file, and each epoch takes the files in a new order. After a
    restart, it continues at the next row. With a checkpoint, it does not open the earlier files.

    Args:
        files: the whole data set, in the same order at every site, with at least one item for each
            rank of each site. An item may be a list of files, or any other JSON value.
        read: returns the ``ray.data.Dataset`` of an item, as ``ray.data.read_parquet`` does. It
            must give the same rows in the same order each time, so a shuffle needs a seed.
        learner: the learner or island. It must have joined before the first batch.
        batch_size: rows per batch on this rank.
        collate_fn: makes a batch from a list of rows, each a dict of NumPy values by column.
        name: identifies the data in the run's record, instead of the files' paths.

    Raises:
        UsageError: ``CONFIG_INVALID`` for an invalid argument, or a share without any row. At the
            first batch, ``CONFIG_CONFLICT`` if there are too few files or the learner has no shard.
    """

    follows_local_step = True

    def __init__(
        self,
        files: Sequence[Any],
        read: Callable[[Any], ray.data.Dataset],
        learner: Learner | Island,
        *,
        batch_size: int,
        collate_fn: Callable[[list[Row]], Any] = default_collate,
        name: str = "",
    ) -> None:
        if batch_size < 1:
            raise invalid(f"batch_size is {batch_size}; at least 1")
        self._files = _normalize_files(files)
        self._read = read
        self._learner = learner
        self.batch_size = batch_size
        self._samples_per_item = batch_size
        self._collate = collate_fn
        self._position: int | None = None
        """The rows taken from the share in all epochs; None leaves it to the run's record."""
        self._rows_by_file: dict[int, int] = {}
        """The number of rows of each file that was read to its end, by index."""
        self._meter = SourceMeter(
            f"ShardedDataset {name}" if name else f"ShardedDataset of {len(files)} files",
            batch_size,
            functools.partial(counts_of, learner),
            contents=0 if name else zlib.crc32(json.dumps(self._files).encode()),
        )

    def __iter__(self) -> Iterator[Any]:
        place = place_of(self._learner, self._meter)
        check_enough(len(self._files), "files", place)
        if self._position is None:
            self._position = place.num_trained
        own_files = range(place.shard, len(self._files), place.num_shards)
        with contextlib.closing(self._read_rows(self._position, own_files)) as rows:
            while True:
                batch = list(itertools.islice(rows, self.batch_size))
                self._position += self.batch_size
                self._meter.on_drawn(self.batch_size)
                yield self._collate(batch)

    def state_dict(self) -> dict[str, Any]:
        """Returns the rows taken from the share, and the lengths of the files read so far."""
        lengths = np.array(list(self._rows_by_file.items()), dtype=np.int64)
        return {"position": self._position, "lengths": lengths}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Makes the next iteration resume from the position that `state_dict` returned."""
        self._position = state["position"]
        self._rows_by_file = dict(state["lengths"].tolist())

    def _read_rows(self, num_skipped: int, own_files: range) -> Generator[Row]:
        """Yields the rows of this rank's files endlessly, after the first ``num_skipped``.

        A file of known length is skipped without opening it. The next file's pipeline starts while
        this one is read.
        """
        pool = thread_pool(1, "diloco-ray-data")
        next_opening = None
        try:
            for number, (index, following) in enumerate(
                itertools.pairwise(_shuffle_endlessly(own_files))
            ):
                self._check_rows(own_files)
                opening = next_opening
                next_opening = None
                if index in self._rows_by_file and self._rows_by_file[index] <= num_skipped:
                    num_skipped -= self._rows_by_file[index]
                    continue
                self._learner.record_epochs(number / len(own_files))
                blocks = opening.result() if opening else self._open(index)
                next_opening = pool.submit(self._open, following)
                length = 0
                for block in blocks:
                    size = len(next(iter(block.values()), ()))  # A block is a dict of columns.
                    yield from (_copy_row(block, at) for at in range(num_skipped, size))
                    num_skipped = max(num_skipped - size, 0)
                    length += size
                self._rows_by_file[index] = length
        finally:
            pool.shutdown(wait=False, cancel_futures=True)

    def _check_rows(self, own_files: range) -> None:
        """Raises once all files have proved empty, since the reading would otherwise never end."""
        if all(self._rows_by_file.get(index) == 0 for index in own_files):
            raise invalid(
                f"the {len(own_files)} files of this rank, such as {self._files[own_files[0]]}, "
                "give no row; check them and the filters in read"
            )

    def _open(self, index: int) -> Iterator[Row]:
        """Starts a file's pipeline, and returns its blocks once the first is there."""
        dataset = self._read(self._files[index])
        if not hasattr(dataset, "context"):
            raise invalid(f"read returned a {type(dataset).__name__}; return a ray.data.Dataset")
        dataset.context.execution_options.preserve_order = True
        blocks = iter(dataset.iter_batches(batch_size=None, batch_format="numpy"))
        return itertools.chain(list(itertools.islice(blocks, 1)), blocks)


def _normalize_files(files: object) -> list[Any]:
    """Returns the items with their paths as strings, which are the same in every process."""
    if isinstance(files, Sequence) and not isinstance(files, str):
        with contextlib.suppress(TypeError):
            return list(json.loads(json.dumps(list(files), default=os.fspath)))
    raise invalid(
        f"files, a {type(files).__name__}, is no list of paths or JSON values; give a sorted list "
        "of the files, and build their Dataset in read"
    )


def _shuffle_endlessly(own_files: range) -> Iterator[int]:
    for epoch in itertools.count():
        order = SampleOrder(len(own_files), epoch=epoch, seed=own_files.start)
        yield from (own_files[order[at]] for at in range(len(own_files)))


def _copy_row(block: Row, index: int) -> Row:
    """Copies the row's arrays, because those in Ray's object store are read-only."""
    values = ((name, column[index]) for name, column in block.items())
    return {name: x.copy() if isinstance(x, np.ndarray) else x for name, x in values}
