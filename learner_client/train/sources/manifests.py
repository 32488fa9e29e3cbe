"""Reads the manifests that say which files of a folder count: dataset cards and Delta logs.

Those of other formats are refused.
"""

import json
import posixpath
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final
from urllib.parse import unquote

from decoupled_diloco.errors import UsageError, conflict
from learner_client.errors import some_of
from learner_client.train.sources.names import EVALUATION, Split, split_of
from learner_client.train.sources.streams import (
    DataFile,
    IncompleteFileError,
    encoding_of,
    unreadable,
)

Folder = Mapping[str, DataFile]
"""Files by their path below a folder."""

_MAX_BYTES: Final = 1 << 26
_FRONT_MATTER: Final = re.compile(r"\s*---[ \t]*\r?\n(.*?)^---", re.DOTALL | re.MULTILINE)

_DELTA_LOG: Final = "_delta_log/"
_LOG_FILE: Final = re.compile(r"(\d{20})\.(json|checkpoint\.parquet)")


def card_of(folder: Folder) -> DataFile | None:
    """Returns the folder's README if it is a dataset card, which begins with YAML."""
    card = next((file for path, file in folder.items() if path.lower() == "readme.md"), None)
    return card if card and re.match(r"\s*---\s*\n", _content(card)) else None


def listed_files(folder: Folder) -> dict[str, Split | None]:
    """Returns the paths that the folder's card lists, with their splits; empty without any.

    Raises:
        UsageError: DATA_BINARY if the card is damaged or lists a missing file, or if a manifest
            belongs to another format; CONFIG_CONFLICT if the card has several configurations.
    """
    for path, file in folder.items():
        name = posixpath.basename(path)
        if name == "index.json":
            refuse_streaming_format(file)
        elif name == "shards.json" and file.head().startswith(b'{"shares"'):
            raise unreadable(
                file.name,
                "belongs to a prepared corpus; give its folder as the only source, or its shards "
                "by a pattern",
            )
    card = card_of(folder)
    return dict(_card_files(card, folder)) if card else {}


def refuse_streaming_format(index: DataFile) -> None:
    """Raises UsageError (DATA_BINARY) for the ``index.json`` of LitData or MosaicML Streaming."""
    head = index.head()
    for key, name, library in (
        (b'"chunk_bytes"', "LitData", "litdata"),
        (b'"column_encodings"', "MDS", "streaming"),
    ):
        if key in head:
            raise unreadable(
                index.name,
                f"describes {name} shards, which cannot be read; convert them to JSON lines or "
                f".npy with {library}.StreamingDataset, or use that class in your own script",
            )


def _content(manifest: DataFile) -> str:
    with manifest.open() as stream:
        content = stream.read(_MAX_BYTES)
    return content.decode(encoding_of(content), errors="replace")


def _card_files(card: DataFile, folder: Folder) -> Iterator[tuple[str, Split | None]]:
    """Yields the files of the card's default configuration, or of the only one that is there."""
    from fsspec.utils import glob_translate  # noqa: PLC0415 - slow to import

    def matches(pattern: str) -> list[str]:
        plain = re.sub(r"\*\*(?=[^/])", "**/*", re.sub(r"(?<=[^/])\*\*", "*", pattern))
        return list(filter(re.compile(glob_translate(plain)).match, folder))

    configurations = _configurations(card)
    present = {x: parts for x, parts in configurations.items() if any(map(matches, parts))}
    if len(present) > 1 and "default" not in present:
        root = posixpath.dirname(card.name)
        choices = [
            f"'{root}/{min(parts, key=lambda x: parts[x] is not Split.TRAIN)}' for {name}"
            for name, parts in present.items()
        ]
        raise conflict(
            f"{card.name} lists several configurations; choose with --data: {some_of(choices)}"
        )
    for pattern, split in (present.get("default") or next(iter(present.values()), {})).items():
        paths = matches(pattern)
        if not paths and split not in EVALUATION:
            remedy = "download it, or choose the other files with a pattern"
            raise IncompleteFileError(pattern, f"{card.name} lists it, but it is missing", remedy)
        yield from ((path, split) for path in paths)


def _configurations(card: DataFile) -> dict[str, dict[str, Split | None]]:
    """Returns the patterns of each configuration with their splits."""
    front = _FRONT_MATTER.match(_content(card))
    if not front or "configs" not in front[1]:
        return {}
    import yaml  # noqa: PLC0415 - needed only for cards

    try:
        return {
            "default" if x.get("default") else str(x.get("config_name")): dict(_patterns(x))
            for x in yaml.safe_load(front[1]).get("configs") or ()
            if isinstance(x, dict)  # Early cards list only names.
        }
    except (yaml.YAMLError, AttributeError, KeyError, TypeError, RecursionError) as error:
        raise unreadable(
            card.name, "has invalid `configs`; repair its YAML, or choose the files with a pattern"
        ) from error


def _patterns(configuration: dict[str, Any]) -> Iterator[tuple[str, Split | None]]:
    root = configuration.get("data_dir") or ""
    entries = configuration.get("data_files") or (["**"] if root else [])
    if isinstance(entries, dict):
        entries = [{"split": split, "path": paths} for split, paths in entries.items()]
    for entry in [entries] if isinstance(entries, str) else entries:
        split, paths = ("", entry) if isinstance(entry, str) else (entry["split"], entry["path"])
        for path in [paths] if isinstance(paths, str) else paths:
            yield posixpath.normpath(posixpath.join(root, path)), split_of(str(split))


def dead_files(folder: Folder) -> set[str]:
    """Returns Spark's uncommitted output, and all files of a Delta table but its current data.

    Raises:
        UsageError: DATA_BINARY for a table whose current rows cannot be read as whole files.
    """
    dead = {path for path in folder if "/_temporary/" in f"/{path}"}
    for path, file in folder.items():
        if re.search(r"(^|/)metadata/[^/]+\.metadata\.json$", path):
            raise _unusable(file, "belongs to an Iceberg table")
    roots = {path.partition(_DELTA_LOG)[0] for path in folder if f"/{_DELTA_LOG}" in f"/{path}"}
    for root in roots:
        table = {path.removeprefix(root): x for path, x in folder.items() if path.startswith(root)}
        dead |= {root + path for path in table.keys() - _current_files(table)}
    return dead


def _current_files(table: Folder) -> set[str]:
    """Replays a Delta table's log. A file counts if the last action on it has added it."""
    added: dict[str, tuple[DataFile, bool]] = {}
    for file in _log_of(table):
        try:
            actions = list(_actions(file))
            # One commit may remove a file, and add it again with deleted rows.
            for removal in (action["remove"] for action in actions if action.get("remove")):
                added.pop(unquote(removal["path"]), None)
            for addition in (action["add"] for action in actions if action.get("add")):
                added[unquote(addition["path"])] = file, bool(addition.get("deletionVector"))
        except (ImportError, ValueError, KeyError, TypeError, AttributeError) as error:
            raise _unusable(file, f"cannot be read ({error!r:.200})") from error
        if any(action.get("sidecar") for action in actions):
            raise _unusable(file, "lists the table's data in further files")
    for path, (file, has_deleted_rows) in added.items():
        if has_deleted_rows or path not in table:
            problem = "has deleted rows" if has_deleted_rows else "is missing"
            raise _unusable(file, f"adds {path!r}, which {problem}")
    return set(added)


def _log_of(table: Folder) -> list[DataFile]:
    """Returns the log's newest checkpoint, if it has one, and the commits that follow it."""
    log = {path: x for path, x in table.items() if path.startswith(_DELTA_LOG)}
    commits: dict[int, DataFile] = {}
    checkpoints: dict[int, DataFile] = {}
    for path, file in log.items():
        if match := _LOG_FILE.fullmatch(path.removeprefix(_DELTA_LOG)):
            (commits if match[2] == "json" else checkpoints)[int(match[1])] = file
    start = max(checkpoints, default=-1)
    later = sorted(version for version in commits if version > start)
    if not (checkpoints or commits) or later != list(range(start + 1, start + 1 + len(later))):
        raise _unusable(log[max(log)], "belongs to a Delta log that lacks commits")
    return [*([checkpoints[start]] if checkpoints else []), *(commits[x] for x in later)]


def _actions(file: DataFile) -> Iterable[dict[str, Any]]:
    with file.open(seekable=True) as stream:
        if file.suffix == ".json":
            return [json.loads(line) for line in stream if line.strip()]
        from pyarrow import parquet  # noqa: PLC0415 - an optional extra

        return list(parquet.read_table(stream, use_threads=False).to_pylist())


def _unusable(file: DataFile, why: str) -> UsageError:
    return unreadable(
        file.name, f"{why}; write the table's current rows into a new folder as plain Parquet files"
    )
