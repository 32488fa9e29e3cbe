"""Gives a learner its share of a stream of ``datasets``, which is not imported.

The stream is divided among the learners, then among a learner's ranks, and then among a loader's
workers. Each level deals whole files as long as that gives even shares, so that nothing is read
twice. From the first uneven level on, the readers go through the same files and each keeps every
n-th row. Levels do not depend on later ones, so islands of different sizes never overlap. A run
with ``data_mode = shards`` always deals files, because its recorded positions count in that order.

The stream tells a `SourceMeter` what it yields, and the run records how much of that was trained,
so that a restart continues there.
"""

from __future__ import annotations

import functools
import itertools
import os
import random
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, cast

from torch.utils.data import IterableDataset, get_worker_info

from decoupled_diloco.errors import Reason, invalid
from learner_client.data.sources import SourceMeter, combine_checksums
from learner_client.integrations.shares import SharePlace, check_enough, counts_of, place_of
from learner_client.private_names import log_warning

if TYPE_CHECKING:
    import datasets

    from learner_client import Island, Learner
    from learner_client.integrations.callback import LearnerCallback

_MAX_FILES: Final = 16
"""Only the first so many of a stream's files identify it, since each costs a ``stat``."""
_MAX_UNREAD: Final = 0.02
"""Shares are even if equally fast readers miss at most this part of the data in one pass."""
_POSITIONAL_STAGES: Final = ("Skip", "Take", "Step")
"""The class names of the stages that pick rows by their position begin with these words."""


class ShardedStream(IterableDataset[Any]):
    """Streams a learner's share of a ``datasets.IterableDataset``, repeatedly.

    It resumes from a loaded state. Without one, it reads and drops the samples that the steps have
    consumed from streams of the same files. Loader workers each drop an equal share. A mixture of
    the same files with other weights or another seed continues too, with a warning.

    Args:
        source: the whole unshuffled data set.
        learner: a learner, island or trainer callback. It must have joined before the first sample.
        samples_per_step: samples that one inner step takes from this stream. It counts for steps
            that cannot be observed, as when workers read it without ``batches``.
        shuffle_buffer: size of the shuffle buffer, or 0 for none. If whole files are dealt, a
            saved state omits the buffered samples, so the resumed epoch skips them.
        name: identifies the data in the run's record, instead of its files' names and sizes.

    Raises:
        UsageError: ``CONFIG_INVALID`` if the source is not a stream or a size is out of range. At
            the first sample, ``CONFIG_CONFLICT`` if the learner has no shard, or that has no data.
    """

    follows_local_step = True
    _samples_per_item = 1

    def __init__(
        self,
        source: datasets.IterableDataset,
        learner: Learner | Island | LearnerCallback,
        *,
        samples_per_step: int,
        shuffle_buffer: int = 0,
        name: str = "",
    ) -> None:
        if not isinstance(getattr(source, "num_shards", None), int):
            raise invalid(
                f"the source is a {type(source).__name__}; give one datasets.IterableDataset, as "
                'from load_dataset(..., split="train", streaming=True)'
            )
        if samples_per_step < 1 or shuffle_buffer < 0:
            raise invalid(
                f"samples_per_step is {samples_per_step} and shuffle_buffer {shuffle_buffer}; at "
                "least 1 and 0"
            )
        self._source = source
        self._learner_or_place: Learner | Island | LearnerCallback | SharePlace = learner
        self._shuffle_buffer = shuffle_buffer
        self._read_state: Callable[[], dict[str, Any]] | None = None
        self._loaded_state: dict[str, Any] = {}
        self._meter = SourceMeter(
            f"ShardedStream {name}" if name else f"ShardedStream of {source.num_shards} files",
            samples_per_step,
            functools.partial(counts_of, learner),
            contents=0 if name else contents_of(source),
            may_use_workers=True,
        )

    def __iter__(self) -> Iterator[Any]:
        place = self._find_place()
        worker = get_worker_info()
        num_workers = 1 if worker is None else worker.num_workers
        num_sets, deals_files = self._divide(place, num_workers)
        files = self._source
        if num_sets > 1:
            files = files.shard(num_sets, place.shard % num_sets, contiguous=False)
        # Workers beyond the number of files get no data. Rows have one reader, since each further
        # one would have to load and map all of them too.
        num_readers = min(num_workers, files.num_shards) if deals_files else 1
        loaded = self._loaded_state
        self._loaded_state = {}
        num_trained = place.num_trained
        latest_count = self._meter.restart()
        if worker is not None:
            if worker.id >= num_readers:
                return
            # A persistent worker's copy of the learner is old, but the meter's memory is shared.
            num_trained = max(num_trained, latest_count) // num_readers
        read: Callable[..., Iterable[Any]] = functools.partial(self._read_files, place)
        if not deals_files:
            read = functools.partial(self._read_rows, files, place, num_sets)
        for sample in itertools.islice(_repeat(read, loaded), 0 if loaded else num_trained, None):
            self._meter.on_drawn(1)
            yield sample

    def __getstate__(self) -> dict[str, Any]:
        """Replaces the learner with its position, because threads cannot go to a spawned worker."""
        return vars(self) | {"_learner_or_place": self._find_place(), "_read_state": None}

    def state_dict(self) -> dict[str, Any]:
        """Returns the epoch and the position in it."""
        return self._loaded_state if self._read_state is None else dict(self._read_state())

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Makes the next iteration resume from the position that `state_dict` returned."""
        self._loaded_state = dict(state)
        self._read_state = None

    def _find_place(self) -> SharePlace:
        if isinstance(self._learner_or_place, SharePlace):
            return self._learner_or_place
        return place_of(self._learner_or_place, self._meter)

    def _divide(self, place: SharePlace, num_workers: int) -> tuple[int, bool]:
        """Returns into how many sets the files are dealt, and whether each reader has its own."""
        if place.is_by_files:
            check_enough(self._source.num_shards, "files", place)
            return place.num_shards, True
        if not (parts := _measure_files(self._source)):
            return 1, False
        num_sets = 1
        for count in (place.num_learners, place.num_shards // place.num_learners):
            if not all(_is_even(sizes, count) for sizes in parts):
                return num_sets, False
            parts = [sizes[place.shard // num_sets % count :: count] for sizes in parts]
            num_sets *= count
        num_readers = min(num_workers, *map(len, parts))
        return num_sets, all(_is_even(sizes, num_readers) for sizes in parts)

    def _read_files(self, place: SharePlace, epoch: int, loaded: dict[str, Any]) -> Iterable[Any]:
        """Returns one epoch of this rank's own files. ``datasets`` deals them to the workers."""
        # Split before shuffling. Learners are in different epochs and must not share files.
        stream = self._source.shard(place.num_shards, place.shard, contiguous=False)
        if self._shuffle_buffer:
            stream = stream.shuffle(seed=place.shard, buffer_size=self._shuffle_buffer)
        stream.set_epoch(epoch)
        if loaded:
            stream.load_state_dict(loaded)
        self._read_state = stream.state_dict
        return cast("Iterable[Any]", stream)

    def _read_rows(
        self,
        files: datasets.IterableDataset,
        place: SharePlace,
        num_sets: int,
        epoch: int,
        loaded: dict[str, Any],
    ) -> Iterator[Any]:
        """Yields one epoch of this rank's rows of files that others read too, in one order."""
        state = {"epoch": epoch, "num_rows": loaded.get("num_rows", 0)}
        self._read_state = state.copy
        # Unlike `iter(files)`, this method does not deal the files to a loader's workers.
        batches = files.iter(batch_size=1)
        own = itertools.islice(batches, place.shard // num_sets, None, place.num_shards // num_sets)
        rows = ({name: column[0] for name, column in batch.items()} for batch in own)
        shuffled = _shuffle(rows, self._shuffle_buffer, random.Random(f"{place.shard} {epoch}"))
        for row in itertools.islice(shuffled, state["num_rows"], None):
            state["num_rows"] += 1
            yield row


def _repeat(
    read: Callable[[int, dict[str, Any]], Iterable[Any]], loaded: dict[str, Any]
) -> Iterator[Any]:
    """Yields the samples of each epoch, from a ``loaded`` state on, until a whole one is empty."""
    for epoch in itertools.count(loaded.get("epoch", 0)):
        has_data = bool(loaded)  # A resumed epoch may have nothing left.
        for sample in read(epoch, loaded):
            has_data = True
            yield sample
        if not has_data:
            return
        loaded = {}


def _shuffle(rows: Iterable[Any], buffer_size: int, generator: random.Random) -> Iterator[Any]:
    """Yields the rows through a shuffle buffer. With a size of 0, they keep their order."""
    buffer = []
    for row in rows:
        buffer.append(row)
        if len(buffer) > buffer_size:
            yield buffer.pop(generator.randrange(len(buffer)))
    generator.shuffle(buffer)
    yield from buffer


def _measure_files(source: datasets.IterableDataset) -> list[list[int]]:
    """Returns the files' sizes for each part of a stream that ``shard`` divides on its own.

    The result is empty if a stage depends on the position, as ``skip`` does. Its rows would change
    with the files, and a held-out row could be trained.
    """
    stages = list(_walk(getattr(source, "_ex_iterable", None)))
    if any(
        type(stage).__name__.startswith(_POSITIONAL_STAGES) or getattr(stage, "with_indices", False)
        for stage in stages
    ):
        return []
    parts = [_measure_shards(stage) for stage in stages if _is_reader(stage)]
    is_concatenated = sum(map(len, parts)) == source.num_shards
    return [list(itertools.chain(*parts))] if is_concatenated else parts


def _measure_shards(reader: object) -> list[int]:
    """Returns the bytes or rows of each shard of a stage that reads data.

    Sites must agree on the result, so it asks no server. Shards of unknown size count as equal,
    except that the last of several counts as empty, because writers leave that one short.
    """
    num_shards = getattr(reader, "num_shards", 1)
    shards: list[Any] = _list_shards(reader, num_shards)[:num_shards]
    if shards and all(isinstance(shard, str) and os.path.isfile(shard) for shard in shards):
        return list(map(os.path.getsize, shards))
    if shards and all(hasattr(shard, "to_iterable_dataset") for shard in shards):
        return list(map(len, shards))
    return [1] * (num_shards - 1) + [int(num_shards == 1)]


def _is_even(sizes: list[int], count: int) -> bool:
    """Whether dealing files of these sizes in turn gives ``count`` even shares."""
    shares = [sum(sizes[index::count]) for index in range(count)]
    num_unread = sum(max(share - sum(shares) / count, 0) for share in shares)
    return count <= len(sizes) and num_unread <= _MAX_UNREAD * sum(shares)


# Tells streams of ``datasets`` apart by their files, without reading them.
#
# The run stores the number of trained samples under this checksum, so its value must never change.
# A *shard* is here what ``datasets`` calls so, usually a file.


def contents_of(source: datasets.IterableDataset) -> int:
    """Returns a checksum of a stream's files that survives their move, or 0 if it shows none.

    That of a mixture also covers how its parts are mixed; see `combine_checksums`.
    """
    examples = getattr(source, "_ex_iterable", None)
    if examples is None:
        log_warning(
            Reason.FEATURE_DISABLED,
            "this version of datasets lacks IterableDataset._ex_iterable, so streams with equally "
            "many files share one position; give each ShardedStream a name",
        )
    stages = list(_walk(examples))
    mixers = [stage for stage in stages if hasattr(stage, "ex_iterables")]
    parts = [_list_shards(stage, _MAX_FILES) for stage in stages if _is_reader(stage)]
    files = ["".join(map(_describe_shard, shards)) for shards in parts]
    if not mixers:
        return _checksum(files)
    if not all(files):
        log_warning(
            Reason.DATA_NOT_RESUMED,
            "a part of this mixture shows no files, so it may continue at the position of another "
            "mixture; if the run has several, give each ShardedStream a name",
        )
    # Remote files show no size, and those of two data sets often differ only in their folder.
    paths = (shard for shards in parts for shard in shards if isinstance(shard, str))
    urls = [path.partition("?")[0] for path in paths if "://" in path]
    mixing = [*map(_describe_mixer, mixers), *files, *urls]
    return combine_checksums(_checksum(sorted(files)), _checksum(mixing))


def _walk(examples: Any) -> Iterator[Any]:  # noqa: ANN401 - their classes are private
    """Yields the stages of a stream, from the last to those that read data."""
    while hasattr(examples, "ex_iterable"):  # Each map or filter wraps the one before it.
        yield examples
        examples = examples.ex_iterable
    yield examples
    for part in getattr(examples, "ex_iterables", ()):
        yield from _walk(part)


def _is_reader(stage: object) -> bool:
    return not (hasattr(stage, "ex_iterable") or hasattr(stage, "ex_iterables"))


def _list_shards(reader: object, limit: int) -> list[object]:
    """Returns the first shards of a stage that reads data. They are the lists in its arguments."""
    arguments = getattr(reader, "kwargs", {})
    lists = [arguments["base_files"]] if "base_files" in arguments else arguments.values()
    return [shard for value in lists if isinstance(value, list) for shard in value[:limit]]


def _describe_mixer(mixer: Any) -> str:  # noqa: ANN401
    strategy = getattr(mixer, "stopping_strategy", "concatenated")
    if getattr(mixer, "probabilities", None) is None:
        return f"{strategy}\n"
    generator = getattr(mixer, "generator", None)
    seed = generator and generator.bit_generator.state["state"]
    return f"{strategy} {list(map(float, mixer.probabilities))} {seed}\n"


def _checksum(texts: Iterable[str]) -> int:
    return zlib.crc32("".join(texts).encode(errors="replace"))


def _describe_shard(shard: Any) -> str:  # noqa: ANN401 - a builder may have any kind
    """Returns a file's name and size, the first row of a loaded data set, or else ""."""
    if isinstance(shard, str | os.PathLike):
        path = Path(os.fspath(shard).partition("?")[0])  # The query may hold a temporary token.
        return f"{path.name} {path.stat().st_size if os.path.isfile(path) else ''}\n"
    if hasattr(shard, "to_iterable_dataset"):  # A part of a data set that is already loaded.
        return repr(shard.data.slice(0, 1).to_pylist())
    return ""
