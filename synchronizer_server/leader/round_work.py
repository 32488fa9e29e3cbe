"""Carries out the core's effects for rounds and the seed: merge, persist and publish."""

import dataclasses
import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.fault_points import FaultPoint, reach
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.telemetry.records import SiteTotals
from decoupled_diloco.v1.shard_pb2 import PrepareRange
from decoupled_diloco.values.data_sources import describe_source
from decoupled_diloco.values.versions import Version
from decoupled_diloco.values.work import Work
from synchronizer_server.core import effects as fx
from synchronizer_server.core import events as ev
from synchronizer_server.core.data.records import NamedSetAside, SetAside
from synchronizer_server.core.data.suspects import FAILURES_TO_SET_ASIDE
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.core.roster import Learner
from synchronizer_server.core.rounds import Round
from synchronizer_server.fragments.merger import Merged
from synchronizer_server.leader.flattening import Flattening
from synchronizer_server.leader.frozen import FrozenPieces
from synchronizer_server.leader.laggards import warn_of_laggards
from synchronizer_server.leader.meetings import Meetings
from synchronizer_server.leader.positions import DataPositions
from synchronizer_server.leader.sites.routing import Sites
from synchronizer_server.leader.source_totals import count_by_source, describe_sources
from synchronizer_server.leader.term import LeaderTerm
from synchronizer_server.stats import metric_table
from synchronizer_server.stats.totals import make_record
from synchronizer_server.store.base import NO_ENTRIES, Entries
from synchronizer_server.store.cut import Cut, Persisted

logger = logging.getLogger(__name__)

PERSIST_RETRY_S: Final = 1.0
"""Wait before a failed commit is tried again, seconds."""

_SOURCES_PER_ROUND: Final = 4
"""Limits how often the journal lists all sources: on average, this many sources per round."""


class RoundWork:
    """Runs the slow steps of rounds off the event loop, and reports the results to the core.

    Args:
        sites: the sites, whose totals go into the journal.
        positions: the positions of fixed data shards.
        meetings: counts the samples of a run of passes.
    """

    def __init__(
        self, term: LeaderTerm, sites: Sites, positions: DataPositions, meetings: Meetings
    ) -> None:
        self._term = term
        self._sites = sites
        self._positions = positions
        self._merged: dict[int, Merged] = {}  # by global step, until it is published
        self._sources_due_at = 0
        self._journaled_departed: tuple[Learner, ...] | None = None
        self._quiet_until = 0  # a series of damped rounds is logged once
        self.flattening = Flattening(term, meetings.count_samples)
        self.frozen = FrozenPieces()

    async def merge(self, effect: fx.MergeRound) -> None:
        """Computes the result of a full round."""
        term = self._term
        step = effect.global_step
        round_ = term.state.round(step)
        term.timings.record_grace(round_)
        began = term.clock()
        if effect.roll_back_to is None:
            merged = await term.fragments.merge(self._order(effect, round_))
        else:
            merged = await term.fragments.roll_back(step, effect.fragment, effect.roll_back_to)
        if merged is None:
            return  # the core was notified and collects the pushes again
        self._merged[step] = merged
        term.timings.observe(metric_table.MERGE, term.clock() - began)
        term.handle(ev.RoundMerged(global_step=step, version=merged.update.result))

    def _order(self, effect: fx.MergeRound, round_: Round | None) -> PrepareRange:
        term = self._term
        step = effect.global_step
        chosen = term.codecs.down(term.merger.num_elements(effect.fragment))
        if chosen and term.tape is not None:
            term.tape.encoded(step, None, chosen)
        frozen = [] if round_ is None else self.frozen.of(round_, term.state.roster)
        order = PrepareRange(
            global_step=step,
            fragment=effect.fragment,
            codec=chosen,
            compress=term.codecs.compresses(chosen),
            damping=self._damping(step, round_),
            frozen_pieces=frozen,
            skips_flattening=self.flattening.skips(effect.fragment, term.fragments.hub),
        )
        if term.tape is not None:
            term.tape.merging(step, frozen, skips_flattening=order.skips_flattening)
        return order

    def _damping(self, global_step: int, round_: Round | None) -> float:
        """Returns the factor of a round's merged gradient, and reports one below 1."""
        if round_ is None or round_.damping == 1:
            return 1.0
        self._term.journal.write("damped", global_step=global_step, factor=round_.damping)
        if global_step > self._quiet_until:
            log = logger.info if round_.damping < 1 else logger.warning
            log(
                "round %d has unusually long pushes or few learners: its outer gradient is scaled "
                "by %.2f",
                global_step,
                round_.damping,
            )
        self._quiet_until = global_step + self._term.state.num_fragments
        return round_.damping

    async def persist(self, summary: fx.RoundSummary) -> None:
        """Persists and replicates a merged round. The core retries after a failure.

        Raises:
            DilocoError: STORE_REMOVED if the store is gone and an in-sync standby can take over.
        """
        term = self._term
        step = summary.global_step
        fragment = summary.fragment
        reach(FaultPoint.BEFORE_PERSIST)
        began = term.clock()
        write_tape = None if term.tape is None else term.tape.cut()
        if (replicas := term.replicas) is not None:
            term.store.log_limit = replicas.leader.log_limit(step - 1)
        merged = self._merged[step]
        versions = list(term.updates.versions())
        versions[fragment] = merged.update.result
        entries = NO_ENTRIES if merged.entry is None else {fragment: merged.entry}
        try:
            record = self._record(versions, summary)
            persisted = await self._store(record, {fragment: merged.state}, entries, write_tape)
        except DilocoError as error:
            # Retrying does not bring a removed store back. Without a standby, the leader stays up
            # because its memory holds the only copy.
            if error.reason is Reason.STORE_REMOVED and replicas and replicas.core.has_successor:
                raise
            self._persist_failed(step, error)
            return
        term.timings.observe(metric_table.PERSIST, term.clock() - began)
        reach(FaultPoint.AFTER_PERSIST)
        began = term.clock()
        await self._replicate(persisted)
        term.timings.observe(metric_table.REPLICATE, term.clock() - began)
        reach(FaultPoint.BEFORE_PUBLISH)
        term.handle(ev.RoundPersisted(global_step=step))

    def _record(self, versions: Sequence[Version], summary: fx.RoundSummary | None) -> RoundRecord:
        """Returns the record of a round, or of the seed, with the versions after it."""
        assert self._term.layout is not None, "a record needs the layout"
        return make_record(
            self._term.state,
            global_step=0 if summary is None else summary.global_step,
            versions=tuple(versions),
            fingerprint=self._term.layout.fingerprint,
            summary=summary,
            went_back=self._term.went_back,
        )

    async def _store(
        self,
        record: RoundRecord,
        states: Mapping[int, FragmentState],
        entries: Entries = NO_ENTRIES,
        first: Callable[[], object] | None = None,
    ) -> Persisted:
        """Makes a record durable; ``first`` runs before that, in the same job.

        Raises:
            DilocoError: DISK_FULL or STORAGE_FAILED; it may be tried again.
        """
        term = self._term
        states = states if term.store.holds_fragments else {}

        def commit() -> Cut:
            if first is not None:
                first()
            term.store.commit(record, states, entries)
            return term.store.cut()

        term.cut = await term.store_runner.submit(commit)
        term.timings.store_failure = None
        return Persisted(cut=term.cut, fragments=states, entries=entries)

    async def _replicate(self, persisted: Persisted) -> None:
        """Waits until a persisted record may be published."""
        replicas = self._term.replicas
        round_s = self._term.state.pace.round_s()
        lacks_standby = replicas is not None and not await replicas.publishable(persisted, round_s)
        await self._term.fragments.commit(persisted.record, lacks_standby=lacks_standby)
        warn_of_laggards(self._term)

    def _persist_failed(self, global_step: int, error: DilocoError) -> None:
        term = self._term
        term.timings.store_failure = error.reason
        subject = f"round {global_step}" if global_step else "the seed"
        logger.error("could not persist %s; merging is paused: %s", subject, error)
        term.journal.write("persist_failed", global_step=global_step, reason=str(error.reason))
        term.handle(ev.PersistFailed(global_step, PERSIST_RETRY_S))

    def publish(self, effect: fx.PublishRound, loss: float | None) -> None:
        """Publishes a persisted round to the watchers, and records it in the journal."""
        summary = effect.summary
        merged = self._merged.pop(summary.global_step)
        self._term.updates.publish(merged.update, merged.state)
        self._term.wake_watchers()
        reach(FaultPoint.AFTER_PUBLISH)
        self._term.totals.record_round(summary)
        self._term.timings.record_round(summary, effect.sync_s, self._term.clock())
        self._term.journal.write(
            "round",
            global_step=summary.global_step,
            term=self._term.state.term,
            fragment=summary.fragment,
            digest=merged.update.result.digest.hex(),
            contributors=[c.learner_id for c in summary.contributions],
            live=list(summary.live),
            dropped={d.learner_id: d.reason for d in summary.dropped},
            weights=[c.weight for c in summary.contributions],
            tokens=sum(c.num_tokens for c in summary.contributions),
            grace_s=summary.grace_s,
            run_tokens=self._term.state.length.num_tokens,
            quorum_s=summary.quorum_s,
            sync_s=effect.sync_s,
            step_s=summary.step_s,
            measured_h=summary.measured_h,
            loss=loss,
            bytes_up=self._term.totals.bytes_up.total(),
            bytes_down=self._term.totals.bytes_down.total(),
            **_data(summary),
            **_site_totals(self._sites),
            **({"rolled_back": summary.rolled_back} if summary.rolled_back else {}),
        )
        is_last = self._term.state.are_all_resting
        if summary.fragment == 0 or is_last:
            self.journal_account(is_last=is_last)
        for bad in (x for x in summary.merged_data if isinstance(x, SetAside)):
            source = f" of {describe_source(bad.source)}" if isinstance(bad, NamedSetAside) else ""
            self._term.warnings.warn(
                Reason.DATA_SET_ASIDE,
                "data",
                f"positions {bad.start} to {bad.stop - 1} of epoch {bad.epoch}{source} are not "
                f"trained on, because scripts raised an exception on them {FAILURES_TO_SET_ASIDE} "
                "times. In later epochs, other samples take their places. The learners' logs have "
                "the error",
            )

    def journal_account(self, *, is_last: bool = False) -> None:
        """Writes the accounts of work and data for the report; once per sync, and at the end."""
        state = self._term.state
        parts: dict[str, object] = {"learners": self._work_of(state.roster.recent())}
        if state.roster.departed is not self._journaled_departed:
            self._journaled_departed = state.roster.departed
            parts["departed"] = self._work_of(state.roster.departed)
        is_due = is_last or state.committed >= self._sources_due_at
        if is_due and (totals := count_by_source(state, self._positions.current())):
            self._sources_due_at = state.committed + len(totals) // _SOURCES_PER_ROUND
            parts |= describe_sources(totals, state.data)
        self._term.journal.write("account", term=state.term, **parts)

    def _work_of(self, learners: Iterable[Learner]) -> dict[str, Work]:
        account = self._term.state.account
        return {x.learner_id: account.of(x.learner_id).work for x in learners}

    async def persist_seed(self) -> None:
        """Persists and replicates the seed. The core retries after a failure."""
        term = self._term
        states = dict(sorted(term.fragments.seed.items()))
        try:
            versions = await term.tensors_runner.submit(
                lambda: [Version(term.state.term, 0, x.digest()) for x in states.values()]
            )
            persisted = await self._store(self._record(versions, None), states)
        except DilocoError as error:
            self._persist_failed(0, error)
            return
        term.updates.start(versions, list(states.values()))
        await self._replicate(persisted)
        # Only now: until an in-sync standby has the seed, it must be able to lead an unseeded run.
        await self.mark_seeded()
        self._term.handle(ev.SeedPersisted(versions=persisted.record.versions))

    async def mark_seeded(self) -> None:
        """Records in the membership that this run must never be seeded again."""
        try:
            await self._term.membership.mark_seeded(self._term.state.term)
        except DilocoError as error:
            logger.warning("could not mark the run as seeded in the membership: %s", error)

    def publish_seed(self) -> None:
        """Publishes the seed to the watchers."""
        self._term.fragments.seed.clear()
        self._term.wake_watchers()
        self._term.journal.write("seeded")
        logger.info("the run is seeded")


def _site_totals(sites: Sites) -> dict[str, object]:
    """Returns a journal entry's field for the sites, if the run has any."""
    totals = {x.name: SiteTotals(x.num_sums, x.bytes_up, x.bytes_down) for x in sites}
    return {"sites": totals} if totals else {}


def _data(summary: fx.RoundSummary) -> dict[str, object]:
    """Returns a journal entry's fields for the default source: totals and newly merged ranges."""
    if summary.data_totals is None:
        return {}
    fields = {**dataclasses.asdict(summary.data_totals), "ranges": []}
    for x in summary.merged_data:
        if not isinstance(x, NamedSetAside):
            name = "set_aside" if isinstance(x, SetAside) else "ranges"
            fields.setdefault(name, []).append((x.epoch, x.start, x.stop))
    return {"data": fields}
