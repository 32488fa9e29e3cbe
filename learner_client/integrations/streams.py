"""Gives a learner its share of a stream of ``datasets``, which is not imported.

The stream tells a `SourceMeter` what it yields, and the run records how much of that was trained,
so that a restart continues there.
"""

from __future__ import annotations

import functools
import itertools
import os
import zlib
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from torch.utils.data import IterableDataset, get_worker_info

from decoupled_diloco.errors import Reason, UsageError
from learner_client.data.sources import SourceMeter, combine_checksums
from learner_client.integrations.shares import SharePlace, check_enough, counts_of, place_of
from learner_client.private_names import log_warning

if TYPE_CHECKING:
    import datasets

    from learner_client import Island, Learner
    from learner_client.integrations.callback import LearnerCallback

_MAX_FILES: Final = 16
"""Only the first so many of a stream's files identify it, since each costs a ``stat``."""


class ShardedStream(IterableDataset[Any]):
    """Streams a learner's share of the files of a ``datasets.IterableDataset``, repeatedly.

    It resumes from a loaded state. Without one, it reads and drops the samples that the steps have
    consumed from streams of the same files. Loader workers each drop an equal share. A mixture of
    the same files with other weights or another seed continues too, with a warning.

    Args:
        source: the whole unshuffled data set, with at least one file per learner and rank.
        learner: a learner, island or trainer callback. It must have joined before the first sample.
        samples_per_step: samples that one inner step takes from this stream. It counts for steps
            that cannot be observed, as when workers read it without ``batches``.
        shuffle_buffer: size of the shuffle buffer, or 0 for none. A saved state omits the buffered
            samples, so the resumed epoch skips them.
        name: identifies the data in the run's record, instead of its files' names and sizes.

    Raises:
        UsageError: ``CONFIG_INVALID`` if the source is not a stream or a size is out of range. At
            the first sample, ``CONFIG_CONFLICT`` if there are too few files or the run leases data.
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
            raise UsageError(
                Reason.CONFIG_INVALID,
                f"the source is a {type(source).__name__}; give one datasets.IterableDataset, as "
                'from load_dataset(..., split="train", streaming=True)',
            )
        if samples_per_step < 1 or shuffle_buffer < 0:
            raise UsageError(
                Reason.CONFIG_INVALID,
                f"samples_per_step is {samples_per_step} and shuffle_buffer {shuffle_buffer}; at "
                "least 1 and 0",
            )
        self._source = source
        self._learner_or_place: Learner | Island | LearnerCallback | SharePlace = learner
        self._shuffle_buffer = shuffle_buffer
        self._epoch_stream: datasets.IterableDataset | None = None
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
        check_enough(self._source.num_shards, "files", place)
        loaded = self._loaded_state
        self._loaded_state = {}
        num_trained = place.num_trained
        latest_count = self._meter.restart()
        if worker is not None:  # Workers beyond the number of files get no data.
            num_readers = min(worker.num_workers, self._select_files(place).num_shards)
            # A persistent worker's copy of the learner is old, but the meter's memory is shared.
            num_trained = max(num_trained, latest_count) // num_readers
        samples = self._read_epochs(place, loaded)
        for sample in itertools.islice(samples, 0 if loaded else num_trained, None):
            self._meter.on_drawn(1)
            yield sample

    def __getstate__(self) -> dict[str, Any]:
        """Replaces the learner with its position, because threads cannot go to a spawned worker."""
        return vars(self) | {"_learner_or_place": self._find_place(), "_epoch_stream": None}

    def state_dict(self) -> dict[str, Any]:
        """Returns the epoch, file and position, in the format of ``datasets``."""
        return (
            self._loaded_state
            if self._epoch_stream is None
            else dict(self._epoch_stream.state_dict())
        )

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Makes the next iteration resume from the position that `state_dict` returned."""
        self._loaded_state = dict(state)
        self._epoch_stream = None

    def _find_place(self) -> SharePlace:
        if isinstance(self._learner_or_place, SharePlace):
            return self._learner_or_place
        return place_of(self._learner_or_place, self._meter)

    def _select_files(self, place: SharePlace) -> datasets.IterableDataset:
        # Strided, so that islands of different sizes do not overlap.
        return self._source.shard(place.num_shards, place.shard, contiguous=False)

    def _read_epochs(self, place: SharePlace, loaded: dict[str, Any]) -> Iterator[Any]:
        """Yields this rank's samples, from a ``loaded`` state on, until a whole epoch is empty."""
        for epoch in itertools.count(loaded.get("epoch", 0)):
            # Split before shuffling. Learners are in different epochs and must not share files.
            stream = self._select_files(place)
            if self._shuffle_buffer:
                stream = stream.shuffle(seed=place.shard, buffer_size=self._shuffle_buffer)
            stream.set_epoch(epoch)
            if loaded:
                stream.load_state_dict(loaded)
            self._epoch_stream = stream
            has_data = bool(loaded)  # A resumed epoch may have nothing left.
            loaded = {}
            for sample in stream:
                has_data = True
                yield sample
            if not has_data:
                return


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
    parts = [_list_shards(stage) for stage in stages if not hasattr(stage, "ex_iterables")]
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
    """Yields the stages of a stream that read data or that mix several others."""
    while hasattr(examples, "ex_iterable"):  # Each map or filter wraps the one before it.
        examples = examples.ex_iterable
    yield examples
    for part in getattr(examples, "ex_iterables", ()):
        yield from _walk(part)


def _list_shards(reader: object) -> list[object]:
    """Returns the first shards of a stage that reads data. They are the lists in its arguments."""
    arguments = getattr(reader, "kwargs", {})
    lists = [arguments["base_files"]] if "base_files" in arguments else arguments.values()
    return [shard for value in lists if isinstance(value, list) for shard in value[:_MAX_FILES]]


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
