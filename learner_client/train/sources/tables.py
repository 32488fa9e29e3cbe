"""Finds the files that a data job has left in a folder, but that no longer count."""

import json
import re
from collections.abc import Iterable
from typing import Any, Final
from urllib.parse import unquote

from decoupled_diloco.errors import UsageError
from learner_client.train.sources.manifests import Folder
from learner_client.train.sources.streams import DataFile, unreadable

_DELTA_LOG: Final = "_delta_log/"
_LOG_FILE: Final = re.compile(r"(\d{20})\.(json|checkpoint\.parquet)")


def dead_files(folder: Folder) -> set[str]:
    """Returns Spark's uncommitted output, and all files of a Delta table but its current data.

    Raises:
        UsageError: DATA_BINARY for a table whose current rows cannot be read as whole files.
    """
    dead = {path for path in folder if "/_temporary/" in f"/{path}"}
    for path, file in folder.items():
        if re.search(r"(^|/)metadata/[^/]+\.metadata\.json$", path):
            raise _unusable(file, "belongs to an Iceberg table")
    for root in {
        path.partition(_DELTA_LOG)[0] for path in folder if f"/{_DELTA_LOG}" in f"/{path}"
    }:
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
