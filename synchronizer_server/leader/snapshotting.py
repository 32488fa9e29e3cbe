"""Carries out the core's snapshot effects: pins files, writes manifests, notifies learners.

The core runs one snapshot at a time:

1. `take` asks for one on behalf of an operator, and `_take_automatically` whenever one is due and
   the disk has room. With a number in ``snapshot_every``, the core's own schedule does.
2. `BeginSnapshot` comes when a round is published. That round's files are *pinned*, which puts them
   into the snapshot while training goes on. The learners get a notice, and `take` returns.
3. `on_clock` tells the core which learners have written their checkpoints.
4. `KeepSnapshot` comes when no learner is awaited. Once the pin is done, the positions and the
   curves are written, and last the manifest, which makes the snapshot complete.
5. `EndSnapshot` reports the outcome. The files of a failed snapshot are removed.

A snapshot that an operator has asked for, or that ends the run, is *permanent*. The others are
*periodic*, and are pruned as further ones complete.
"""

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.settings import AUTOMATIC
from decoupled_diloco.storage.records import DAMAGE
from decoupled_diloco.storage.snapshots import DONATING, SnapshotName, line_of
from decoupled_diloco.tasks import shield
from decoupled_diloco.v1 import admin_pb2, types_pb2
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.capacity import costs
from synchronizer_server.core import effects as fx
from synchronizer_server.core import events as ev
from synchronizer_server.core.snapshot_series import DISK_SHARE, SnapshotSchedule
from synchronizer_server.leader.curves import RunCurves
from synchronizer_server.leader.positions import DataPositions
from synchronizer_server.leader.snapshot_uploads import SnapshotUploads
from synchronizer_server.leader.term import LeaderTerm
from synchronizer_server.store.base import Manifest

logger = logging.getLogger(__name__)

_MAX_REQUESTS: Final = 1024
_MAX_REPEATS: Final = 2
"""Retries after damage. The first retry may still use a round from before the repair."""
_TOO_MANY: Final = (
    "more than {} newer snapshot requests are waiting for the next round; try again once rounds "
    "are committed"
)
_NO_MORE: Final = (
    "no further round will be committed, so no snapshot can be taken; resume from the store instead"
)
_SUBJECT: Final = "snapshot"
_POLL_S: Final = 0.25
_CHECKPOINT_BYTES: Final = 16
"""Per parameter, a learner's weights, their published copy, and AdamW's two moments."""


class SnapshotCoordinator:
    """Handles snapshot requests, and runs their storage work off the event loop.

    Attributes:
        num_complete: snapshots completed in this term.
        num_failed: snapshots that failed in this term.
        complete: the newest complete snapshot; None before the first.
        complete_since: monotonic seconds at which it completed, or at which this term began.
    """

    def __init__(self, term: LeaderTerm, positions: DataPositions, curves: RunCurves) -> None:
        self._term = term
        self._positions = positions
        self._curves = curves
        self._positions_at_cut = positions.current()
        self._requests: OrderedDict[str, asyncio.Future[SnapshotName]] = OrderedDict()
        self._num_copied = 0
        self._pinned: asyncio.Future[None] = asyncio.Future()
        self._versions: tuple[str, ...] = ()
        self._awaited: dict[str, Incarnation] = {}
        self.num_complete = self.num_failed = self._num_repeats = 0
        self.complete: SnapshotName | None = None
        self.complete_since = self._term.clock()
        self._last: fx.EndSnapshot | None = None
        self._schedule = SnapshotSchedule(0, self.complete_since)
        self._is_permanent = False
        """Whether the snapshot in progress, or the repetition of a failed one, is never pruned."""

    def start(self) -> None:
        """Looks for earlier snapshots, in the background so that no failover waits for them."""
        self._term.spawn(self._find_complete())
        if self._term.settings.snapshot_every == AUTOMATIC:
            self._term.spawn(self._take_automatically())

    async def _find_complete(self) -> None:
        term = self._term
        try:
            await self._run(term.store.snapshots.clean, term.claim.term)
            if (uploads := term.uploads) is None:
                complete = await self._run(term.store.snapshots.complete)
            else:
                store_path = uploads.staging.parent
                find = partial(uploads.remote.complete, term.settings.run_id, store_path)
                complete = await uploads.runner.submit(find)
        except DilocoError as error:
            self._warn(f"snapshots will fail until this is fixed: {error.message}")
            return
        line = line_of(term.claim.term)
        valid = [manifest.name for manifest in complete if not manifest.is_discarded(line)]
        # A snapshot of this term may have completed during the search, and is then the newest.
        if valid and self.complete is None:
            self.complete = valid[-1]
            self._schedule.on_begun(self.complete.global_step, self.complete_since)

    async def _take_automatically(self) -> None:
        """Asks for a snapshot whenever one is due. Runs until the term ends."""
        term = self._term
        state = term.state
        snapshots = term.core.snapshots
        # A term that merges nothing, as that of a complete run, needs none.
        first_step = state.committed
        while True:
            await asyncio.sleep(_POLL_S)
            is_training = state.committed > first_step and not snapshots.is_at_rest
            if not is_training or snapshots.wanted or snapshots.pending is not None:
                continue
            if not self._schedule.is_due(state.committed, state.num_fragments, term.clock()):
                continue
            try:
                await self._check_room()
            except DilocoError as error:
                self._warn(f"no snapshot is taken: {error.message}")
                self._schedule.on_begun(state.committed, term.clock())
            else:
                self._term.handle(ev.SnapshotWanted())

    async def _check_room(self) -> None:
        """Raises ``DISK_FULL`` unless a snapshot fits, so that none takes the store's space."""
        term = self._term
        if term.uploads is not None:
            return
        state = term.state
        num_checkpoints = sum(learner.records_parts for learner in state.roster.live())
        per_parameter = costs.snapshot_bytes(term.settings) + _CHECKPOINT_BYTES * num_checkpoints
        num_bytes = per_parameter * sum(map(term.merger.num_elements, range(state.num_fragments)))
        if not await self._run(term.store.snapshots.count_fitting, num_bytes):
            raise DilocoError(
                Reason.DISK_FULL,
                f"one needs about {num_bytes / 1e9:.2g} GB, which is over {DISK_SHARE:.0%} of the "
                "free disk; make room, send them to a URL, or set snapshot_every",
            )

    # -- requests and markers ----------------------------------------------------------------------

    async def take(self, request_id: str) -> SnapshotName:
        """Begins a snapshot with the next round that is committed; returns its name.

        Once the training is over, the snapshot holds the last round instead. A repeated request
        returns the same name.

        Raises:
            DilocoError: ``SNAPSHOT_FAILED`` if the synchronizer is stopping.
        """
        if (future := self._requests.get(request_id)) is None:
            state = self._term.state
            if state.draining:
                raise DilocoError(Reason.SNAPSHOT_FAILED, _NO_MORE)
            snapshots = self._term.core.snapshots
            newest = self._name(state.committed)
            is_pending = snapshots.pending and snapshots.pending.global_step == state.committed
            if snapshots.is_at_rest and (is_pending or self.complete == newest):
                return await self._make_permanent(newest)
            future = self._requests[request_id] = asyncio.Future()
            while len(self._requests) > _MAX_REQUESTS:
                _, oldest = self._requests.popitem(last=False)
                if not oldest.done():
                    why = _TOO_MANY.format(_MAX_REQUESTS)
                    oldest.set_exception(DilocoError(Reason.SNAPSHOT_FAILED, why))
            self._term.handle(ev.SnapshotWanted())
        return await shield(future)

    async def _make_permanent(self, name: SnapshotName) -> SnapshotName:
        # A manifest that is not submitted yet reads the flag. Any other is written first, because
        # a runner keeps the order of its jobs.
        self._is_permanent = self._term.core.snapshots.pending is not None
        if (uploads := self._term.uploads) is not None:
            await uploads.runner.submit(partial(uploads.remote.make_permanent, name))
        else:
            await self._run(self._term.store.snapshots.make_permanent, name)
        return name

    def on_clock(self, learner_id: str, incarnation: Incarnation, clock: types_pb2.Clock) -> None:
        """Notifies the core if a learner's clock shows its checkpoint written or progressing."""
        core = self._term.core
        pending = core.snapshots.pending
        if pending is None or clock.term != core.state.term:
            return
        if clock.snapshot == pending.global_step and learner_id in pending.awaited:
            self._term.handle(ev.SnapshotRecorded(learner_id, incarnation, clock.snapshot))
        elif pending.is_advance(learner_id, progress := clock.checkpoint_progress):
            self._term.handle(ev.SnapshotProgressed(learner_id, incarnation, progress))

    def close(self) -> None:
        """Fails the waiting requests, because no further round will be committed."""
        for future in self._requests.values():
            if not future.done():
                future.set_exception(DilocoError(Reason.SNAPSHOT_FAILED, _NO_MORE))

    def status(self) -> admin_pb2.SnapshotStatus:
        """Returns the status of the newest snapshots."""
        status = admin_pb2.SnapshotStatus(complete=str(self.complete or ""))
        if (pending := self._term.core.snapshots.pending) is not None:
            status.pending = str(self._name(pending.global_step))
            status.awaited.extend(sorted(pending.awaited))
            status.num_files_copied = self._num_copied
        if (last := self._last) is not None:
            status.last = str(self._name(last.global_step))
            status.participants.extend(last.participants)
            status.left_out.update(last.left_out)
            status.failure = last.failure
        return status

    # -- effects -----------------------------------------------------------------------------------

    def _name(self, global_step: int) -> SnapshotName:
        return SnapshotName(self._term.state.term, global_step)

    def begin(self, effect: fx.BeginSnapshot) -> None:
        """Pins the round that was just published, and notifies the learners."""
        name = self._name(effect.global_step)
        self._versions = tuple(str(version) for version in self._term.updates.versions())
        live = self._term.state.roster.live()
        self._awaited = dict(x.identity for x in live if x.learner_id in effect.awaited)
        cut = self._term.cut
        assert cut is not None, "a round has been published"
        assert cut.record.global_step == effect.global_step, "the next is not persisted yet"
        self._num_copied = 0
        self._pinned = pinned = self._term.fragments.pin(cut, self._count_copy)
        self._positions_at_cut = self._positions.current()
        watching = self._term.spawn(self._watch_pin(effect.global_step, pinned))
        watching.add_done_callback(lambda _: pinned.cancel())  # The term may end before it starts.
        self._notify(effect.global_step, over=False)
        self._schedule.on_begun(effect.global_step, self._term.clock())
        # Scripts that end an open-ended run may return any number of times, so that is no end.
        has_passes = self._term.settings.epochs > 0 and self._term.core.snapshots.is_at_rest
        self._is_permanent |= self._term.state.finished or has_passes
        for future in self._requests.values():
            if not future.done():
                future.set_result(name)
                self._is_permanent = True
        logger.info("snapshot %s begins with %s", name, ", ".join(effect.awaited) or "no learners")
        self._term.journal.write("snapshot_begun", snapshot=str(name), awaited=list(effect.awaited))

    def _count_copy(self) -> None:
        self._num_copied += 1

    async def _watch_pin(self, global_step: int, pinned: asyncio.Future[None]) -> None:
        try:
            await pinned
        except DilocoError as error:
            await self._fail(global_step, error)

    async def _fail(self, global_step: int, error: DilocoError) -> None:
        """Fails a snapshot. If it found damaged files, repairs the store and requests another."""
        message = error.message
        scrub = self._term.scrub
        if error.reason in DAMAGE and scrub is not None and self._num_repeats < _MAX_REPEATS:
            self._num_repeats += 1
            await scrub()
            self._term.handle(ev.SnapshotWanted())
            message += "; the store has been checked, and another snapshot follows"
        else:
            self._num_repeats = 0
        self._term.handle(ev.SnapshotEnded(global_step, failure=message))

    async def keep(self, effect: fx.KeepSnapshot) -> None:
        """Completes the snapshot, once it is pinned."""
        settings = self._term.settings
        store = self._term.store
        name = self._name(effect.global_step)
        keep = settings.keep_snapshots
        try:
            await shield(self._pinned)
        except DilocoError:
            return  # `_watch_pin` ends the snapshot
        try:
            if self._positions_at_cut.shards:
                await self._run(store.keep_positions, self._positions_at_cut, name)
            if curves := self._curves.current.until(effect.global_step):
                await self._run(store.keep_curves, curves, name)
            manifest = Manifest(
                name=name,
                run_id=settings.run_id,
                group=0,
                versions=self._versions,
                participants=effect.recorded,
                left_out=effect.left_out,
                is_permanent=self._is_permanent,
            )
            if self._term.uploads is None:
                await self._run(store.snapshots.keep, manifest, keep)
            else:
                await self._term.uploads.upload(manifest, keep, self._count_copy)
                await self._drop(name)
        except DilocoError as error:
            await self._fail(effect.global_step, error)
        else:
            self._num_repeats = 0
            self._term.handle(ev.SnapshotEnded(global_step=effect.global_step))

    def end(self, effect: fx.EndSnapshot) -> None:
        """Reports the outcome."""
        name = self._name(effect.global_step)
        self._last = effect
        self._schedule.on_ended(self._term.clock())
        self._is_permanent &= self._num_repeats > 0
        if effect.failure:
            self.num_failed += 1
            self._pinned.cancel()
            self._warn(f"snapshot {name} failed: {effect.failure}")
            self._term.spawn(self._drop(name, self._term.uploads))
        else:
            self.complete = name
            self.complete_since = self._term.clock()
            self.num_complete += 1
            self._term.warnings.resolve(Reason.SNAPSHOT_FAILED, _SUBJECT)
            self._warn_of_missing(name, effect)
            out = "; ".join(f"{k}: {v}" for k, v in effect.left_out.items())
            logger.info(
                "snapshot %s is complete with %s%s",
                name,
                ", ".join(effect.participants) or "the synchronizer alone",
                f"; left out {out}" if out else "",
            )
        self._notify(effect.global_step, over=True)
        self._term.journal.write(
            "snapshot_failed" if effect.failure else "snapshot",
            snapshot=str(name),
            participants=list(effect.participants),
            left_out=dict(effect.left_out),
            reason=effect.failure,
        )

    def _warn(self, message: str) -> None:
        self._term.warnings.warn(Reason.SNAPSHOT_FAILED, _SUBJECT, message)

    def _warn_of_missing(self, name: SnapshotName, effect: fx.EndSnapshot) -> None:
        """Warns of learners that kept training but failed to deliver their checkpoints."""
        missing = [
            f"{x.learner_id} ({effect.left_out[x.learner_id]})"
            for x in self._term.state.roster.live()
            if self._awaited.get(x.learner_id) == x.incarnation
            and effect.left_out.get(x.learner_id) not in (None, DONATING)
        ]
        message = (
            f"snapshot {name} holds the model, but not the optimizer state of these learners; see "
            f"their logs: {', '.join(missing)}"
        )
        self._term.warnings.set(Reason.CHECKPOINT_FAILED, _SUBJECT, message if missing else "")

    async def _drop(self, name: SnapshotName, uploads: SnapshotUploads | None = None) -> None:
        """Removes a snapshot from the store, and with ``uploads`` from object storage too."""
        try:
            await self._run(self._term.store.snapshots.drop, name)
            if uploads is not None:
                await uploads.runner.submit(partial(uploads.remote.drop_incomplete, name))
        except DilocoError as error:
            logger.warning("snapshot %s could not be removed yet: %s", name, error.message)

    def _run[*Args, T](self, job: Callable[[*Args], T], *args: *Args) -> asyncio.Future[T]:
        return self._term.snapshot_runner.submit(lambda: job(*args))

    def _notify(self, global_step: int, *, over: bool) -> None:
        notice = pb.SnapshotNotice(global_step=global_step, over=over)
        self._term.send_all(pb.ReportResponse(snapshot=notice))
