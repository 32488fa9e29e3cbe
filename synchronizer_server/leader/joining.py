"""Admits learners one at a time: checks the layout, and assigns a shard and an incarnation.

1. Checks that need only the request come first: its ids, its protocol version and its run.
2. The rest holds a lock, because it awaits the store and Redis. The run's first join fixes the
   layout and stores the description. Every later join is compared with those.
3. The learner gets a data shard and a new incarnation, which fences its earlier process. Until the
   core's `LearnerJoined`, a refusal changes nothing about the learner.
4. The answer may be lost, so a request that is repeated gets the same incarnation again.
5. `leave` removes the learner from the core, and then from the membership.
"""

import asyncio
import logging
from collections import Counter
from typing import Final

from decoupled_diloco.compat.wire import negotiate, with_flags
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Layout, TensorSpec, first_difference
from decoupled_diloco.protocol import PROTOCOL_VERSION
from decoupled_diloco.rpc.claims import Claim, claim_from
from decoupled_diloco.rpc.frozen import FrozenTensor, frozen_from
from decoupled_diloco.rpc.settings_proto import settings_to_proto
from decoupled_diloco.rpc.tensor_lists import packed, unpacked
from decoupled_diloco.rpc.wire import incarnation_from, incarnation_to, malformed, tensors_from
from decoupled_diloco.security.identity import check_site
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.storage.run_identity import UID_KEY, Parent, new_uid
from decoupled_diloco.storage.store_format import EXPORT_NAMES_KEY
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.values.endings import SCRIPT_ENDED
from decoupled_diloco.values.fingerprints import check_fingerprints
from decoupled_diloco.values.nodes import describe_shrinkage
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core import events as ev
from synchronizer_server.core.length import RunLength
from synchronizer_server.core.roster import LearnerState
from synchronizer_server.leader.data_leases import (
    check_sources,
    settings_for_learners,
    sources_for_learners,
)
from synchronizer_server.leader.data_shards import assign_shard, steps_on
from synchronizer_server.leader.engine import Engine
from synchronizer_server.leader.first_layout import FirstLayout, first_layout
from synchronizer_server.leader.frozen import (
    Fingerprints,
    FrozenWeights,
    describe_fingerprints,
    describe_frozen,
    record_script,
    shared_specs,
    stated_by,
)
from synchronizer_server.leader.health.monitor import HealthMonitor
from synchronizer_server.leader.heartbeats import remove_learner
from synchronizer_server.rpc.convert import (
    check_id,
    check_tensors,
    one_line,
    snapshot_from,
    source_claims_from,
)
from synchronizer_server.store.base import RunDescription
from synchronizer_server.store.run_layout import (
    DATA_MODE_KEY,
    describe_recipe_values,
    layout_description,
)

logger = logging.getLogger(__name__)

_MAX_REMEMBERED: Final = 1024
_MAX_LABELS: Final = 32
_MAX_RELEASE_CHARACTERS: Final = 32

MAX_LEARNERS: Final = 10_000
"""Limit on a run's learner ids. The run remembers each of them, and its status lists them all."""


class JoinHandler:
    """Handles Join and Leave.

    Args:
        parent: the parent run, in a branch. Data shards resume at the parent's positions, and keep
            their learner ids if possible.
    """

    def __init__(self, engine: Engine, parent: Parent | None) -> None:
        self._inherited_shards = parent.shards if parent else {}
        self._inherited_steps = parent.local_steps if parent else {}
        self._engine = engine
        self._state = engine.state
        self._lock = asyncio.Lock()
        self._frozen: FrozenWeights | None = None
        self._fingerprints = Fingerprints(None)
        self._granted: dict[tuple[str, str], Incarnation] = {}
        self._ended: dict[str, Incarnation] = {}
        self._taken: Counter[str] = Counter()

    async def join(self, request: pb.JoinRequest) -> pb.JoinResponse:
        """Admits a learner. A repeated request gets the same incarnation again.

        It gets a new incarnation if the learner has left or lost its data leases, or if the run
        needs a seeder, which this learner then becomes. A fenced process cannot take its id back.

        Raises:
            DilocoError: the learner may not join.
        """
        learner_id = check_id(request.learner_id, "learner_id")
        check_id(request.request_id, "request_id")
        self._check_claim(claim_from(request.claim))
        if len(request.labels) > _MAX_LABELS:
            raise malformed(
                f"{len(request.labels)} labels, at most {_MAX_LABELS}", "leave some out"
            )
        check_fingerprints(stated_by(request))
        if request.site:
            check_site(request.site)
        protocol = negotiate(request, us="the synchronizer", them="the learner")
        self._engine.require_run(request.run_id)
        if self._state.draining:
            raise DilocoError(Reason.DRAINING, "the synchronizer is stopping; try again later")
        if request.relays_claim:
            # The learner only relays a claim. A new incarnation would fence the one it uses.
            return pb.JoinResponse(claim=self._engine.claim.to_proto())
        is_packed = bool(request.packed)
        async with self._lock:
            self._check_not_lost(request)
            self._check_uid(request)
            shared = await self._check_layout(request)
            known = self._granted.get((learner_id, request.request_id))
            if known is None or self._needs_new_incarnation(learner_id, known):
                known = await self._grant(learner_id, request, protocol)
                self._granted[learner_id, request.request_id] = known
                if len(self._granted) > _MAX_REMEMBERED:
                    del self._granted[next(iter(self._granted))]
                self._note_joined(learner_id, request)
            response = self._response(learner_id, known, protocol)
            response.is_new_script = record_script(self._state, request.script)
            response.shared_frozen.extend(spec.name for spec in shared)
            return packed(response) if is_packed else response

    def _note_joined(self, learner_id: str, request: pb.JoinRequest) -> None:
        """Records what a new incarnation states about itself, and warns of what is amiss."""
        engine = self._engine
        engine.curves.chronicler.on_join(request.held)
        engine.labels[learner_id] = {k[:64]: v[:256] for k, v in request.labels.items()}
        engine.releases[learner_id] = one_line(request.release)[:_MAX_RELEASE_CHARACTERS]
        engine.warnings.set(Reason.DATA_MISMATCH, learner_id, self._fingerprints.warning(request))
        self._fingerprints.add(request)
        engine.warnings.set(Reason.ISLAND_SHRUNK, learner_id, describe_shrinkage(request.labels))
        self._check_division()

    async def leave(self, request: pb.LeaveRequest) -> pb.LeaveResponse:
        """Removes a learner that leaves the run, or takes its launcher's notice of a failure."""
        engine = self._engine
        if not request.HasField("incarnation") and request.warnings:
            name = check_id(request.learner_id, "learner_id")
            engine.warnings.warn_of_failure(name, request.warnings[0].message)
            return pb.LeaveResponse()
        learner = engine.sender_of(request)
        for warning in request.warnings:
            engine.health.on_warning(request.learner_id, warning)
        if request.reason == SCRIPT_ENDED:
            self._ended[request.learner_id] = learner.incarnation
            engine.meetings.on_ended(*learner.identity)
        for failed in source_claims_from(request.failed_on_sources):
            ranges = tuple(x.where for x in failed.leases)
            num_steps = request.failed_after_steps
            engine.handle(ev.DataFailed(*learner.identity, ranges, num_steps, failed.source.name))
        await remove_learner(engine, learner, one_line(request.reason) or "goodbye")
        return pb.LeaveResponse(
            clock=engine.clock_message(), num_unfinished=self._count_unfinished()
        )

    def _count_unfinished(self) -> int:
        """Counts the learners that may still train, including killed ones that may restart."""
        state = self._state
        num_finished = sum(
            x.state is LearnerState.DRAINED or self._ended.get(x.learner_id) == x.incarnation
            for x in state.roster
        )
        return max(len(state.roster), state.settings.num_learners) - num_finished

    def _needs_new_incarnation(self, learner_id: str, incarnation: Incarnation) -> bool:
        """Whether a repeated join needs a new incarnation; see `join`.

        Raises:
            DilocoError: FENCED if another process has taken the id.
        """
        state = self._state
        known = state.roster.current(learner_id, incarnation)
        if known is not None and known.lease_lost:
            return True
        learner = self._engine.require_current(learner_id, incarnation)
        needs_seeder = not state.seeded and not state.seed_persisting and state.seeder is None
        return needs_seeder or learner.state.has_left

    def _check_uid(self, request: pb.JoinRequest) -> None:
        """Refuses a learner that holds merged versions of another run with the same id.

        A learner without any may join, because the uid can change if the run is seeded again.
        """
        has_merged = any(x.version.global_step for x in request.held)
        if has_merged and request.run_uid not in ("", self._engine.origin.run_uid):
            raise DilocoError(
                Reason.RUN_MISMATCH,
                f"{request.learner_id} has trained in another run with the same run_id; check the "
                "address and the synchronizer's store, or restart the learner without its saved "
                "state to join this run",
            )

    def _check_claim(self, claim: Claim) -> None:
        """Obeys a higher claim that a learner relays, if a synchronizer of this run signed it."""
        term = self._engine
        if term.replicas is None or claim.term <= term.claim.term:
            return
        if term.replicas.leadership.on_claim(claim):
            raise DilocoError(
                Reason.NOT_LEADING,
                f"{claim.text}; ask the other addresses",
                run_id=claim.run_id,
                term=claim.term,
                leader_id=claim.leader_id,
                addresses=",".join(term.addresses[1:]),
            )

    def _check_not_lost(self, request: pb.JoinRequest) -> None:
        """Refuses to seed a run again if a joining learner holds merged versions of it.

        All later joins are refused too, or the run would restart without the learners that hold its
        progress. Those learners keep training.
        """
        state = self._state
        if state.seeded or state.seed_persisting:
            return
        merged = max((x.version.global_step for x in request.held), default=0)
        if merged and request.run_id and not state.seed_forbidden:
            self._engine.handle(ev.SeedForbidden(learner_id=request.learner_id))
            logger.critical(
                "%s: %s holds global step %d of run %s, and this store is empty",
                Reason.STORE_LOST,
                request.learner_id,
                merged,
                request.run_id,
            )
            self._engine.journal.write("store_lost", learner_id=request.learner_id)
            self._engine.store_lost.set()
        if state.seed_forbidden:
            raise DilocoError(
                Reason.STORE_LOST,
                f"run {state.settings.run_id!r} already has merged rounds ({state.seed_forbidden} "
                "holds its versions), but the synchronizer's store is empty: start the "
                "synchronizer with the store of that run, or begin another run under a new run_id",
            )

    async def _check_layout(self, request: pb.JoinRequest) -> list[TensorSpec]:
        """Fixes the layout, or checks the learner's; returns its frozen tensors that are in it."""
        engine = self._engine
        # Parsing many tensors is slow. It must not block the loop, or wait for a disk or a merge.
        trainable, frozen = await asyncio.to_thread(_read_tensors, request)
        shared = shared_specs(frozen, engine.layout)
        tensors = trainable + shared
        if engine.layout is None:
            first = await asyncio.to_thread(
                first_layout,
                engine.settings,
                tensors,
                request.layout_fingerprint,
                engine.has_room,
                request.tokens_per_step,
            )
            self._check_fingerprint(request, first.layout)
            await self._fix_layout(first, frozen, request)
            first.log()
            return shared
        if self._frozen is None:
            description = await engine.store_runner.submit(engine.store.read_run)
            self._frozen = FrozenWeights(description)
            self._fingerprints = Fingerprints(description)
        self._fingerprints.check(request)
        layout = engine.layout
        has_merged = engine.state.committed > 0
        self._frozen.check(request.learner_id, trainable, frozen, layout, has_merged=has_merged)
        difference = await asyncio.to_thread(first_difference, layout.tensors, tensors)
        if difference is not None:
            raise DilocoError(
                Reason.LAYOUT_MISMATCH,
                f"the model of {request.learner_id} differs from the run's: {difference} ('here' "
                "is the run, 'there' the learner); train the same model everywhere",
            )
        self._check_fingerprint(request, layout)
        return shared

    def _check_fingerprint(self, request: pb.JoinRequest, layout: Layout) -> None:
        if request.layout_fingerprint and request.layout_fingerprint != layout.fingerprint:
            raise DilocoError(
                Reason.LAYOUT_MISMATCH,
                "the learner computed a different layout from the same tensors; install the same "
                "version on both sides",
            )

    async def _fix_layout(
        self, first: FirstLayout, frozen: list[FrozenTensor], request: pb.JoinRequest
    ) -> None:
        engine = self._engine
        layout, settings, *_ = first
        names = request.export_names_json
        if engine.check_snapshots is not None:
            await engine.check_snapshots()
        self._engine.origin.run_uid = self._engine.origin.run_uid or new_uid()
        description: RunDescription = {
            UID_KEY: self._engine.origin.run_uid,
            DATA_MODE_KEY: settings.data_mode,
            **describe_frozen(frozen),
            **describe_fingerprints(request),
            **({EXPORT_NAMES_KEY: names} if names else {}),
            **describe_recipe_values(settings),
        }

        def prepare() -> None:
            """Does the work that grows with the number of tensors."""
            engine.check_capacity(layout, settings)
            engine.rounds.flattening.estimate(layout, settings)
            description["layout"] = layout_description(layout)

        engine.fragments.check_serving()  # or no learner could upload the initial weights
        await engine.store_runner.submit(prepare)
        await engine.store_runner.submit(lambda: self._open_run(description))
        if engine.replicas is not None:
            engine.replicas.leader.describe(description)
        engine.layout = layout
        if settings.sync_interval != engine.settings.sync_interval:
            self._change_interval(settings)
        engine.handle(ev.LayoutFixed(num_fragments=layout.num_fragments, strategy=layout.strategy))
        engine.fragments.begin(description, layout)
        logger.info(
            "layout: %d parameters in %d fragments, strategy %s",
            layout.num_parameters,
            layout.num_fragments,
            layout.strategy,
        )

    def _open_run(self, description: RunDescription) -> None:
        """Stores the description. While the disk fails, the learner retries instead of exiting."""
        try:
            self._engine.store.open_run(description)
        except DilocoError as error:
            if error.reason not in {Reason.DISK_FULL, Reason.STORAGE_FAILED}:
                raise
            why = f"the leader cannot store the run's description yet: {error.message}"
            raise DilocoError(Reason.UNAVAILABLE, why) from error

    def _change_interval(self, settings: RunSettings) -> None:
        """Switches to another H, and rebuilds the state that depends on H and P.

        No learner has joined yet, so nothing is lost. The change needs no event, because the tape's
        header is written later and already holds the new values.
        """
        engine = self._engine
        state = self._state
        state.settings = state.pace.settings = settings
        state.length = RunLength(settings)
        engine.health = HealthMonitor(engine)

    async def _grant(self, learner_id: str, request: pb.JoinRequest, protocol: int) -> Incarnation:
        engine = self._engine
        claimed = request.shard if request.HasField("shard") else self._inherited_shard(learner_id)
        shard = assign_shard(engine.core, learner_id, claimed)
        if self._state.roster.find(learner_id) is None and len(self._state.roster) >= MAX_LEARNERS:
            raise DilocoError(
                Reason.NO_SHARD_LEFT,
                f"{learner_id} cannot join: {MAX_LEARNERS} learner ids have been used, which is "
                "the limit; reuse ids when learners restart",
            )
        is_rejoining = request.HasField("previous_incarnation")
        previous = incarnation_from(request.previous_incarnation) if is_rejoining else None
        sources = source_claims_from(request.source_leases)

        def check_leases() -> None:
            check_sources(self._state, (x.source for x in sources))
            why = engine.core.data.why_lost(
                learner_id, previous, sources, engine.clock(), snapshot=snapshot_from(request)
            )
            if why is not None:
                raise DilocoError(
                    Reason.LEASE_LOST,
                    f"{learner_id} has lost its data leases: {why}; join again without them, and "
                    "discard the training done since its last updates",
                )

        check_leases()  # a refused join must change nothing
        incarnation = await self._grant_incarnation(learner_id)
        if protocol < PROTOCOL_VERSION:
            logger.info("%s runs an earlier release; using protocol %d", learner_id, protocol)
        # The core kept running while Redis answered, and may have given the leases to another.
        check_leases()
        engine.handle(
            ev.LearnerJoined(
                learner_id=learner_id,
                incarnation=incarnation,
                shard=shard,
                records_parts=request.records_parts,
                rests_at_budget=request.rests_at_budget,
                protocol=protocol,
                site=request.site,
                previous=previous,
                sources=sources,
            )
        )
        return incarnation

    def _inherited_shard(self, learner_id: str) -> int | None:
        """In a branch, returns the id's shard in the parent, or else a shard that is unused."""
        if not self._inherited_shards or learner_id in self._inherited_shards:
            return self._inherited_shards.get(learner_id)
        state = self._state
        used = {*self._inherited_shards.values(), *(x.shard for x in state.roster)}
        return next((x for x in range(state.settings.num_learners) if x not in used), None)

    def _inherited_step(self, learner_id: str, shard: int) -> int:
        """Returns the parent's local step for this data shard, or with leases for this id."""
        shards = {} if self._state.has_leased else self._inherited_shards
        owners = [name for name, number in shards.items() if number == shard]
        return max(self._inherited_steps.get(name, 0) for name in owners or [learner_id])

    def _check_division(self) -> None:
        """Warns at the first join if a branch and its parent differ in their data shards."""
        state = self._state
        before = 1 + max(self._inherited_shards.values(), default=-1)
        now = state.settings.num_learners
        is_first = len(state.roster) == 1 and not any(x.local_step for x in state.roster)
        has_positions = self._engine.positions.current().shards and not state.has_leased
        if is_first and has_positions and before not in (0, now):
            self._engine.warnings.warn(
                Reason.DATA_REPLAYED,
                "fleet",
                f"the number of data shards was {before} in the parent, and is {now} in this "
                "branch. On the parent's data, it repeats some samples and leaves out others; keep "
                "num_learners. New data is unaffected",
            )

    def _response(
        self, learner_id: str, incarnation: Incarnation, protocol: int
    ) -> pb.JoinResponse:
        engine = self._engine
        state = engine.state
        learner = state.roster.current(learner_id, incarnation)
        assert learner is not None, "joined"
        assert engine.layout is not None, "checked"
        record = engine.positions.record_of(learner.shard)
        local_step = steps_on(learner.shard, state.roster)
        local_step = local_step or self._inherited_step(learner_id, learner.shard)
        if record is not None and not state.has_leased:
            local_step = max(local_step, record.local_step)  # Steps after the last round count.
        response = pb.JoinResponse(
            claim=engine.claim.to_proto(),
            incarnation=incarnation_to(incarnation),
            settings=settings_to_proto(engine.fine_tuning.settle(settings_for_learners(state))),
            layout_fingerprint=engine.layout.fingerprint,
            seed=state.seeder == learner.identity,
            shard=learner.shard,
            local_step=local_step,
            addresses=engine.addresses,
            clock=engine.clock_message(),
            protocol_version=protocol,
            origin=self._engine.origin,
            sources=sources_for_learners(state),
            loaders=record or engine.positions.record_of_peer(),
            wants_trace=engine.tape is not None,
            shard_addresses=engine.fragments.addresses,
            max_parts=engine.fragments.max_parts,
            num_rounds_of_term=state.committed + 1 - state.first_step,
        )
        return with_flags(response)

    async def _grant_incarnation(self, learner_id: str) -> Incarnation:
        """Returns a new incarnation, and records it in the membership if that is reachable.

        The round record is authoritative and the membership holds a copy, so a membership failure
        does not block a join. The proposed incarnation is then granted as it is. A late write
        therefore cannot record an unused incarnation, by which the next leader would fence a
        healthy learner.
        """
        state = self._state
        while True:
            taken = self._taken[learner_id]
            proposed = state.roster.next_incarnation(learner_id, state.term, taken)
            try:
                known = await self._engine.membership.grant_incarnation(learner_id, proposed)
            except DilocoError as error:
                if error.reason not in {Reason.MEMBERSHIP_UNAVAILABLE, Reason.MALFORMED}:
                    raise
                text = "%s joins, but could not be recorded in the membership: %s"
                logger.warning(text, learner_id, error.message)
                return proposed
            if known == proposed:
                return proposed
            # An earlier leader granted this number, but failed before a round recorded it.
            self._taken[learner_id] = max(known.number, taken)


def _read_tensors(request: pb.JoinRequest) -> tuple[list[TensorSpec], list[FrozenTensor]]:
    unpacked(request)
    check_tensors([*request.tensors, *(tensor.spec for tensor in request.frozen)])
    return tensors_from(request.tensors), frozen_from(request.frozen)
