"""Lists the files that sources give, with all that is needed to read each of them alone."""

import glob
import os
import posixpath
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.text import without_credentials
from learner_client.train.sources.expansion import expand
from learner_client.train.sources.formats import Format
from learner_client.train.sources.manifests import refuse_streaming_format
from learner_client.train.sources.names import incomplete_series, series_of
from learner_client.train.sources.records import holds_ids
from learner_client.train.sources.selection import REQUESTS_AT_ONCE, Selection
from learner_client.train.sources.splits import Split
from learner_client.train.sources.streams import DataFile
from learner_client.train.sources.token_shards import AUTO, ShardLayout, layout_of, unknown_width


@dataclass(frozen=True, slots=True, kw_only=True)
class ListedFile:
    """A file to read.

    Attributes:
        source: the number of the source that gave it.
        holds_ids: True for a token shard, and for records of token ids.
        layout: where the ids of a token shard are.
    """

    file: DataFile
    format: Format
    source: int
    holds_ids: bool
    layout: ShardLayout | None


@dataclass(slots=True)
class Listing:
    """The files of all sources.

    Attributes:
        skipped: the reason for each file that is left out, by name.
        warnings: doubts about the choice of files.
    """

    listed_files: list[ListedFile] = field(default_factory=list)
    skipped: dict[str, str] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)


def list_sources(
    sources: Sequence[str],
    text_field: str = "text",
    *,
    token_dtype: str = AUTO,
    split: Split = Split.TRAIN,
) -> Listing:
    """Lists the files to read, each once, in a deterministic order.

    Args:
        sources: files, folders (searched recursively) or glob patterns (``**`` is any depth), as
            paths or fsspec URLs. Sources keep their order.
        text_field: the field of a record that holds the text.
        token_dtype: the type of ids that have neither header nor index.
        split: the part of a dataset that is wanted.

    Raises:
        UsageError: DATA_MISSING for a source that names nothing or a folder that lacks a shard;
            and as `Selection` and `layout_of`.
    """
    found: dict[str, ListedFile] = {}
    listing = Listing()
    for number, source in enumerate(sources):
        chosen = _choose(source, text_field, split, listing)
        for listed in _describe_files(chosen, number, text_field, token_dtype):
            found.setdefault(listed.file.identity, listed)
    listing.listed_files = list(found.values())
    for listed in listing.listed_files:
        listing.skipped.pop(listed.file.name, None)
    _check_widths(listing.listed_files)
    if len(listing.listed_files) > 1 or any(map(glob.has_magic, sources)):
        listing.warnings += incomplete_series(x.file.name for x in listing.listed_files)
    return listing


def _choose(source: str, text_field: str, split: Split, listing: Listing) -> dict[DataFile, Format]:
    """Returns the files of a source to read, and lists the skipped ones."""
    files, folder, skipped = expand(source)
    name = without_credentials(source)
    root = folder
    if root is None:
        root = posixpath.commonpath([posixpath.dirname(x.path) for x in files])
    by_path = {
        os.path.relpath(x.path, root or ("/" if x.path[0] == "/" else ".")): x for x in files
    }
    selection = Selection(name, by_path, text_field, split)
    if folder is None:
        if files[0].suffix in {".bin", ".mds"} and (index := files[0].sibling("index.json")):
            refuse_streaming_format(index)
        selection.choose_matches()
    else:
        selection.choose_in_folder()
        if gap := next(incomplete_series(selection.formats), None):
            raise UsageError(
                Reason.DATA_MISSING,
                f"dataset {name} is not one whole series: {gap}; download what is missing and "
                "remove what is outdated, or choose the files with a pattern",
                path=name,
            )
    listing.skipped |= skipped | selection.skipped
    return {by_path[x]: kind for x, kind in selection.formats.items()}


def _describe_files(
    chosen: dict[DataFile, Format], source: int, text_field: str, token_dtype: str
) -> list[ListedFile]:
    shards = [file for file, kind in chosen.items() if kind is Format.TOKENS]
    with ThreadPoolExecutor(REQUESTS_AT_ONCE) as pool:
        layouts = dict(pool.map(lambda file: (file, layout_of(file, token_dtype)), shards))
    # The first record speaks for its source, because a look into a remote table downloads it.
    has_ids: dict[Format, bool | None] = {
        Format.TOKENS: True,
        Format.TEXT: False,
        Format.CSV: False,
    }
    for file, kind in chosen.items():
        if has_ids.get(kind) is None:
            has_ids[kind] = holds_ids(file, kind, text_field)
    return [
        ListedFile(
            file=file,
            format=kind,
            source=source,
            holds_ids=bool(has_ids[kind]),
            layout=layouts.get(file),
        )
        for file, kind in chosen.items()
    ]


def _check_widths(listed_files: Sequence[ListedFile]) -> None:
    """Refuses a series of bare shards that seem to have different types."""
    widths: dict[tuple[str, str], int] = {}
    for listed in listed_files:
        if listed.layout and listed.layout.num_tokens is None:
            series = posixpath.dirname(listed.file.name), series_of(listed.file.name)
            if widths.setdefault(series, width := listed.layout.dtype.itemsize) != width:
                raise unknown_width(listed.file, "it looks unlike the other shards of its series")
