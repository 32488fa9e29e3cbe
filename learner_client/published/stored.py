"""Reads the published model from a run directory, a store or a snapshot.

It takes no lock and writes nothing. A running synchronizer removes old rounds at any time, so all
files of a cut are opened before any is read: an open file outlives its name.
"""

from __future__ import annotations

import hashlib
import json
import logging
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from io import BufferedReader
from pathlib import Path
from typing import Any, Final

import torch

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.layout import Layout, Strategy, build_layout
from decoupled_diloco.storage import store_format as names
from decoupled_diloco.storage.buffer_sets import BufferSet
from decoupled_diloco.storage.snapshots import MANIFEST
from learner_client.checkpoint.files import storage_errors
from learner_client.published.model import PublishedModel

_LOG = logging.getLogger(__name__)

_STORES_OF_A_RUN: Final = ("store", "store-1")
_DAMAGE: Final = frozenset({Reason.STORE_CORRUPT, Reason.STORE_LOST})
_MAX_ATTEMPTS: Final = 100
_FP32_BYTES: Final = 4
_BLOCK_BYTES: Final = 1 << 20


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


@dataclass(frozen=True, slots=True)
class _PublishedCopy:
    """The published copy within the open file of a fragment, from byte ``start`` on."""

    path: Path
    file: BufferedReader
    start: int

    def read(self, offset: int, num_elements: int) -> torch.Tensor:
        vector = torch.empty(num_elements, dtype=torch.float32, device="cpu")
        with storage_errors(self.path, "reading"):
            self.file.seek(self.start + _FP32_BYTES * offset)
            if self.file.readinto(vector.numpy().data.cast("B")) != vector.nbytes:
                raise _damaged(self.path, "it was cut short")
        return vector


def _open_cut(
    run: dict[str, Any],
    envelope: dict[str, Any],
    record_path: Path,
    files: ExitStack,
    *,
    is_snapshot: bool,
) -> PublishedModel:
    home = record_path.parent if is_snapshot else record_path.parent.parent
    with ExitStack() as opened:
        try:
            record, layout = envelope["record"], _layout_of(run["description"]["layout"])
            if (record["run_id"], record["layout_fingerprint"]) != (
                run["run_id"],
                layout.fingerprint,
            ):
                raise _damaged(record_path, f"it is not of the run that {names.RUN_FILE} describes")
            paths = [
                (home if is_snapshot else home / names.term_name(ref["term"]))
                / names.fragment_name(index, ref["global_step"])
                for index, ref in enumerate(envelope["files"])
            ]
            handles = [opened.enter_context(_open(path)) for path in paths]
            digests = [version["digest"] for version in record["versions"]]
            unshared = names.unshared_parameters(run["description"])
        except (KeyError, TypeError, ValueError) as error:
            raise _damaged(record_path, f"this version cannot read it ({error!r})") from error
        buffers = _read_buffers(home / names.BUFFERS_FILE)
        copies = [
            _verified(path, file, fragment.num_elements, digest)
            for path, file, fragment, digest in zip(
                paths, handles, layout.fragments, digests, strict=True
            )
        ]
        files.enter_context(opened.pop_all())
    return PublishedModel(
        run_id=run["run_id"],
        global_step=record["global_step"],
        layout=layout,
        read=lambda fragment, offset, num_elements: copies[fragment].read(offset, num_elements),
        buffers=buffers,
        unshared=unshared,
    )


def _layout_of(described: dict[str, Any]) -> Layout:
    return build_layout(
        names.described_tensors(described),
        strategy=Strategy(described["strategy"]),
        num_fragments=described["num_fragments"],
        overlap=0,
    )


def _verified(path: Path, file: BufferedReader, num_elements: int, digest: str) -> _PublishedCopy:
    """Finds the published copy in a safetensors file and checks it against its version's digest.

    The safetensors library opens files by name, which may be gone by now.
    """
    header_bytes = int.from_bytes(file.read(8), "little")
    try:
        header = json.loads(file.read(min(header_bytes, _BLOCK_BYTES)))
        start = 8 + header_bytes + header["published"]["data_offsets"][0]
        file.seek(start)
    except (ValueError, KeyError, TypeError, IndexError, OverflowError) as error:
        raise _damaged(path, "it is not the safetensors file of a fragment") from error
    found, left = hashlib.sha256(), _FP32_BYTES * num_elements
    while left and (block := file.read(min(left, _BLOCK_BYTES))):
        found.update(block)
        left -= len(block)
    if found.hexdigest() != digest:
        raise _damaged(path, "its contents are not what was written (SHA-256 differs)")
    return _PublishedCopy(path, file, start)


def _read_buffers(path: Path) -> BufferSet | None:
    try:
        return BufferSet.from_file(path.read_bytes(), path)
    except FileNotFoundError:
        return None


def _read_sealed(path: Path) -> dict[str, Any]:
    with _open(path) as file:
        data = file.read()
    try:
        return names.unseal(data)
    except DilocoError as error:
        if error.reason is Reason.STORE_TOO_NEW:
            raise DilocoError(error.reason, f"{path}: {error.message}", path=path) from error
        raise _damaged(path, error.message) from error


def _open(path: Path) -> BufferedReader:
    try:
        return path.open("rb")
    except FileNotFoundError as error:
        raise DilocoError(
            Reason.STORE_LOST,
            f"{path} is missing; restore it from a backup, or read a snapshot",
            path=path,
        ) from error


def _damaged(path: Path, how: str) -> DilocoError:
    return DilocoError(
        Reason.STORE_CORRUPT,
        f"{path} is damaged: {how}; restore it from a backup, or read a snapshot",
        path=path,
    )
