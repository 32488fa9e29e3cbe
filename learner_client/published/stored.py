"""Reads the published model from a run directory, a store or a snapshot.

It takes no lock and changes nothing. A running synchronizer removes old rounds at any time, so all
files of a cut are opened before any is read: an open file outlives its name.
"""

from __future__ import annotations

import logging
import resource
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from io import BufferedReader
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch

from decoupled_diloco import memory
from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.kernels import Floats, bytes_of
from decoupled_diloco.layout import Layout, Strategy, build_layout
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.storage import store_format as names
from decoupled_diloco.storage.buffer_sets import BufferSet
from decoupled_diloco.storage.files import storage_errors
from decoupled_diloco.storage.fragment_log import FragmentLog, UnusableFileError
from decoupled_diloco.storage.range_files import StoredShards
from decoupled_diloco.storage.snapshots import MANIFEST
from decoupled_diloco.values.versions import Version
from learner_client.published.model import PublishedModel

_LOG = logging.getLogger(__name__)

_STORES_OF_A_RUN: Final = ("store", "store-1")
_DAMAGE: Final = frozenset({Reason.STORE_CORRUPT, Reason.STORE_LOST})
_MAX_ATTEMPTS: Final = 100


@contextmanager
def open_stored(path: Path) -> Iterator[PublishedModel]:
    """Opens the newest cut under a path; its parameters are verified before it is returned.

    Raises:
        UsageError: RUN_NOT_FOUND, SNAPSHOT_NOT_FOUND.
        DilocoError: STORE_CORRUPT, STORE_LOST, STORE_TOO_NEW, STORAGE_FAILED.
    """
    with ExitStack() as files:
        with storage_errors(path, "reading"):
            is_snapshot = (path / MANIFEST).exists() or bool(_records_in(path))
            model = _open_snapshot(path, files) if is_snapshot else _open_run(path, files)
        yield model


# -- finding the cut ------------------------------------------------------------------------------


def _open_snapshot(path: Path, files: ExitStack) -> PublishedModel:
    records = _records_in(path)
    if not records or not (path / MANIFEST).exists():
        raise UsageError(
            Reason.SNAPSHOT_NOT_FOUND,
            f"{path} is not a complete snapshot; `diloco snapshot list` shows those of a run",
            path=path,
        )
    record = records[-1][1]
    envelope = _read_sealed(record)
    # Snapshots of earlier releases lack the run's description. Their store has it.
    above = path.resolve().parent.parent
    for directory in (path, above, *(above / name for name in _STORES_OF_A_RUN)):
        if (directory / names.RUN_FILE).is_file():
            run = _read_sealed(directory / names.RUN_FILE)
            return _open_cut(run, envelope, record, files, is_snapshot=True)
    raise UsageError(
        Reason.RUN_NOT_FOUND,
        f"snapshot {path} does not name the model's tensors; copy {names.RUN_FILE} from the run's "
        "store into it",
        path=path,
    )


def _open_run(path: Path, files: ExitStack) -> PublishedModel:
    """Opens a store, or the newest store of a run directory."""
    candidates = (path, *(path / name for name in _STORES_OF_A_RUN))
    stores = [store for store in candidates if (store / names.group_name(0)).is_dir()]
    if not stores:
        raise UsageError(
            Reason.RUN_NOT_FOUND,
            f"{path} is not a run directory, a store or a snapshot; give one of these, or the "
            "host:port of a running synchronizer",
            path=path,
        )
    newest, *others = sorted(stores, key=_position, reverse=True)
    try:
        return _open_store(newest, files)
    except DilocoError as error:
        if error.reason not in _DAMAGE or not others or not _records_of(others[0]):
            raise
        _LOG.warning("%s; reading %s instead", error.message, others[0])
    return _open_store(others[0], files)


def _position(store: Path) -> tuple[int, int, int]:
    """Term and global step of a store's newest record, then the global step of its buffers."""
    term, global_step, _ = max(_records_of(store), default=(0, 0, store))
    try:
        with (store / names.group_name(0) / names.BUFFERS_FILE).open("rb") as file:
            return term, global_step, names.unseal(file.readline())["global_step"]
    except (FileNotFoundError, DilocoError):
        return term, global_step, -1


def _open_store(store: Path, files: ExitStack) -> PublishedModel:
    """Opens a store's newest round, and retries if it was removed after being listed."""
    for _ in range(_MAX_ATTEMPTS - 1):
        records = _records_of(store)
        try:
            return _open_newest(store, records, files)
        except DilocoError as error:
            is_missing = error.reason in (Reason.STORE_LOST, Reason.RUN_NOT_FOUND)
            if not is_missing or _records_of(store) == records:
                raise
    return _open_newest(store, _records_of(store), files)


def _open_newest(
    store: Path, records: list[tuple[int, int, Path]], files: ExitStack
) -> PublishedModel:
    """Skips a damaged round only if a power cut could have torn it, as a restart does."""
    if not records:
        raise UsageError(
            Reason.RUN_NOT_FOUND,
            f"{store} holds no model yet; wait until the first learner has joined",
            path=store,
        )
    run = _read_sealed(store / names.RUN_FILE)
    (term, _, record), older = records[-1], records[:-1]
    envelope = None
    try:
        envelope = _read_sealed(record)
        return _open_cut(run, envelope, record, files, is_snapshot=False)
    except DilocoError as error:
        if error.reason not in _DAMAGE or not older or older[-1][0] != term or not record.exists():
            raise
        if envelope["forced"] if envelope else _read_sealed(older[-1][2])["durability"] == "disk":
            raise
        _LOG.warning("%s; reading the round before it", error.message)
    return _open_newest(store, older, files)


def _records_of(store: Path) -> list[tuple[int, int, Path]]:
    """Term, global step and file of every round record of a store, oldest first."""
    return sorted(
        (int(match[1]), global_step, path)
        for directory in _listing(store / names.group_name(0))
        if (match := names.TERM_NAME.fullmatch(directory.name))
        for global_step, path in _records_in(directory)
    )


def _records_in(directory: Path) -> list[tuple[int, Path]]:
    matches = ((names.RECORD_NAME.fullmatch(path.name), path) for path in _listing(directory))
    return sorted((int(match[1]), path) for match, path in matches if match)


def _listing(directory: Path) -> list[Path]:
    try:
        return list(directory.iterdir())
    except (FileNotFoundError, NotADirectoryError):
        return []


# -- reading it -----------------------------------------------------------------------------------


class _Copies:
    """The published copies of a cut, one after another in a temporary file.

    They are rebuilt from checkpoints and logs one at a time, so the model need not fit into memory.
    """

    def __init__(self, files: ExitStack) -> None:
        self._file = files.enter_context(tempfile.TemporaryFile())  # noqa: SIM115
        self._starts = [0]

    def append(self, published: Floats) -> None:
        with storage_errors(Path(tempfile.gettempdir()), "writing"):
            self._file.write(bytes_of(published))
            self._file.flush()
        self._starts.append(self._starts[-1] + published.nbytes)

    def read(self, fragment: int, offset: int, num_elements: int) -> torch.Tensor:
        vector = memory.empty(num_elements, np.float32)
        self._file.seek(self._starts[fragment] + vector.itemsize * offset)
        self._file.readinto(bytes_of(vector))
        return torch.from_numpy(vector)


def _open_cut(
    run: dict[str, Any],
    envelope: dict[str, Any],
    record_path: Path,
    files: ExitStack,
    *,
    is_snapshot: bool,
) -> PublishedModel:
    home = record_path.parent if is_snapshot else record_path.parent.parent
    try:
        record, layout = envelope["record"], _layout_of(run["description"]["layout"])
        if (record["run_id"], record["layout_fingerprint"]) != (run["run_id"], layout.fingerprint):
            raise _damaged(record_path, f"it is not of the run that {names.RUN_FILE} describes")
        versions = [
            Version(version["term"], version["global_step"], bytes.fromhex(version["digest"]))
            for _, version in zip(layout.fragments, record["versions"], strict=True)
        ]
        num_shards, items = int(envelope.get("num_shards", 1)), envelope.get("files", ())
        logs = [FragmentLog.from_json(*item) for item in enumerate(items)]
        if num_shards == 1 and len(logs) != len(versions):
            raise ValueError("its files are not those of its versions")
        unshared = names.unshared_parameters(run["description"])
    except (KeyError, TypeError, ValueError) as error:
        raise _damaged(record_path, f"this version cannot read it ({error!r})") from error
    with ExitStack() as opened:
        if num_shards > 1:
            readers = _open_shards(home.parent, layout, num_shards, versions, opened)
        else:
            readers = _open_logs(home, logs, versions, opened, is_snapshot=is_snapshot)
        buffers, copies = _read_buffers(home / names.BUFFERS_FILE), _Copies(files)
        for read in readers:
            copies.append(read().published)
    return PublishedModel(
        run_id=run["run_id"],
        global_step=record["global_step"],
        layout=layout,
        read=copies.read,
        buffers=buffers,
        unshared=unshared,
    )


def _open_logs(
    home: Path,
    logs: Sequence[FragmentLog],
    versions: Sequence[Version],
    opened: ExitStack,
    *,
    is_snapshot: bool,
) -> list[Callable[[], FragmentState]]:
    """Opens the files of a cut, and returns for each fragment a function that rebuilds it."""
    paths = {
        file: (home if is_snapshot else home / names.term_name(file.term)) / file.name
        for log in logs
        for file in log.files
    }
    _allow_open_files(len(paths))
    handles = {file: opened.enter_context(_open(path)) for file, path in paths.items()}

    def replay(log: FragmentLog, version: Version) -> FragmentState:
        try:
            return log.replay(handles.__getitem__, version)
        except UnusableFileError as error:
            raise _unusable(error.reason, paths[error.file], error.problem) from error

    return [partial(replay, *pair) for pair in zip(logs, versions, strict=True)]


def _open_shards(
    store: Path, layout: Layout, num_shards: int, versions: Sequence[Version], opened: ExitStack
) -> list[Callable[[], FragmentState]]:
    """Like `_open_logs`, for a cut that lies in the stores of shards."""
    stored = StoredShards(store, layout, num_shards)
    if stored.missing:
        raise UsageError(
            Reason.RUN_NOT_FOUND,
            f"the model lies in {num_shards} shards, and {store / names.SHARDS_FOLDER} lacks the "
            f"store of shard {stored.missing[0]}; link their stores into that folder, or give a "
            "snapshot or the host:port of the running synchronizer",
            path=store,
        )
    _allow_open_files(len(stored))
    return [stored.open(fragment, version, opened) for fragment, version in enumerate(versions)]


def _allow_open_files(count: int) -> None:
    """Raises the soft limit on open files, which is often 1024, as far as it may be raised."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 <= soft < 2 * count:
        wanted = soft + count if hard < 0 else min(soft + count, hard)
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def _layout_of(described: dict[str, Any]) -> Layout:
    return build_layout(
        names.described_tensors(described),
        strategy=Strategy(described["strategy"]),
        num_fragments=described["num_fragments"],
        overlap=0,
    )


def _read_buffers(path: Path) -> BufferSet | None:
    try:
        return BufferSet.from_file(path.read_bytes(), path)
    except FileNotFoundError:
        return None


def _read_sealed(path: Path) -> dict[str, Any]:
    with _open(path) as file:
        data = file.read()
    try:
        return names.unseal(data, names.RECORD_FORMATS)
    except DilocoError as error:
        if error.reason is Reason.STORE_TOO_NEW:
            raise DilocoError(error.reason, f"{path}: {error.message}", path=path) from error
        raise _damaged(path, error.message) from error


def _open(path: Path) -> BufferedReader:
    try:
        return path.open("rb")
    except FileNotFoundError as error:
        raise _unusable(Reason.STORE_LOST, path, "is missing") from error


def _damaged(path: Path, how: str) -> DilocoError:
    return _unusable(Reason.STORE_CORRUPT, path, f"is damaged: {how}")


def _unusable(reason: Reason, path: Path, problem: str) -> DilocoError:
    remedy = "restore it from a backup, or read a snapshot"
    return DilocoError(reason, f"{path} {problem}; {remedy}", path=path)
