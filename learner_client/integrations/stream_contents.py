"""Tells streams of ``datasets`` apart by their files, without reading them.

The run stores the number of trained samples under this checksum, so its value must never change. A
*shard* is here what ``datasets`` calls so, usually a file.
"""

from __future__ import annotations

import os
import zlib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from decoupled_diloco.errors import Reason
from learner_client.data.sources import combine_checksums
from learner_client.private_names import log_warning

if TYPE_CHECKING:
    import datasets

_MAX_FILES: Final = 16
"""Only the first so many of a stream's files identify it, since each costs a ``stat``."""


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
