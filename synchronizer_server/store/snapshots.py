"""Snapshots on disk: copies of a record's files, and a manifest that is written last.

    PATH/snapshots/TERM.STEP/round-0000000123.json            the record of the cut
    PATH/snapshots/TERM.STEP/shard-0-of-1.fragment-0003.*     checkpoints and log entries
    PATH/snapshots/TERM.STEP/run.json                         the run's description
    PATH/snapshots/TERM.STEP/buffers.bin                      the model's buffers, if it has any
    PATH/snapshots/TERM.STEP/positions.json                   the position of each data shard
    PATH/snapshots/TERM.STEP/curves.json                      training losses and evaluations
    PATH/snapshots/TERM.STEP/LEARNER.safetensors              checkpoints of learners on this disk
    PATH/snapshots/TERM.STEP/manifest.json                    written last; marks it complete
    PATH/snapshots/TERM.STEP/line-0.discarded                 if a restore went back past it
    PATH/snapshots/TERM.STEP/periodic                         if it may be pruned
    PATH/snapshots/TERM.STEP/never-prune                      if it keeps rounds that left the run

A snapshot shares no file with the store or with another snapshot, so one damaged file spoils only
one of them. Hard links serve where the store's files are about to leave it, or the disk is short.

The leader takes a snapshot with `DiskSnapshots.pin`, waits for the shards and the learners to add
their files, and completes it with `keep`, which prunes the periodic ones. A snapshot that fails
is dropped, and the next leader cleans up after one that was interrupted.

A store that is about to drop rounds *rescues* them first, with `begin_rescue` and `end_rescue`.
Shards add their files in between. Replicas that share the folder work on the same rescue, and any
of them may complete it, so only an operator removes such a snapshot.
"""

import contextlib
import dataclasses
import errno
import logging
import shlex
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from decoupled_diloco import presence
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.fault_points import FaultPoint, reach
from decoupled_diloco.files import storage_errors
from decoupled_diloco.storage import locations, objects
from decoupled_diloco.storage.buffer_sets import BufferSet
from decoupled_diloco.storage.cuts import StoredCut
from decoupled_diloco.storage.locations import Location, read_if_exists
from decoupled_diloco.storage.records import read_file
from decoupled_diloco.storage.run_identity import check_own, is_foreign, uid_at
from decoupled_diloco.storage.snapshots import (
    MANIFEST,
    SnapshotName,
    line_of,
    mark_of,
    names_among,
    read_marks,
)
from decoupled_diloco.storage.store_format import BUFFERS_FILE, RUN_FILE, record_name
from decoupled_diloco.values.urls import Url
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.core.snapshot_series import DISK_SHARE, MOST_KEPT, thinned
from synchronizer_server.store.base import Manifest
from synchronizer_server.store.cut import Cut
from synchronizer_server.store.envelope import (
    Envelope,
    decode_manifest,
    decode_record,
    decode_run,
    encode_manifest,
    encode_record,
)
from synchronizer_server.store.files import (
    TEMPORARY_SUFFIX,
    make_directory,
    sync_path,
    write_blocks,
    write_durably,
    write_shared,
)
from synchronizer_server.store.paths import StorePaths, listing
from synchronizer_server.store.snapshot_ranges import SnapshotRanges
from synchronizer_server.store.volume import volume_of

logger = logging.getLogger(__name__)

STAGING: Final = "staging"
"""The folder of a store that holds a snapshot while it is uploaded or restored."""

_NEVER_PRUNE: Final = "never-prune"
_PERIODIC: Final = "periodic"
"""Marks the snapshots that may be pruned, so that none of an earlier release is."""
_COPY_BYTES: Final = 1 << 22
_NO_LINKS: Final = frozenset(
    {errno.EXDEV, errno.EPERM, errno.EMLINK, errno.ENOSYS, errno.EOPNOTSUPP}
)
"""The errors of file systems without hard links. The file is then copied."""


class DiskSnapshots:
    """The snapshots of one store.

    Args:
        origin: the URL that the snapshots were downloaded from, where their ranges have stayed.
    """

    def __init__(self, paths: StorePaths, origin: Url | None = None) -> None:
        self._paths = paths
        self._origin = origin

    def ranges(self, name: SnapshotName, num_shards: int) -> SnapshotRanges:
        """Returns the range files of a snapshot that shards wrote."""
        return SnapshotRanges((self._origin or self._paths.snapshots) / str(name), num_shards)

    def check_owner(self) -> None:
        """Raises UsageError RUN_MISMATCH if a complete snapshot is not of the store's run."""
        run_uid = uid_at(self._paths.root)
        for manifest in self.complete():
            check_own(self.directory(manifest.name), run_uid)

    def pin(self, cut: Cut) -> None:
        """Puts a record and its files into the snapshot that is named after it, and syncs them.

        Raises:
            DilocoError: ``DISK_FULL``, ``STORAGE_FAILED``, or as `check_owner`.
        """
        self.check_owner()
        name = SnapshotName(cut.record.term, cut.record.global_step)
        directory = self.directory(name)
        make_directory(directory)
        remove_mark(mark_of(directory, name.line))  # A store's backup may repeat a name.
        free = volume_of(directory).free_bytes(directory)
        is_short = free is not None and free < 2 * _size_of_log(cut)
        put = link_or_copy if is_short or self._is_staging or self._is_rescue(name) else _copy
        # First, because the buffers may be replaced while the fragments are copied.
        if presence.exists(self._paths.buffers):
            put(self._paths.buffers, directory / BUFFERS_FILE)
        for fragment in range(len(cut.held)):
            # Held anew, because a checkpoint may have shortened the log since the commit.
            held = cut.log.hold(cut.target(fragment))
            for file in held.files:
                put(cut.log.path(file), directory / file.name)
                reach(FaultPoint.MID_SNAPSHOT)
        # With the run's description, a snapshot can be exported without its store.
        put(self._paths.run, directory / RUN_FILE)
        record = encode_record(dataclasses.replace(cut.stored, forced=True))
        write_durably(directory / record_name(name.global_step), record)

    def keep(self, manifest: Manifest, keep: int) -> None:
        """Verifies a snapshot, writes its manifest, and tries to remove outdated snapshots.

        Args:
            manifest: names a pinned snapshot and its learners.
            keep: number of periodic snapshots to keep, or 0 for a series that fits the disk. The
                other periodic snapshots and the incomplete ones are removed.

        Raises:
            DilocoError: as `pin` and `check_written`. The earlier snapshots are then unchanged.
        """
        self.check_owner()
        directory = self.directory(manifest.name)
        check_written(directory, directory)
        mark_periodic(directory, is_periodic=not manifest.is_permanent)
        write_durably(directory / MANIFEST, encode_manifest(manifest))
        kept = retained(self.complete(), keep, directory, most=keep or self.count_fitting())
        # If this call has hung across a failover, a later name may be the new leader's.
        earlier = (name for name in self._own_names() if name < manifest.name)
        self._remove_all(name for name in earlier if name not in kept)

    def take_alone(self, cut: Cut, keep: int) -> None:
        """Takes a periodic snapshot without learners or shards, if it fits. Raises as `keep`."""
        manifest = _manifest_without_learners(cut.record, "a standby took this snapshot")
        is_taken = presence.exists(self.directory(manifest.name))
        if is_taken or not (keep or self.count_fitting(_size_of_log(cut))):
            return
        try:
            self._pin_with_progress(cut)
            self.keep(manifest, keep)
        except DilocoError:
            self.drop(manifest.name)
            raise

    def _pin_with_progress(self, cut: Cut) -> None:
        """Like `pin`, with the data positions and the curves that the store holds now."""
        directory = self.directory(SnapshotName(cut.record.term, cut.record.global_step))
        make_directory(directory)
        for path in filter(presence.exists, (self._paths.positions, self._paths.curves)):
            _copy(path, directory / path.name)
        self.pin(cut)

    def count_fitting(self, expected_bytes: float = 1.0) -> int:
        """Returns how many periodic snapshots fit into their share of the disk.

        Args:
            expected_bytes: the size of one, which applies until there is one to measure.

        Raises:
            DilocoError: ``STORAGE_FAILED``.
        """
        folder = self._paths.snapshots
        if (free := volume_of(folder).free_bytes(folder)) is None:
            return MOST_KEPT
        periodic = (other for other in self.complete() if not other.is_permanent)
        sizes = [_size_of(self.directory(other.name)) for other in periodic]
        share = DISK_SHARE * (free + sum(sizes))
        return min(int(share / (max(sizes, default=0) or expected_bytes)), MOST_KEPT)

    def make_permanent(self, name: SnapshotName) -> None:
        """Exempts a snapshot from pruning. Raises ``STORAGE_FAILED``."""
        mark_periodic(self.directory(name), is_periodic=False)

    def drop(self, name: SnapshotName) -> None:
        """Removes a snapshot, its manifest first. A rescue or another run's complete one stays.

        Raises:
            DilocoError: ``STORAGE_FAILED``.
        """
        directory = self.directory(name)
        with storage_errors(directory):
            if not presence.is_dir(directory) or self._is_rescue(name):
                return
            manifest = directory / MANIFEST
            if presence.exists(manifest):
                if is_foreign(directory, uid_at(self._paths.root)):
                    return
                manifest.unlink()
                sync_path(directory)
            volume_of(directory).remove_tree(directory)

    def clean(self, term: int) -> None:
        """Removes the incomplete snapshots of the terms before ``term``."""
        earlier = (name for name in self._own_names() if name.term < term)
        self._remove_all(name for name in earlier if not self._is_complete(name))

    # -- rounds that the store drops --------------------------------------------------------------

    def in_store(self) -> DiskSnapshots:
        """Returns the snapshots in the store's own folder."""
        return DiskSnapshots(StorePaths(self._paths.root, 0))

    def for_rescues(self) -> DiskSnapshots:
        """Returns these snapshots, unless they only pass through their folder to a URL."""
        return self.in_store() if self._is_staging else self

    @property
    def _is_staging(self) -> bool:
        return self._paths.snapshots == self._paths.root / STAGING

    def begin_rescue(self, cut: Cut) -> bool:
        """Pins the store's newest cut for good. Repeat the call after a crash.

        Returns:
            Whether `end_rescue` must follow. False if this cut has been rescued before.

        Raises:
            DilocoError: as `pin`.
        """
        name = SnapshotName(cut.record.term, cut.record.global_step)
        directory = self.directory(name)
        if self._is_complete(name) and self._is_rescue(name):
            return False
        self.check_owner()
        make_directory(directory)
        # First, because a leader that shares the folder removes the incomplete snapshots in it.
        write_durably(directory / _NEVER_PRUNE, b"delete this folder once you do not need it\n")
        self.make_permanent(name)
        if not self._is_complete(name):
            self._pin_with_progress(cut)
        return True

    def end_rescue(self, record: RoundRecord) -> None:
        """Completes a rescue, and tells the operator of it.

        Raises:
            DilocoError: ``DISK_FULL`` or ``STORAGE_FAILED``.
        """
        name = SnapshotName(record.term, record.global_step)
        directory = self.directory(name)
        # The run leaves these rounds, so `latest` must pass over them.
        write_shared(mark_of(directory, name.line), b"")
        if not self._is_complete(name):
            manifest = _manifest_without_learners(record, "only the hub's rounds were rescued")
            write_shared(directory / MANIFEST, encode_manifest(manifest))
        restore = ["--store", self._paths.root, "--snapshots", self._paths.snapshots]
        restore += ["--run-id", record.run_id, "--snapshot", str(name)]
        logger.warning(
            "the run continues without the last rounds of this store, which reached global step "
            "%d. They are kept in %s until you delete it. To return to them, stop the "
            "synchronizers and run `diloco-synchronizer restore %s`; `diloco export` reads it too",
            record.global_step,
            directory,
            shlex.join(map(str, restore)),
        )

    def unfinished_rescues(self) -> list[Envelope]:
        """Returns the records of the rescues that still lack their shards' files, newest first."""
        rescues = filter(self._is_rescue, reversed(snapshot_names(self._paths.snapshots)))
        folders = (self.directory(name) for name in rescues if not self._is_complete(name))
        return [record_in(folder) for folder in folders if locations.exists(_record_path(folder))]

    def _is_rescue(self, name: SnapshotName) -> bool:
        return presence.exists(self.directory(name) / _NEVER_PRUNE)

    def _is_complete(self, name: SnapshotName) -> bool:
        return presence.exists(self.directory(name) / MANIFEST)

    # -- reading ----------------------------------------------------------------------------------

    def complete(self) -> list[Manifest]:
        """See `complete_snapshots`."""
        return complete_snapshots(self._paths.snapshots)

    def read(self, name: SnapshotName, run_id: str) -> tuple[Envelope, StoredCut]:
        """Reads the cut of a complete snapshot, every byte checked.

        Raises:
            DilocoError: ``SNAPSHOT_NOT_FOUND``, ``RUN_MISMATCH``, ``STORE_CORRUPT`` or
                ``STORE_LOST``.
        """
        complete = self.complete()
        if name not in {manifest.name for manifest in complete}:
            names = ", ".join(str(manifest.name) for manifest in complete) or "none"
            why = f"there is no complete snapshot {name}; there are: {names}"
            raise DilocoError(Reason.SNAPSHOT_NOT_FOUND, why, snapshot=name)
        directory = self.directory(name)
        if (run_uid := uid_at(self._paths.root)) is not None:
            check_own(directory, run_uid)
        path = directory / record_name(name.global_step)
        try:
            envelope = decode_record(read_if_exists(path) or b"")
            record = envelope.record
            if (record.run_id, record.group) != (run_id, 0):
                raise DilocoError(Reason.STORE_CORRUPT, f"{path} belongs to another run or group")
            if (record.term, record.global_step) != (name.term, name.global_step):
                raise DilocoError(
                    Reason.STORE_CORRUPT, f"{path} holds a record that does not match its name"
                )
            with storage_errors(directory):
                fragments = StoredCut(directory, envelope)
                if envelope.num_shards > 1:
                    self.ranges(name, envelope.num_shards).verify(envelope, directory)
                else:
                    for fragment in range(len(record.versions)):
                        fragments.read(fragment)
        except DilocoError as error:
            raise DilocoError(
                error.reason,
                f"snapshot {name} cannot be used ({error.message}); take another one",
                snapshot=name,
            ) from error
        return envelope, fragments

    def put_back_run(self, name: SnapshotName) -> None:
        """Gives an empty store a snapshot's description. Raises DISK_FULL or STORAGE_FAILED."""
        if not presence.exists(self._paths.run):
            _copy(self.directory(name) / RUN_FILE, self._paths.run)
            sync_path(self._paths.root)

    def directory(self, name: SnapshotName) -> Path:
        """Returns the folder of a snapshot."""
        return self._paths.snapshots / str(name)

    def _own_names(self) -> list[SnapshotName]:
        """Like `snapshot_names`, without the snapshots that another copy of the run has written."""
        line = line_of(max((term for term, _ in self._paths.terms()), default=0))
        return [name for name in snapshot_names(self._paths.snapshots) if name.line == line]

    def _remove_all(self, names: Iterable[SnapshotName]) -> None:
        for name in list(names):
            try:
                self.drop(name)
            except DilocoError as error:
                logger.warning("snapshot %s could not be removed yet: %s", name, error.message)


def _manifest_without_learners(record: RoundRecord, why: str) -> Manifest:
    return Manifest(
        name=SnapshotName(record.term, record.global_step),
        run_id=record.run_id,
        group=record.group,
        versions=tuple(map(str, record.versions)),
        participants={},
        left_out=dict.fromkeys(record.incarnations, why),
    )


# -- snapshots on a disk or in object storage. These raise the errors of that storage. ------------


def snapshot_names(location: Location) -> list[SnapshotName]:
    """Returns the names of all snapshots in a folder, complete or not, oldest first."""
    is_missing = isinstance(location, Path) and not presence.is_dir(location)
    return [] if is_missing else names_among(locations.folders_in(location))


def complete_snapshots(location: Location) -> list[Manifest]:
    """Returns the complete snapshots, oldest first. A damaged manifest is logged and skipped."""
    found = []
    for name in snapshot_names(location):
        folder = location / str(name)
        if (data := read_if_exists(folder / MANIFEST)) is None:
            continue
        try:
            manifest = decode_manifest(data)
        except DilocoError as error:
            logger.warning("snapshot %s cannot be used: %s", name, error.message)
            continue
        if manifest.name == name:
            is_permanent = not locations.exists(folder / _PERIODIC)
            marks = read_marks(folder)
            found.append(
                dataclasses.replace(manifest, discarded_by=marks, is_permanent=is_permanent)
            )
    return found


def mark_periodic(folder: Location, *, is_periodic: bool) -> None:
    """Records whether the snapshot in a folder may be pruned."""
    if is_periodic:
        write_durably(folder / _PERIODIC, b"")
    else:
        remove_mark(folder / _PERIODIC)


def write_mark(mark: Location) -> None:
    """Creates an empty file durably. Several restores may do so at once."""
    if isinstance(mark, Url):
        objects.write(mark, [b""])
        return
    with storage_errors(mark, "writing"):
        mark.touch()
    sync_path(mark.parent)


def remove_mark(mark: Location) -> None:
    """Removes a file durably. Without such a file, it needs no permission to write."""
    if locations.exists(mark):
        locations.remove([mark])
        sync_path(mark.parent)


def retained(
    complete: Sequence[Manifest], keep: int, pinned: Path, *, most: int = MOST_KEPT
) -> set[SnapshotName]:
    """Returns the snapshots that stay: the one in ``pinned``, the permanent ones, and a few more.

    Those are the newest ``keep`` periodic snapshots of its line, or with 0 a series of ``most``.
    Snapshots that a restore has discarded count as the oldest. Otherwise they would displace the
    restored snapshot, which is the last one that is known to be good.
    """
    new = SnapshotName.parse(pinned.name)
    record = record_in(pinned).record
    is_valid = {
        manifest.name: not manifest.is_discarded(new.line)
        for manifest in complete
        if manifest.name.line == new.line and not manifest.is_permanent
    }
    # The last restore may have left no marks: it could not write them, or its release had none.
    if (went_back := record.data.went_back) is not None:
        restored = SnapshotName.parse(went_back.snapshot)
        for name in is_valid:
            is_valid[name] &= name <= restored or name.term >= went_back.term
        if restored in is_valid:
            is_valid[restored] = True
    names = sorted(is_valid, key=lambda name: (is_valid[name], name))
    count = keep or max(most, 1)
    if not keep:
        steps = thinned((name.global_step for name in names if is_valid[name]), count)
        names = [name for name in names if name.global_step in steps or not is_valid[name]]
    permanent = (manifest.name for manifest in complete if manifest.is_permanent)
    return {new, *names[-count:], *permanent}


def check_written(pinned: Path, folder: Path | Url) -> None:
    """Reads back the synchronizer's files in ``pinned``, and the shards' in ``folder``.

    Raises:
        DilocoError: ``STORE_CORRUPT``, ``STORE_LOST`` or ``STORAGE_FAILED``.
    """
    envelope = record_in(pinned)
    with storage_errors(pinned):
        read_file(pinned / RUN_FILE, decode_run)
    if (buffers := read_if_exists(pinned / BUFFERS_FILE)) is not None:
        BufferSet.from_file(buffers, pinned / BUFFERS_FILE)
    SnapshotRanges(folder, envelope.num_shards).verify(envelope, pinned)


def _size_of(folder: Path) -> int:
    size = 0
    for path in listing(folder):
        with contextlib.suppress(OSError):  # A late learner may have renamed its file since.
            size += path.stat().st_size
    return size


def record_in(folder: Location) -> Envelope:
    """Returns the record of the snapshot in a folder."""
    return decode_record(read_if_exists(_record_path(folder)) or b"")


def _record_path(folder: Location) -> Location:
    return folder / record_name(SnapshotName.parse(folder.name).global_step)


def _size_of_log(cut: Cut) -> int:
    logs = [cut.log.hold(cut.target(fragment)) for fragment in range(len(cut.held))]
    with storage_errors(cut.log.folder):
        return sum(cut.log.path(file).stat().st_size for held in logs for file in held.files)


def _copy(source: Path, target: Path) -> None:
    with storage_errors(target), source.open("rb") as file:
        blocks = iter(lambda: file.read(_COPY_BYTES), b"")
        write_blocks(target, blocks, sync=True, num_bytes=source.stat().st_size)


def link_or_copy(source: Path, target: Path) -> None:
    """Gives a file a second name, durably, and replaces any file of that name.

    The replacement is atomic, because a complete snapshot may have that name already.
    """
    with storage_errors(target):
        sync_path(source)  # with durability async it may not be on the disk yet
        if presence.exists(target) and target.samefile(source):
            return
        temporary = target.with_name(target.name + TEMPORARY_SUFFIX)
        temporary.unlink(missing_ok=True)
        try:
            temporary.hardlink_to(source)
        except OSError as error:
            if error.errno not in _NO_LINKS:
                raise
            _copy(source, target)
        else:
            temporary.replace(target)
