"""Mends a store that is damaged at a start, when no process has its contents in memory.

A synchronizer with peers empties its store once a peer has the run, and then copies it. It never
goes back by itself, because its new term would displace that peer's rounds. A synchronizer without
peers returns to the newest intact round in its store, or else to the newest intact snapshot.

The damaged files are kept aside first, so that a repair from a backup remains possible. Those of
a shard are out of reach, and are replaced.
"""

import asyncio
import contextlib
import logging
import shutil
import time
from pathlib import Path
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.files import storage_errors
from decoupled_diloco.storage.locations import read_if_exists, remove
from decoupled_diloco.storage.records import DAMAGE
from decoupled_diloco.storage.snapshots import SnapshotName
from decoupled_diloco.storage.store_format import RUN_FILE
from decoupled_diloco.telemetry.journal import Journal
from synchronizer_server.core.election import NO_RECORD, Standing
from synchronizer_server.election.authentication import read_key
from synchronizer_server.election.peers import PeerClient
from synchronizer_server.node.restore import restore_store
from synchronizer_server.settings import ServerSettings
from synchronizer_server.stats.run_warnings import RunWarnings
from synchronizer_server.store.disk import DiskStore
from synchronizer_server.store.envelope import decode_run
from synchronizer_server.store.files import write_durably
from synchronizer_server.store.lineage import last_record_without
from synchronizer_server.store.paths import StorePaths
from synchronizer_server.store.snapshots import complete_snapshots, link_or_copy
from synchronizer_server.store.stored_settings import newest_record

logger = logging.getLogger(__name__)

PEER_WAIT_S: Final = 30.0
_POLL_S: Final = 0.25


def mend_store(settings: ServerSettings, error: DilocoError | None = None) -> bool:
    """Mends the store of a synchronizer that is not running.

    Args:
        settings: the synchronizer's settings.
        error: what has ended it. Only that shows damage in the store of a shard.

    Returns:
        False if the store is intact, or if nothing can take the place of the damaged files.

    Raises:
        DilocoError: an error of the store or of the snapshots' storage, other than damage.
    """
    paths = StorePaths(settings.store, 0)
    if (run_id := _run_id_in(paths)) is None:
        return False
    fallback = _Fallback(settings, run_id)
    with contextlib.closing(DiskStore(settings.store, run_id)) as store:
        if (damaged := _find_damage(store)) is not None:
            mend = fallback.leave_to_peer if settings.peers else fallback.spare_damaged
            outcome = mend(store, damaged)
        elif error is not None and _is_beyond_repair_in_shard(error, settings):
            outcome = ""
        else:
            return False
    if not outcome and not settings.peers:
        outcome = fallback.restore_snapshot()
    if outcome:
        message = (
            f"{damaged} is damaged or missing, so {outcome}. Check that disk. The store's former "
            f"files stay in {fallback.aside} until you delete it"
            if damaged
            else f"{outcome}, because of this damage: {error}"
        )
        with contextlib.closing(Journal(settings.journal)) as journal:
            warnings = RunWarnings(journal, time.monotonic, lambda: paths.newest()[1])
            warnings.warn(Reason.STORE_CORRUPT, "store", message)
    return bool(outcome)


class _Fallback:
    """The ways to mend one store. Each returns what it has done, or nothing if it cannot help."""

    def __init__(self, settings: ServerSettings, run_id: str) -> None:
        self._settings = settings
        self._run_id = run_id
        self._paths = StorePaths(settings.store, 0)
        self._location = settings.snapshots or self._paths.snapshots
        self._newest = SnapshotName(*self._paths.newest())
        self.aside = settings.store / f"damaged-{self._newest}"

    def leave_to_peer(self, store: DiskStore, damaged: Path) -> str:
        """Empties the store if a peer has all its rounds, but for one that may be unpublished."""
        least = self._newest.term, self._newest.global_step - 1
        if not asyncio.run(self._is_held_by_peer(least)):
            return ""
        self._set_aside()
        store.clear()
        if damaged == self._paths.run:
            remove([damaged])
        return "this store is emptied, and copies the run from a peer"

    async def _is_held_by_peer(self, least: tuple[int, int]) -> bool:
        settings = self._settings
        client = PeerClient(
            settings.peer_addresses,
            run_id=self._run_id,
            key=read_key(settings.key_file),
            on_claim=lambda *_: True,
            security=settings.security(),
        )
        deadline = time.monotonic() + PEER_WAIT_S
        while time.monotonic() < deadline:
            peers = await client.ask()
            if any(peer.position != NO_RECORD and peer.position >= least for peer in peers):
                return True
            loaded = [peer for peer in peers if peer.standing is not Standing.LOADING]
            if len(loaded) == len(settings.peer_addresses):
                break
            await asyncio.sleep(_POLL_S)
        return False

    def spare_damaged(self, store: DiskStore, damaged: Path) -> str:
        """Replaces the run's description, or drops the last rounds, if that leaves no damage."""
        while True:
            if damaged == self._paths.run and (description := self._description()):
                self._set_aside()
                write_durably(damaged, description)
                outcome = "it is replaced from a snapshot"
            elif record := last_record_without(self._paths, self._run_id, damaged):
                self._set_aside()
                store.fall_back(record)
                outcome = self._went_back(f"global step {record.global_step}")
            else:
                return ""
            if (further := _find_damage(store)) is None:
                return outcome
            if further == damaged:
                return ""
            damaged = further

    def restore_snapshot(self) -> str:
        """Restores the newest snapshot that is intact."""
        for name in self._snapshots():
            self._set_aside()
            try:
                restore_store(self._paths.root, self._run_id, self._settings.snapshots, str(name))
            except DilocoError as error:
                if error.reason not in DAMAGE:
                    raise
                logger.warning("%s", error.message)
            else:
                return self._went_back(f"snapshot {name}")
        return ""

    def _went_back(self, where: str) -> str:
        return f"the run goes back from global step {self._newest.global_step} to {where}"

    def _snapshots(self) -> list[SnapshotName]:
        """Returns the snapshots that the store's rounds descend from, newest first."""
        line = self._newest.line
        return [
            manifest.name
            for manifest in reversed(complete_snapshots(self._location))
            if manifest.run_id == self._run_id
            and manifest.name.line <= line
            and not manifest.is_discarded(line)
        ]

    def _description(self) -> bytes | None:
        for name in self._snapshots():
            data = read_if_exists(self._location / str(name) / RUN_FILE)
            with contextlib.suppress(DilocoError):
                decode_run(data or b"")
                return data
        return None

    def _set_aside(self) -> None:
        rounds = self._paths.directory
        with storage_errors(self.aside):
            shutil.copytree(
                rounds,
                self.aside / rounds.name,
                ignore=shutil.ignore_patterns(self._paths.lock.name),
                copy_function=lambda source, target: link_or_copy(Path(source), Path(target)),
                dirs_exist_ok=True,
            )


def _find_damage(store: DiskStore) -> Path | None:
    try:
        store.check()
    except DilocoError as error:
        if error.reason not in DAMAGE:
            raise
        return Path(error.details["path"])
    return None


def _is_beyond_repair_in_shard(error: DilocoError, settings: ServerSettings) -> bool:
    # A shard that lacks its files may only have the wrong volume. Files that were never synced may
    # be torn by a power cut, and a restart then loses only the last rounds.
    is_damaged = error.reason is Reason.STORE_CORRUPT and "shard" in error.details
    return is_damaged and settings.durability != "async"


def _run_id_in(paths: StorePaths) -> str | None:
    if (record := newest_record(paths)) is not None:
        return record.run_id
    try:
        return decode_run(read_if_exists(paths.run) or b"")[0]
    except DilocoError:
        return None
