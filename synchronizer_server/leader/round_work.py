"""Carries out the core's effects for rounds and the seed: merge, persist and publish."""

import dataclasses
import logging
from collections.abc import Iterable
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.fault_points import FaultPoint, reach
from decoupled_diloco.telemetry.records import SiteTotals
from decoupled_diloco.v1.shard_pb2 import PrepareRange
from decoupled_diloco.values.data_sources import describe_source
from decoupled_diloco.values.work import Work
from synchronizer_server.core import effects as fx
from synchronizer_server.core import events as ev
from synchronizer_server.core.data.records import NamedSetAside, SetAside
from synchronizer_server.core.data.suspects import FAILURES_TO_SET_ASIDE
from synchronizer_server.core.roster import Learner
from synchronizer_server.fragments.auto_codecs import AutoCodecs
from synchronizer_server.fragments.commits import Persisted
from synchronizer_server.fragments.merger import Merged
from synchronizer_server.leader.dependencies import Dependencies
from synchronizer_server.leader.flattening import Flattening
from synchronizer_server.leader.fragments import Fragments, Handle
from synchronizer_server.leader.frozen import FrozenPieces
from synchronizer_server.leader.laggards import warn_of_laggards
from synchronizer_server.leader.meetings import Meetings
from synchronizer_server.leader.positions import DataPositions
from synchronizer_server.leader.sites.routing import Sites
from synchronizer_server.leader.source_totals import count_by_source, describe_sources
from synchronizer_server.stats import metric_table
from synchronizer_server.stats.timings import Timings
from synchronizer_server.stats.totals import Totals

logger = logging.getLogger(__name__)

PERSIST_RETRY_S: Final = 1.0
"""Wait before a failed commit is tried again, seconds."""

_SOURCES_PER_ROUND: Final = 4
"""Limits how often the journal lists all sources: on average, this many sources per round."""


@dataclasses.dataclass(eq=False)
class RoundWork:
    """Runs the slow steps of rounds off the event loop, and reports the results to the core.

    Attributes:
        fragments: merges and commits.
        codecs: chooses the codecs of pushes and updates.
        totals: counts published rounds.
        sites: the sites, whose totals go into the journal.
        positions: the positions of fixed data shards.
        timings: records durations and store failures.
        meetings: counts the samples of a run of passes.
        handle: feeds an event to the core.
    """

    deps: Dependencies
    fragments: Fragments
    codecs: AutoCodecs
    totals: Totals
    sites: Sites
    positions: DataPositions
    timings: Timings
    meetings: Meetings
    handle: Handle

    def __post_init__(self) -> None:
        self._sources_due_at = 0
        self._journaled_departed: tuple[Learner, ...] | None = None
        self._quiet_until = 0  # a series of damped rounds is logged once
        self.flattening = Flattening(self.deps, self.meetings.count_samples)
        self.frozen = FrozenPieces()

    async def merge(self, effect: fx.MergeRound) -> None:
        """Computes the result of a full round."""
        committer = self.deps.committer
        step = effect.global_step
        target = effect.roll_back_to
        self.timings.record_grace(self.deps.core.state.round(step))
        began = self.deps.clock()
        if target is not None:
            merged = await self.fragments.roll_back(step, effect.fragment, target)
        elif (stepped := await self._step(effect)) is not None:
            merged = stepped
        else:
            return  # the core was notified and collects the pushes again
        committer.hold(step, merged)
        self.timings.observe(metric_table.MERGE, self.deps.clock() - began)
        self.handle(ev.RoundMerged(global_step=step, version=merged.update.result))

    async def _step(self, effect: fx.MergeRound) -> Merged | None:
        step = effect.global_step
        chosen = self.codecs.down(effect.fragment)
        if chosen and self.deps.tape is not None:
            self.deps.tape.encoded(step, None, chosen)
        order = PrepareRange(
            global_step=step,
            fragment=effect.fragment,
            codec=chosen,
            compress=self.codecs.compresses(chosen),
            damping=self._damping(step),
            frozen_pieces=(frozen := self._frozen_in(step)),
            skips_flattening=(skips := self.flattening.skips(effect.fragment, self.fragments.hub)),
        )
        if self.deps.tape is not None:
            self.deps.tape.merging(step, frozen, skips_flattening=skips)
        return await self.fragments.merge(order)

    def _frozen_in(self, global_step: int) -> list[int]:
        """Returns the indices of the frozen pieces, which a round must not change."""
        round_ = self.deps.core.state.round(global_step)
        return [] if round_ is None else self.frozen.of(round_, self.deps.core.state.roster)

    def _damping(self, global_step: int) -> float:
        """Returns the factor of a round's merged gradient, and reports one below 1."""
        round_ = self.deps.core.state.round(global_step)
        if round_ is None or round_.damping == 1:
            return 1.0
        self.deps.journal.write("damped", global_step=global_step, factor=round_.damping)
        if global_step > self._quiet_until:
            log = logger.info if round_.damping < 1 else logger.warning
            log(
                "round %d has unusually long pushes or few learners: its outer gradient is scaled "
                "by %.2f",
                global_step,
                round_.damping,
            )
        self._quiet_until = global_step + self.deps.core.state.num_fragments
        return round_.damping

    async def persist(self, effect: fx.PersistRound) -> None:
        """Persists and replicates a merged round. The core retries after a failure.

        Raises:
            DilocoError: STORE_REMOVED if the store is gone and an in-sync standby can take over.
        """
        step = effect.summary.global_step
        clock = self.deps.clock
        reach(FaultPoint.BEFORE_PERSIST)
        began = clock()
        write_tape = None if self.deps.tape is None else self.deps.tape.cut()
        if (replicas := self.deps.replicas) is not None:
            self.deps.store.log_limit = replicas.leader.log_limit(step - 1)
        try:
            with self.timings.writing(began):
                persisted = await self.deps.committer.persist(effect.summary, write_tape)
        except DilocoError as error:
            if self._should_fail_over(error):
                raise
            self.handle(self._persist_failed(step, error))
            return
        self.timings.store_failure = None
        self.timings.observe(metric_table.PERSIST, clock() - began)
        reach(FaultPoint.AFTER_PERSIST)
        began = clock()
        await self._replicate(persisted)
        self.timings.observe(metric_table.REPLICATE, clock() - began)
        reach(FaultPoint.BEFORE_PUBLISH)
        self.handle(ev.RoundPersisted(global_step=step))

    async def _replicate(self, persisted: Persisted) -> None:
        """Waits until a persisted record may be published."""
        replicas = self.deps.replicas
        round_s = self.deps.core.state.pace.round_s()
        lacks_standby = replicas is not None and not await replicas.publishable(persisted, round_s)
        await self.fragments.commit(persisted.record, lacks_standby=lacks_standby)
        warn_of_laggards(self.deps)

    def _should_fail_over(self, error: DilocoError) -> bool:
        """Whether the store was removed and a standby can take over.

        Retrying does not bring a removed store back. Without a standby, the leader stays up because
        its memory holds the only copy.
        """
        replicas = self.deps.replicas
        removed = error.reason is Reason.STORE_REMOVED
        return removed and replicas is not None and replicas.core.has_successor

    def _persist_failed(self, global_step: int, error: DilocoError) -> ev.PersistFailed:
        self.timings.store_failure = error.reason
        subject = f"round {global_step}" if global_step else "the seed"
        logger.error("could not persist %s; merging is paused: %s", subject, error)
        self.deps.journal.write("persist_failed", global_step=global_step, reason=str(error.reason))
        return ev.PersistFailed(
            global_step=global_step,
            reason=error.reason,
            message=error.message,
            retry_after_s=PERSIST_RETRY_S,
        )

    def publish(self, effect: fx.PublishRound, loss: float | None) -> None:
        """Publishes a persisted round to the watchers, and records it in the journal."""
        summary = effect.summary
        self.deps.committer.publish(summary)
        reach(FaultPoint.AFTER_PUBLISH)
        self.totals.record_round(summary)
        self.timings.record_round(summary, effect.sync_s, self.deps.clock())
        self.deps.journal.write(
            "round",
            global_step=summary.global_step,
            term=self.deps.core.state.term,
            fragment=summary.fragment,
            digest=self.deps.committer.updates.version(summary.fragment).digest.hex(),
            contributors=[c.learner_id for c in summary.contributions],
            live=list(summary.live),
            dropped={d.learner_id: d.reason for d in summary.dropped},
            weights=[c.weight for c in summary.contributions],
            tokens=sum(c.num_tokens for c in summary.contributions),
            grace_s=summary.grace_s,
            run_tokens=self.deps.core.state.length.num_tokens,
            quorum_s=summary.quorum_s,
            sync_s=effect.sync_s,
            step_s=summary.step_s,
            measured_h=summary.measured_h,
            loss=loss,
            bytes_up=self.totals.bytes_up.total(),
            bytes_down=self.totals.bytes_down.total(),
            **_data(summary),
            **_site_totals(self.sites),
            **({"rolled_back": summary.rolled_back} if summary.rolled_back else {}),
        )
        is_last = self.deps.core.state.are_all_resting
        if summary.fragment == 0 or is_last:
            self.journal_account(is_last=is_last)
        for bad in (x for x in summary.merged_data if isinstance(x, SetAside)):
            source = f" of {describe_source(bad.source)}" if isinstance(bad, NamedSetAside) else ""
            self.deps.warnings.warn(
                Reason.DATA_SET_ASIDE,
                "data",
                f"positions {bad.start} to {bad.stop - 1} of epoch {bad.epoch}{source} are not "
                f"trained on, because scripts raised an exception on them {FAILURES_TO_SET_ASIDE} "
                "times. In later epochs, other samples take their places. The learners' logs have "
                "the error",
            )

    def journal_account(self, *, is_last: bool = False) -> None:
        """Writes the accounts of work and data for the report; once per sync, and at the end."""
        state = self.deps.core.state
        parts: dict[str, object] = {"learners": self._work_of(state.roster.recent())}
        if state.roster.departed is not self._journaled_departed:
            self._journaled_departed = state.roster.departed
            parts["departed"] = self._work_of(state.roster.departed)
        is_due = is_last or state.committed >= self._sources_due_at
        if is_due and (totals := count_by_source(state, self.positions.current())):
            self._sources_due_at = state.committed + len(totals) // _SOURCES_PER_ROUND
            parts |= describe_sources(totals, state.data)
        self.deps.journal.write("account", term=state.term, **parts)

    def _work_of(self, learners: Iterable[Learner]) -> dict[str, Work]:
        account = self.deps.core.state.account
        return {x.learner_id: account.of(x.learner_id).work for x in learners}

    async def persist_seed(self) -> None:
        """Persists and replicates the seed. The core retries after a failure."""
        try:
            with self.timings.writing(self.deps.clock()):
                persisted = await self.deps.committer.persist_seed()
        except DilocoError as error:
            self.handle(self._persist_failed(0, error))
            return
        self.timings.store_failure = None
        await self._replicate(persisted)
        # Only now: until an in-sync standby has the seed, it must be able to lead an unseeded run.
        await self.mark_seeded()
        self.handle(ev.SeedPersisted(versions=persisted.record.versions))

    async def mark_seeded(self) -> None:
        """Records in the membership that this run must never be seeded again."""
        try:
            await self.deps.membership.mark_seeded(self.deps.core.state.term)
        except DilocoError as error:
            logger.warning("could not mark the run as seeded in the membership: %s", error)

    def publish_seed(self) -> None:
        """Publishes the seed to the watchers."""
        self.deps.committer.publish_seed()
        self.deps.journal.write("seeded")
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
        if isinstance(x, NamedSetAside):
            continue
        name = "set_aside" if isinstance(x, SetAside) else "ranges"
        fields.setdefault(name, []).append((x.epoch, x.start, x.stop))
    return {"data": fields}
