"""Reads the published model from a run directory, a store, a snapshot or a folder of them.

It takes no lock and changes nothing. A running synchronizer removes old rounds at any time, so all
files of a cut are opened before any is read: an open file outlives its name.
"""

import logging
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from decoupled_diloco import open_files, presence
from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.files import storage_errors
from decoupled_diloco.layout import Layout
from decoupled_diloco.storage import locations, records
from decoupled_diloco.storage import store_format as names
from decoupled_diloco.storage.buffer_sets import BufferSet
from decoupled_diloco.storage.cuts import StoredCut
from decoupled_diloco.storage.records import RecordFile, StoredRound
from decoupled_diloco.storage.run_identity import description_file, uid_at, uid_of
from decoupled_diloco.storage.snapshots import MANIFEST, names_among, pending_restore, read_marks
from decoupled_diloco.values.urls import Url
from decoupled_diloco.values.versions import Version
from learner_client.model.vector_file import VectorFile
from learner_client.published.model import PublishedModel

_LOG = logging.getLogger(__name__)


_MAX_ATTEMPTS: Final = 100


@contextmanager
def open_stored(path: Path) -> Iterator[PublishedModel]:
    """Opens the newest cut under a path; its parameters are verified before it is returned.

    Raises:
        UsageError: RUN_NOT_FOUND; the errors of `newest_snapshot`.
        DilocoError: STORE_CORRUPT, STORE_LOST, STORE_TOO_NEW, STORAGE_FAILED.
    """
    with ExitStack() as files:
        try:
            with storage_errors(path, "reading"):
                is_snapshot = presence.exists(path / MANIFEST) or bool(records.records_in(path))
                model = _open_snapshot(path, files) if is_snapshot else _open_run(path, files)
        except DilocoError as error:
            if error.reason not in records.DAMAGE:
                raise
            message = f"{error.message}; an intact snapshot can be read instead"
            raise DilocoError(error.reason, message, **error.details) from error
        yield model


# -- finding the cut ------------------------------------------------------------------------------


def newest_snapshot[Place: (Path, Url)](folder: Place) -> Place:
    """Returns the last of a folder's complete snapshots.

    It passes over those that a restore has discarded.

    Raises:
        UsageError: SNAPSHOT_NOT_FOUND; RUN_MISMATCH for a folder that several runs have used.
    """
    found = (folder / str(name) for name in names_among(locations.folders_in(folder)))
    complete = [snapshot for snapshot in found if locations.exists(snapshot / MANIFEST)]
    if not complete:
        raise UsageError(
            Reason.SNAPSHOT_NOT_FOUND,
            f"there is no complete snapshot at {folder}; give the location of the synchronizer's "
            "--snapshots, or of one snapshot in it",
            path=folder,
        )
    if len({uid_at(snapshot) for snapshot in complete} - {None}) > 1:
        raise UsageError(
            Reason.RUN_MISMATCH,
            f"{folder} holds snapshots of several runs; give one snapshot, such as {complete[-1]}",
            path=folder,
        )
    for snapshot in reversed(complete):
        if not read_marks(snapshot):
            return snapshot
        _LOG.warning("%s is passed over, because a restore has discarded it", snapshot)
    raise UsageError(
        Reason.SNAPSHOT_NOT_FOUND,
        f"a restore has discarded every snapshot at {folder}; to read one all the same, give its "
        f"own location, such as {complete[-1]}",
        path=folder,
    )


def _open_snapshot(path: Path, files: ExitStack) -> PublishedModel:
    found = records.records_in(path)
    if not found or not presence.exists(path / MANIFEST):
        raise UsageError(
            Reason.SNAPSHOT_NOT_FOUND,
            f"{path} is not a complete snapshot; `diloco snapshot list` shows those of a run",
            path=path,
        )
    run = records.read_file(description_file(path), _Run.decode)
    cut = records.read_file(found[-1][1], run.decode_round)
    return _open_cut(run, path, files, cut, is_snapshot=True)


def _open_run(path: Path, files: ExitStack) -> PublishedModel:
    """Opens a store, the newest store of a run directory, or the newest snapshot in a folder."""
    candidates = (path, *(path / name for name in names.STORES_OF_A_RUN))
    stores = [store for store in candidates if presence.is_dir(store / names.group_name(0))]
    if not stores:
        if names_among(x.name for x in path.glob("*")):
            return _open_snapshot(newest_snapshot(path), files)
        raise UsageError(
            Reason.RUN_NOT_FOUND,
            f"{path} {'is not' if presence.exists(path) else 'does not exist, so it is not'} a run "
            "directory, a store or a snapshot; give one of these, or the host:port of a running "
            "synchronizer",
            path=path,
        )
    newest, *others = sorted(stores, key=_position, reverse=True)
    try:
        return _open_store(newest, files)
    except DilocoError as error:
        if error.reason not in records.DAMAGE or not others or not _records_of(others[0]):
            raise
        _LOG.warning("%s; reading %s instead", error.message, others[0])
    return _open_store(others[0], files)


def _position(store: Path) -> tuple[int, int, int]:
    """Term and global step of a store's newest record, then the global step of its buffers."""
    term, global_step, _ = max(_records_of(store), default=(0, 0, store))
    try:
        with (store / names.group_name(0) / names.BUFFERS_FILE).open("rb") as file:
            return term, global_step, names.unseal(file.readline())["global_step"]
    except FileNotFoundError, DilocoError:
        return term, global_step, -1


def _open_store(store: Path, files: ExitStack) -> PublishedModel:
    """Opens a store's newest round, and retries if it was removed after being listed."""
    for _ in range(_MAX_ATTEMPTS - 1):
        listed = _records_of(store)
        try:
            return _open_newest(store, listed, files)
        except DilocoError as error:
            is_missing = error.reason in (Reason.STORE_LOST, Reason.RUN_NOT_FOUND)
            if not is_missing or _records_of(store) == listed:
                raise
    return _open_newest(store, _records_of(store), files)


def _open_newest(store: Path, listed: list[RecordFile], files: ExitStack) -> PublishedModel:
    if not listed:
        raise UsageError(
            Reason.RUN_NOT_FOUND,
            f"{store} holds no model yet; wait until the first learner has joined",
            path=store,
        )
    run = records.read_file(store / names.RUN_FILE, _Run.decode)
    load = partial(_open_cut, run, store, files, is_snapshot=False)
    return records.newest_complete(listed, run.decode_round, load)[1]


def _records_of(store: Path) -> list[RecordFile]:
    return records.list_records(store / names.group_name(0))


# -- reading it -----------------------------------------------------------------------------------


class _Round(NamedTuple):
    term: int
    global_step: int
    versions: tuple[Version, ...]


class _Run(NamedTuple):
    """The part of a run's description that an export needs."""

    run_id: str
    run_uid: str
    layout: Layout
    unshared: tuple[str, ...]
    export_names: str

    @classmethod
    def decode(cls, data: bytes) -> _Run:
        run = names.unseal(data)
        with _parsing():
            description = run["description"]
            return cls(
                run["run_id"],
                uid_of(run["run_id"], description),
                names.described_layout(description["layout"]),
                names.unshared_parameters(description),
                names.export_names(description),
            )

    def decode_round(self, data: bytes) -> StoredRound[_Round]:
        with _parsing():
            return StoredRound.decode(data, self._parse_record)

    def _parse_record(self, record: dict[str, Any]) -> _Round:
        layout = self.layout
        if (record["run_id"], record["layout_fingerprint"]) != (self.run_id, layout.fingerprint):
            raise records.corrupt(f"it is not of the run that {names.RUN_FILE} describes")
        versions = tuple(
            Version(version["term"], version["global_step"], bytes.fromhex(version["digest"]))
            for _, version in zip(layout.fragments, record["versions"], strict=True)
        )
        return _Round(record["term"], record["global_step"], versions)


@contextmanager
def _parsing() -> Iterator[None]:
    try:
        yield
    except (KeyError, TypeError, ValueError) as error:
        raise records.corrupt(f"this version cannot read it ({error!r})") from error


def _open_cut(
    run: _Run, root: Path, files: ExitStack, cut: StoredRound[_Round], *, is_snapshot: bool
) -> PublishedModel:
    """Rebuilds the fragments one at a time, and keeps their published copies in ``TMPDIR``."""
    home = root if is_snapshot else root / names.group_name(0)
    snapshot = root if is_snapshot else _restored_snapshot(root, cut.record)
    stored = StoredCut(snapshot or root, cut, run.layout)
    if stored.missing and snapshot is None:
        raise UsageError(
            Reason.RUN_NOT_FOUND,
            f"the model lies in {cut.num_shards} synchronizer shards, and "
            f"{root / names.SHARDS_FOLDER} lacks the store of shard {stored.missing[0]}; link "
            "their stores into that folder, or give a snapshot or the host:port of the running "
            "synchronizer",
            path=root,
        )
    with ExitStack() as opened:
        fragments = range(run.layout.num_fragments)
        paths = [path for fragment in fragments for path in stored.paths_of(fragment)]
        if open_files.current_limit() < 2 * len(paths):
            open_files.raise_limit()
        handles = {path: opened.enter_context(records.open_file(path)) for path in paths}
        buffers = _read_buffers(home / names.BUFFERS_FILE)
        copies = VectorFile()
        files.callback(copies.close)
        vectors = [
            copies.add(stored.read(fragment, handles.pop).published) for fragment in fragments
        ]
    step = cut.record.global_step
    return PublishedModel(**run._asdict(), global_step=step, vectors=vectors, buffer_set=buffers)


def _restored_snapshot(store: Path, record: _Round) -> Path | None:
    """Returns the snapshot that holds a store's model between a restore and the next start."""
    term = store / names.group_name(0) / names.term_name(record.term)
    if (pending := pending_restore(term, record.global_step)) is None:
        return None
    folder, _ = pending
    if isinstance(folder, Path) and presence.exists(folder / MANIFEST):
        return folder
    raise UsageError(
        Reason.SNAPSHOT_NOT_FOUND,
        f"{store} has not loaded its model since it was restored from {folder}; give that "
        "snapshot instead, or start the synchronizer first",
        path=store,
    )


def _read_buffers(path: Path) -> BufferSet | None:
    try:
        return BufferSet.from_file(path.read_bytes(), path)
    except FileNotFoundError:
        return None
