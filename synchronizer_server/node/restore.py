"""Restores a snapshot: a new term begins at its cut, and newer rounds are discarded.

A restore runs while no synchronizer uses the stores:

1. It chooses the snapshot, and a term above every term that the stores and snapshots know.
2. In each store, it checks the snapshot and works out where the data continues.
3. It keeps the store's newest cut as a snapshot, so that the restore can be undone.
4. It writes the first record of the new term. This is the commit; before it, the run is unchanged.
5. It marks the snapshots of the discarded rounds, so that ``latest`` passes over them.

Synchronizers that share no folder of snapshots restore with `restore_among_peers`. The store that
has the snapshot then leads by a forced promotion, and the others follow it.

With shards, the stores hold only records. The next start has the shards complete the snapshot of
step 3 and load the restored one; see `shards.resharding`.
"""

import asyncio
import contextlib
import logging
import re
import secrets
import shutil
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

import grpc

from decoupled_diloco.errors import DilocoError, Reason, UsageError, conflict, invalid
from decoupled_diloco.files import storage_errors
from decoupled_diloco.rpc.channel import ADMIN_DEADLINE_S, MAX_LISTING_MESSAGE_BYTES, open_channel
from decoupled_diloco.rpc.wire import run_request
from decoupled_diloco.security.credentials import Security
from decoupled_diloco.storage import locations
from decoupled_diloco.storage.run_identity import Parent, check_own, uid_at
from decoupled_diloco.storage.snapshots import (
    MANIFEST,
    USED_SUFFIX,
    SnapshotName,
    first_term_of_new_line,
    line_of,
    mark_of,
)
from decoupled_diloco.v1.admin_pb2_grpc import AdminServiceStub
from decoupled_diloco.values.urls import Url
from synchronizer_server.core.election import SPREAD, TERM_GAP
from synchronizer_server.core.forks import count_unshared, with_term_end
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.core.restored_data import (
    count_merged,
    count_sources,
    resume_leases,
    skip_samples,
    skip_trained,
)
from synchronizer_server.store.base import Manifest
from synchronizer_server.store.cut import Cut
from synchronizer_server.store.disk import DiskStore
from synchronizer_server.store.identity import StoreIdentity
from synchronizer_server.store.paths import SNAPSHOTS, StorePaths
from synchronizer_server.store.positions import Positions, ShardPosition
from synchronizer_server.store.remote_snapshots import RemoteSnapshots
from synchronizer_server.store.snapshots import (
    STAGING,
    complete_snapshots,
    record_in,
    remove_mark,
    write_mark,
)
from synchronizer_server.store.stored_settings import newest_record

logger = logging.getLogger(__name__)

LATEST = "latest"
DISCARDED = "discarded"
_PEER_WAIT_S = 60.0
_POLL_S = 0.5


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoreResult:
    """The result of restoring a snapshot.

    Attributes:
        manifest: the snapshot.
        term: the new term.
        num_given_up: number of newer rounds that were discarded; None if they are damaged.
        num_skipped: leased samples that will not be trained on in their epoch.
        num_ahead: the number that was given for ``skip_data``, if one was.
        skipped_steps: by fixed data shard, the inner steps whose data is skipped; None if none is.
        unrecorded: the skipping shards that have no recorded position, only a local step.
        parent: the run from which it was copied, if this restore began a branch.
        later: a newer snapshot that ``latest`` still selects, because it has no mark.
        discarded: the newer snapshots that this restore or an earlier one has marked.
        was_discarded: whether an earlier restore had discarded the restored snapshot.
    """

    manifest: Manifest
    term: int
    num_given_up: int | None
    num_skipped: int = 0
    num_ahead: int | None = None
    skipped_steps: Mapping[int, int] | None = None
    unrecorded: tuple[int, ...] = ()
    parent: Parent | None = None
    later: SnapshotName | None = None
    discarded: tuple[SnapshotName, ...] = ()
    was_discarded: bool = False

    def describe(self) -> str:
        """Returns a summary for the user."""
        count = self.num_given_up
        lost = "all newer rounds, which are damaged," if count is None else f"{count} newer rounds"
        restored = f"restored snapshot {self.manifest.name} as term {self.term}"
        summary = f"{restored}: {lost} are discarded"
        if self.parent is not None:
            summary = (
                f"branched from snapshot {self.manifest.name} of run {self.parent.run_id}, as term "
                f"{self.term}"
            )
        elif line_of(self.term) != self.manifest.name.line and count is None:
            summary = (
                f"{restored}: the earlier snapshots are never pruned, because the original run may "
                "still need them"
            )
        if self.was_discarded:
            summary += ". It holds rounds that an earlier restore had discarded"
        if self.discarded:
            names = ", ".join(map(str, self.discarded))
            summary += f". Discarded snapshots, which `latest` passes over: {names}"
        if self.later is not None:
            summary += (
                f". Snapshot {self.later} remains the latest, so run "
                "`diloco snapshot` once the fleet trains again"
            )
        if self.skipped_steps is not None:
            return f"{summary}. {_describe_shards(self.skipped_steps, self.unrecorded)}"
        if self.num_ahead is None and self.num_skipped:
            return (
                f"{summary}. The {self.num_skipped:,} samples that they trained are skipped until "
                "the next pass"
            )
        if self.num_ahead is None:
            return summary
        return (
            f"{summary}. {self.num_skipped:,} samples are skipped until the next pass: "
            f"{self.num_skipped - self.num_ahead:,} that learners had leased ahead at the "
            f"snapshot, and the next {self.num_ahead:,}"
        )


def _describe_shards(skipped_steps: Mapping[int, int], unrecorded: Sequence[int]) -> str:
    fewest = min(skipped_steps.values(), default=0)
    most = max(skipped_steps.values(), default=0)
    steps = str(most) if fewest == most else f"{fewest} to {most}"
    text = f"Each data shard skips the data of its {steps} discarded inner steps"
    if not unrecorded:
        return text
    return (
        f"{text}. No loader's position is recorded for {len(unrecorded)} of them, so these skip "
        "only if the script finds its data by local_step or seed(), as the shipped trainer does"
    )


class _Newest(NamedTuple):
    """The end of the rounds that a restore discards, as far as a store has it."""

    cut: Cut | None
    shards: Mapping[int, ShardPosition]


def choose(manifests: Sequence[Manifest], choice: str, line: int | None = None) -> Manifest:
    """Returns the snapshot that ``choice`` selects.

    Args:
        manifests: the complete snapshots, oldest first.
        choice: ``latest``, a name (``TERM.STEP``), or a global step. A step selects the snapshot of
            the newest term that has one there, and a discarded one only if there is no other.
            ``latest`` never selects a discarded one.
        line: see `Manifest.is_discarded`.

    Raises:
        DilocoError: SNAPSHOT_NOT_FOUND, or CONFIG_INVALID for a malformed name.
    """
    if choice == LATEST:
        found = [m for m in manifests if not m.is_discarded(line)]
    elif choice.isascii() and choice.isdecimal():
        found = [m for m in manifests if m.name.global_step == int(choice)]
        found.sort(key=lambda m: not m.is_discarded(line))
    else:
        name = SnapshotName.parse(choice)
        found = [m for m in manifests if m.name == name]
    if not found:
        note = " (discarded; give its name to take it)"
        names = (f"{m.name}{note if m.is_discarded(line) else ''}" for m in manifests)
        there = ", ".join(names) or "none"
        raise UsageError(
            Reason.SNAPSHOT_NOT_FOUND,
            f"there is no complete snapshot {choice}; there are: {there}",
            snapshot=choice,
        )
    return found[-1]


def _plan(manifests: Sequence[Manifest], choice: str, highest_term: int) -> tuple[Manifest, int]:
    """Returns the snapshot to restore and the new term, given the stores' highest term.

    A snapshot of a later line belongs to a copy of the run, so it must be chosen by name.
    """
    own = [x for x in manifests if highest_term and x.name.line <= line_of(highest_term)]
    is_named = any(choice == str(x.name) for x in manifests)
    if own and not is_named:
        manifest = choose(own, choice, line_of(highest_term))
    else:
        manifest = choose(manifests, choice)
    if manifest not in own:
        return manifest, first_term_of_new_line([highest_term, *(x.name.term for x in manifests)])
    if len(own) < len(manifests):
        logger.warning(
            "snapshot %s is that of a copy of this run; give its name to continue that instead",
            next(x.name for x in reversed(manifests) if x not in own),
        )
    return manifest, 1 + max(highest_term, own[-1].name.term)


def _newest_in(store: DiskStore, manifest: Manifest) -> _Newest:
    cut = positions = None
    try:
        cut = store.check()
        positions = store.read_positions()
    except DilocoError as error:
        logger.warning("the rounds after snapshot %s are damaged: %s", manifest.name, error)
    if cut is None or positions is None:
        return _Newest(cut, {})
    went_back = cut.record.data.went_back
    is_void = went_back is not None and positions.term < went_back.term
    return _Newest(cut, {} if is_void else positions.shards)


def _restore(
    store: DiskStore,
    manifest: Manifest,
    term: int,
    skip_data: str | None,
    newest: _Newest,
    *,
    own: Cut | None,
) -> RestoreResult:
    """Restores one store, whose newest cut is ``own``. ``newest`` is the most advanced store's."""
    positions = store.read_positions(manifest.name)
    shards = {} if positions is None else positions.shards
    cut = store.restore_snapshot(manifest.name)
    last = None if newest.cut is None else newest.cut.record
    num_ahead = None if skip_data is None else _num_to_skip(skip_data, cut, last)
    first = cut
    if num_ahead is not None:
        first = skip_samples(cut, num_ahead)
    elif skip_data is not None and last is not None and cut.has_leased:
        first = skip_trained(cut, last)
    keeps_leases = cut.has_leased and skip_data is None
    first = resume_leases(
        first, str(manifest.name), term, manifest.participants if keeps_leases else {}
    )
    result = RestoreResult(
        manifest=manifest,
        term=term,
        num_given_up=None if last is None else max(last.global_step - cut.global_step, 0),
        num_skipped=max(count_merged(first) - count_merged(cut), 0),
        num_ahead=num_ahead,
    )
    if last is not None:
        first = _with_successions(first, last)
    if last is not None and skip_data is not None and not cut.has_leased:
        before = _steps_by_shard(cut, shards)
        first = _at_newest_data(first, last)
        shards = _skipped(shards, newest.shards)
        steps = {k: x - before.get(k, 0) for k, x in _steps_by_shard(first, shards).items()}
        unrecorded = tuple(k for k, x in steps.items() if x and k not in shards)
        result = replace(result, skipped_steps=steps, unrecorded=unrecorded)
    if own is not None and count_unshared(own.record, cut):
        _rescue(store, own)
    first = with_term_end(first)
    store.begin_term(term, replace(first, term=term, fragment=None, contributions=(), dropped=()))
    if shards:
        store.keep_positions(Positions(term, shards))
    try:  # If the snapshot has no curves, the next leader truncates the store's instead.
        if (curves := store.read_curves(manifest.name)) is not None:
            store.keep_curves(curves)
    except DilocoError as error:
        logger.warning("the snapshot's curves could not be restored: %s", error.message)
    return result


def _rescue(store: DiskStore, cut: Cut) -> None:
    snapshots = store.snapshots.for_rescues()
    try:
        is_new = snapshots.begin_rescue(cut)
    except DilocoError as error:  # A restore needs only to read the folder of snapshots.
        logger.warning("keeping the discarded rounds in the store: %s", error.message)
        snapshots = snapshots.in_store()
        is_new = snapshots.begin_rescue(cut)
    if is_new and cut.num_shards == 1:
        snapshots.end_rescue(cut.record)
    elif is_new:
        logger.warning(
            "the shards keep the discarded rounds as snapshot %s at the next start, if that has "
            "the same shards and the same folder of snapshots",
            SnapshotName(cut.record.term, cut.record.global_step),
        )


def restore_store(
    path: Path, run_id: str, snapshots: Path | Url | None, choice: str, skip_data: str | None = None
) -> RestoreResult:
    """Makes a snapshot the state of the run, from which the synchronizer next starts.

    Args:
        path: a store that no synchronizer is using. It may be empty.
        run_id: the run.
        snapshots: the folder or URL of the snapshots; None for the folder in the store.
        choice: see `choose`.
        skip_data: how much data after the snapshot is not trained on: ``discarded`` for the data of
            the discarded rounds, or with data leases a number of samples.

    Raises:
        UsageError: CONFIG_INVALID or CONFIG_CONFLICT if the data cannot be skipped as asked.
        DilocoError: an error of `choose` or of the store. Nothing has changed in that case.
    """
    return restore_stores([path], run_id, snapshots, choice, skip_data)


def restore_among_peers(
    path: Path,
    run_id: str,
    name: SnapshotName,
    skip_data: str | None,
    *,
    peers: Sequence[str],
    security: Security,
) -> RestoreResult | None:
    """Restores a snapshot that lies in this store or in a peer's. Every peer calls this too.

    A store without the snapshot waits until a peer leads the restored run. So if no store has the
    snapshot, no synchronizer continues the unwanted rounds.

    Returns:
        None if a peer has restored it.

    Raises:
        DilocoError: as `restore_store`; SNAPSHOT_NOT_FOUND if no peer does so in time.
    """
    is_here = any(x.name == name for x in complete_snapshots(path / SNAPSHOTS))
    deadline = time.monotonic() + _PEER_WAIT_S
    while not any(asyncio.run(_restored_at(peer, security)) == str(name) for peer in peers):
        if is_here or time.monotonic() >= deadline:
            return restore_stores([path], run_id, None, str(name), skip_data, is_forced=True)
        time.sleep(_POLL_S)
    return None


async def _restored_at(peer: str, security: Security) -> str:
    """Returns the snapshot that a leader's run was last restored from; empty if it is no leader."""
    limit = MAX_LISTING_MESSAGE_BYTES
    async with open_channel(peer, "peers", security, receive_bytes=limit) as channel:
        with contextlib.suppress(grpc.aio.AioRpcError):
            run = await AdminServiceStub(channel).GetRun(run_request(), timeout=ADMIN_DEADLINE_S)
            return str(run.origin.restored_snapshot)
    return ""


def restore_stores(
    paths: Sequence[Path],
    run_id: str,
    snapshots: Path | Url | None,
    choice: str,
    skip_data: str | None = None,
    *,
    is_forced: bool = False,
) -> RestoreResult:
    """Restores several stores of a run alike; returns the result of the most advanced one.

    A store that is left out could be elected and continue from the discarded rounds. With
    ``is_forced``, the most advanced one is promoted, and so displaces such stores.
    """
    paths = sorted(paths, key=lambda path: StorePaths(path, 0).newest(), reverse=True)
    staging = paths[0] / STAGING
    folder, url = (staging, snapshots) if isinstance(snapshots, Url) else (snapshots, None)
    with contextlib.ExitStack() as stack:
        opened = (DiskStore(path, run_id, snapshots=folder, origin=url) for path in paths)
        stores = [stack.enter_context(contextlib.closing(store)) for store in opened]
        highest_term = max(store.highest_term() for store in stores)
        location = snapshots or paths[0] / SNAPSHOTS
        manifests = complete_snapshots(location)
        if choice == LATEST:
            manifests = _going_back(manifests, SnapshotName(*StorePaths(paths[0], 0).newest()))
        manifest, term = _plan(manifests, choice, highest_term)
        if is_forced:
            term += TERM_GAP + secrets.randbelow(SPREAD)
        if manifest.run_id != run_id:
            raise UsageError(
                Reason.RUN_MISMATCH,
                f"{location} holds snapshots of run {manifest.run_id!r}, not {run_id!r}; give that "
                "id to continue the run, or begin a branch of it with --branch-from",
                path=location,
            )
        if url is not None:
            for run_uid in filter(None, map(uid_at, paths)):
                check_own(url / str(manifest.name), run_uid)
            shutil.rmtree(staging, ignore_errors=True)
            stack.callback(shutil.rmtree, staging, ignore_errors=True)
            RemoteSnapshots(url).download(manifest.name, staging)
        # A store that lags has discarded less, but must continue at the same sample.
        ends = [_newest_in(store, manifest) for store in stores]
        result, *_ = [
            _restore(store, manifest, term, skip_data, ends[0], own=end.cut)
            for store, end in zip(stores, ends, strict=True)
        ]
        if is_forced:
            StoreIdentity(paths[0]).set_forced_term(term)
    # A restore that begins a new line discards nothing, because the original may still be training.
    if highest_term and line_of(term) == line_of(highest_term):
        for own in [snapshots] if snapshots else [path / SNAPSHOTS for path in paths]:
            _mark_discarded(own, manifest.name, line_of(term))
    # The learners may resume from their checkpoints in the snapshot once more.
    restored = location / str(manifest.name)
    locations.remove(restored / x for x in locations.names_in(restored) if x.endswith(USED_SUFFIX))
    return _add_newer_snapshots(result, complete_snapshots(location))


def _mark_discarded(location: Path | Url, restored: SnapshotName, line: int) -> None:
    """Marks all snapshots after the restored one as discarded, and unmarks the restored one."""
    try:
        remove_mark(mark_of(location / str(restored), line))
        for name in (manifest.name for manifest in complete_snapshots(location)):
            if name.line <= line and (name > restored or name.global_step > restored.global_step):
                write_mark(mark_of(location / str(name), line))
    except DilocoError as error:  # The stores have gone back, so the restore itself holds.
        logger.warning("the discarded snapshots could not be marked: %s", error.message)


def _add_newer_snapshots(result: RestoreResult, manifests: Sequence[Manifest]) -> RestoreResult:
    """Returns a result that also says what has become of the snapshots after the restored one."""
    line = line_of(result.term)
    newer = [m for m in manifests if m.name > result.manifest.name and m.name.line <= line]
    return replace(
        result,
        later=max((m.name for m in newer if not m.is_discarded(line)), default=None),
        discarded=tuple(m.name for m in newer if m.is_discarded(line)),
        was_discarded=result.manifest.is_discarded(line),
    )


def _going_back(manifests: list[Manifest], newest: SnapshotName) -> list[Manifest]:
    """Leaves out the snapshot of a store's final model, which would restore nothing earlier."""
    others = [x for x in manifests if not (x.is_final and x.name == newest)]
    return manifests if all(x.is_discarded(newest.line) for x in others) else others


def delete_snapshot(location: Path | Url, name: SnapshotName) -> None:
    """Removes a complete snapshot of any kind from a folder or URL of snapshots.

    Raises:
        DilocoError: SNAPSHOT_NOT_FOUND, or an error of the storage.
    """
    choose(complete_snapshots(location), str(name))
    if isinstance(location, Url):
        RemoteSnapshots(location).drop(name)
        return
    with storage_errors(folder := location / str(name)):
        (folder / MANIFEST).unlink()  # First, so that an interruption leaves no damaged snapshot.
        shutil.rmtree(folder)


def was_restored(path: Path, snapshots: Path | Url | None, name: SnapshotName) -> bool:
    """Whether the run's most recent restore used the snapshot ``name``.

    If the store has no record of that restore, it may be a replacement store. The newest snapshot
    then decides, so that a new standby does not set back a run that has continued.
    """
    paths = StorePaths(path, 0)
    position = SnapshotName(*paths.newest())
    location = snapshots or paths.snapshots
    if position.term and _descends_from(newest_record(paths), name):
        return True
    newest = max((x.name for x in complete_snapshots(location)), default=name)
    if newest.term <= max(name.term, position.term):
        return False
    return _descends_from(record_in(location / str(newest)).record, name)


def _descends_from(record: RoundRecord | None, name: SnapshotName) -> bool:
    went_back = None if record is None else record.data.went_back
    return went_back is not None and went_back.snapshot == str(name)


def _num_to_skip(skip_data: str, cut: RoundRecord, newest: RoundRecord | None) -> int | None:
    """Checks ``skip_data``. Returns its number of samples, or None for ``discarded``."""
    if not re.fullmatch(rf"{DISCARDED}|[0-9]{{1,15}}", skip_data := skip_data.strip().lower()):
        raise invalid(
            f"--skip-data is {skip_data[:40]!r}; give a number of samples, or {DISCARDED}"
        )
    if skip_data != DISCARDED:
        if count_sources(cut) > 1:
            raise conflict(
                "a number for --skip-data does not fit a run with several named sources; give "
                f"{DISCARDED}"
            )
        if cut.has_leased:
            return int(skip_data)
        raise conflict(
            "a number for --skip-data needs data_mode = leases, and this run has leased no data; "
            f"give {DISCARDED}"
        )
    if newest is None:
        remedy = "give --skip-data a number of samples"
        takes_number = cut.has_leased and count_sources(cut) == 1
        raise conflict(
            "this store does not hold the discarded rounds, so their data is not known; "
            + (remedy if takes_number else "restore in one that does, or without --skip-data")
        )
    if newest.has_leased and not cut.has_leased:
        raise conflict(
            "the snapshot precedes the run's first data lease; restore it without --skip-data"
        )
    return None


def _with_successions(cut: RoundRecord, newest: RoundRecord) -> RoundRecord:
    """Keeps a learner drained if another id took over its shard, so that id can rejoin."""
    num_ids = Counter(newest.shards.values())
    replaced = {
        x.learner_id: x
        for x in newest.drains
        if x.has_left and x.learner_id in cut.shards and num_ids[cut.shards[x.learner_id]] > 1
    }
    drains = {x.learner_id: x for x in cut.drains} | replaced
    return replace(cut, drains=tuple(drains.values()))


def _at_newest_data(cut: RoundRecord, newest: RoundRecord) -> RoundRecord:
    """Returns the cut with every learner's newest local step, including later learners."""
    later = {x.learner_id: x for x in newest.drains if x.learner_id not in cut.shards}
    return replace(
        cut,
        incarnations={**newest.incarnations, **cut.incarnations},
        shards={**newest.shards, **cut.shards},
        local_steps={
            name: max(x.local_steps.get(name, 0) for x in (cut, newest))
            for name in (*cut.local_steps, *newest.local_steps)
        },
        drains=(*cut.drains, *later.values()),
    )


def _skipped(
    at_cut: Mapping[int, ShardPosition], newest: Mapping[int, ShardPosition]
) -> dict[int, ShardPosition]:
    """Returns each shard's furthest position, with the cut's places as ``restored_places``.

    A trainer uses these places to set its own counters back to the cut.
    """
    shards = {}
    for shard, position in {**at_cut, **newest}.items():
        before = at_cut.get(shard, position)
        further = max(position, before, key=lambda x: x.local_step)
        shards[shard] = further._replace(restored_places=before.restored_places or before.places)
    return shards


def _steps_by_shard(record: RoundRecord, shards: Mapping[int, ShardPosition]) -> dict[int, int]:
    steps = {shard: position.local_step for shard, position in shards.items()}
    for name, shard in record.shards.items():
        steps[shard] = max(steps.get(shard, 0), record.local_steps.get(name, 0))
    return steps
