"""The safety invariants. The oracle sees what all processes do and raises ``AssertionError``."""

import asyncio
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np

from decoupled_diloco.codecs import get_codec
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.kernels import Floats, Sum
from decoupled_diloco.layout import Layout, Role, ranges_of
from decoupled_diloco.outer import FragmentState, OuterSettings, OuterStep
from decoupled_diloco.outer.matrices import MatrixWork, lookup_tables, matrices_in, of_vocabulary
from decoupled_diloco.outer.optimizer import locally
from decoupled_diloco.outer.optimizers.cgad import gate_at, numbers_at
from decoupled_diloco.outer.optimizers.heloco import correcting
from decoupled_diloco.outer.optimizers.isoloco import Tiling
from decoupled_diloco.outer.optimizers.isoloco import flatten as flatten_tile
from decoupled_diloco.outer.optimizers.isoloco_wide import flatten
from decoupled_diloco.outer.step import Rule
from decoupled_diloco.recipes import CLASSIC, WIDE_OPTIMIZERS
from decoupled_diloco.rpc.wire import incarnation_from, version_from
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.storage.fragment_files import read_entry
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from decoupled_diloco.values.versions import Incarnation, Version
from synchronizer_server.core import effects as fx
from synchronizer_server.core import events as ev
from synchronizer_server.core.election import TERM_GAP
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.core.rounds import RoundState
from synchronizer_server.fragments.merger import log_codec, merges_between
from synchronizer_server.fragments.pending_pushes import PendingPush
from synchronizer_server.fragments.updates import UpdateHistory
from synchronizer_server.leader.engine import Engine
from synchronizer_server.merge.accumulate import Accumulator, Granularity, MergeMethod, units_of
from synchronizer_server.store.cut import Cut
from synchronizer_server.store.envelope import Durability
from tests.simulation.harness.lease_store import LeaseStore
from tests.simulation.harness.lineages import Key, Lineages, Stretch
from tests.simulation.harness.merge_oracle import check_flattening, check_round, unit_sizes
from tests.simulation.harness.relay_oracle import SiteSum, SumOracle, Weighted
from tests.simulation.harness.shard_oracle import ShardOracle

_NO_RECORD: Final[Key] = (0, 0)
"""Lies before every record, since terms count from 1."""


class BeyondGuaranteesError(Exception):
    """There were more simultaneous faults than the design tolerates.

    This needs a lease store that loses its data while the leader is cut off from its peers, before
    any record of its term has reached them. Two leaders may then take the same term, or an empty
    store may begin the run again.
    """


@dataclass(frozen=True, slots=True)
class _Accepted:
    """An accepted push, with the vector that the leader must add to its sum.

    If it has a ``site_sum``, the leader must add that instead, once for all pushes in it.
    """

    learner_id: str
    weight: float
    vector: Floats
    stretch: Stretch | None
    age: int
    site_sum: SiteSum | None
    answer: asyncio.Future[pb.PushResponse]


class Oracle:
    """Checks every step of a simulation against the invariants.

    Args:
        settings: settings of the run.
        layout: layout of the model.
        lease_store: the simulated Redis.
        counts: receives counts of terms, restores and checkpoints.
        durability: the setting of every synchronizer.

    Attributes:
        lineages: all persisted records.
        shards: checks the shards.
        sums: checks the sums of relays.
        are_learners_healthy: whether no fault may be blamed on a learner.
        has_standby: False if there is only one synchronizer.
        has_overlapping_faults: whether a fault may begin before the fleet has recovered.
        has_forced_promotion: whether an operator may force a promotion.
        num_rounds_published: rounds published by all leaders.
        longest_gap_s: longest virtual time between two publications.
        received_versions: every (fragment, version) that a learner has held.
        discarded_versions: those that the restore of a snapshot has discarded.
    """

    def __init__(
        self,
        settings: RunSettings,
        layout: Layout,
        lease_store: LeaseStore,
        counts: Counter[str],
        durability: Durability = "disk",
    ) -> None:
        self.lineages = Lineages()
        self.shards = ShardOracle(layout, self.lineages, are_synced=durability == "disk")
        self.sums = SumOracle()
        self.are_learners_healthy = False
        self.has_standby = True
        self.has_overlapping_faults = self.has_forced_promotion = False
        self.num_rounds_published = 0
        self.longest_gap_s = 0.0
        self.received_versions: set[tuple[int, Version]] = set()
        self.discarded_versions: set[tuple[int, Version]] = set()
        self._settings = settings
        self._durability = durability
        self._layout = layout
        self._lease_store = lease_store
        self._counts = counts
        self._leaders: dict[int, str] = {}
        self._traceless_terms: set[int] = set()
        self._destroyed_stores: set[str] = set()
        self._synced: dict[str, Key] = {}
        self._fell_back_from: dict[str, Key] = {}
        self._copies: dict[tuple[int, bytes], Floats] = {}
        self._updates: dict[tuple[int, Version], tuple[Version, Floats]] = {}
        self._sent: dict[tuple[object, ...], tuple[Stretch, Floats]] = {}
        self._payloads: dict[bytes, bytes] = {}
        self._ranges: dict[bytes, Sequence[types_pb2.Encoding]] = {}
        self._seeds_sent: dict[bytes, types_pb2.Encoding] = {}
        self._merged: set[tuple[int, int, str]] = set()
        self._ever_accepted: set[tuple[int, int, str]] = set()
        self._accepted: dict[Key, list[_Accepted]] = {}
        self._dampings: dict[Key, float] = {}
        self._is_plain: dict[Key, bool] = {}
        self._granted: dict[tuple[int, str], Incarnation] = {}
        self._highest_granted: dict[str, Incarnation] = {}
        self._proposed: dict[str, dict[object, Incarnation]] = {}
        self._reported_step: dict[tuple[int, str, Incarnation], int] = {}
        self._served: dict[tuple[int, str, Incarnation, int], set[int]] = {}
        self._newest_published: Key | None = None
        self._published: set[Key] = set()
        self._seeds: set[Key] = set()
        self._published_at: float | None = None
        self._num_events = 0

    @property
    def was_seeded_again(self) -> bool:
        """Whether the run has begun twice, which is an error while `is_strict`."""
        return len(self._seeds) > 1

    @property
    def has_lost_a_store(self) -> bool:
        """Whether a synchronizer's disk has been replaced."""
        return bool(self._destroyed_stores)

    @property
    def may_sum(self) -> bool:
        """Whether the outer optimizer can do without each single push."""
        return (
            not OuterSettings.of(self._settings).heloco and self._settings.outer_optimizer != "cgad"
        )

    @property
    def is_strict(self) -> bool:
        """Whether the faults so far are within the guarantee that no published round is lost."""
        store = self._lease_store
        if self._fell_back_from and (self._durability == "async" or self.has_overlapping_faults):
            return False
        if not self.has_standby:
            return True
        if self._settings.replication != "one" or store.num_restored or self.has_forced_promotion:
            return False
        return not (self.has_overlapping_faults and store.num_erased)

    def has_every_published_round(self, store_id: str) -> bool:
        """Returns whether a store could go on without losing a round that a learner may hold."""
        lineages = self.lineages
        records = lineages.ancestry(self._newest_published)
        # The first record of a term adds no tensors, so its parent is as good.
        needed = next((key for key, x in records if x.record.fragment is not None), None)
        return needed is None or lineages.leads_to(needed, lineages.tips.get(store_id))

    # -- terms and stores ------------------------------------------------------------------------

    def on_term_won(self, term: int, highest_stored_term: int) -> None:
        """Checks that a new leader's term is above every term in its store."""
        assert term > highest_stored_term, f"term {term} is won after {highest_stored_term}"
        self._counts["terms"] += 1

    def on_term_begun(
        self, store_id: str, leader_id: str, term: int, record: RoundRecord | None
    ) -> None:
        """Checks that no term begins twice.

        The exception is a term that left no trace: it began in an empty store, was never served,
        and the lease store has lost its data since.
        """
        if term in self._traceless_terms:
            self._leaders[term] = leader_id
        self._check_only_leader(term, leader_id)
        is_empty = store_id not in self.lineages.tips
        assert (record is None) == is_empty, f"term {term} ignores the content of {store_id}"
        if record is None:
            self._traceless_terms.add(term)
        else:
            self._traceless_terms.discard(term)
            self.lineages.add(store_id, record, ())

    def on_term_served(self, store_id: str, leader_id: str, term: int) -> None:
        """Checks a leader that starts to serve, which publishes the record it took over."""
        self._counts["terms_served"] += 1
        self._traceless_terms.discard(term)
        self._check_only_leader(term, leader_id)
        if (tip := self.lineages.tips.get(store_id)) is not None:
            self._check_publication(store_id, tip)

    def on_states_taken_over(self, store_id: str, updates: UpdateHistory) -> None:
        """Checks that a new leader holds the states of its store's newest record, bit for bit."""
        tip = self.lineages.tips.get(store_id)
        versions = () if tip is None else self.lineages.nodes[tip].record.versions
        assert updates.versions() == versions, f"the leader does not start from {tip}"
        self.lineages.check_states(versions, {p: updates.state(p) for p in range(len(versions))})

    def _check_only_leader(self, term: int, leader_id: str) -> None:
        known = self._leaders.setdefault(term, leader_id)
        if known != leader_id:
            assert not self.is_strict, f"{known} and {leader_id} both lead term {term}"
            raise BeyondGuaranteesError

    def on_exit(self, store_id: str, error: DilocoError) -> None:
        """Checks why a synchronizer without peers exits."""
        self._counts[f"exit_{error.reason}"] += 1
        if error.reason in {Reason.STORE_LOST, Reason.STORE_CORRUPT}:
            is_replaced = bool(self._destroyed_stores)
            assert is_replaced or self.shards.lacking(store_id), f"nothing is lost, but: {error}"
        else:  # it could not begin its term
            assert error.reason in {Reason.DISK_FULL, Reason.MEMBERSHIP_UNAVAILABLE}, error

    def on_store_destroyed(self, store_id: str) -> None:
        """Notes that a store is gone and can never take over."""
        self._destroyed_stores.add(store_id)
        if not self.has_standby:
            self._leaders.clear()  # only that store knew the terms and incarnations
            self._highest_granted.clear()

    def on_loaded(
        self, store_id: str, record: RoundRecord, states: Mapping[int, FragmentState]
    ) -> None:
        """Checks that a store returns its newest record, with the right tensors."""
        key = (record.term, record.global_step)
        assert key == self.lineages.tips.get(store_id), f"{key} is not the newest in {store_id}"
        num_held = 0 if self.shards.has_shards(store_id) else len(record.versions)
        assert len(states) == num_held, f"{key} is loaded in part"
        self.lineages.check_states(record.versions, states)
        self._counts["restores"] += 1

    def on_snapshot_restored(
        self, store_id: str, record: RoundRecord, states: Mapping[int, FragmentState]
    ) -> None:
        """Checks that a snapshot holds a persisted record, and discards the rounds after it."""
        lineages = self.lineages
        key = (record.term, record.global_step)
        assert lineages.nodes[key].record == record, f"snapshot {key} holds another record"
        lineages.check_states(record.versions, states)
        self.discarded_versions |= lineages.states.keys() - lineages.versions_up_to(key)
        lineages.tips[store_id] = self._newest_published = key
        self._counts["snapshots_restored"] += 1

    def must_rescue(self, store_id: str, record: RoundRecord) -> Key | None:
        """Returns a store's newest record, if a snapshot must keep it before ``record`` comes."""
        lineages = self.lineages
        tip = lineages.tips.get(store_id)
        key = (record.term, record.global_step)
        if tip is None or tip[0] >= record.term or self.shards.lacking(store_id):
            return None
        kept = {other for other, _ in lineages.ancestry(key)}
        dropped = {other for other, node in lineages.ancestry(tip) if node.record.contributions}
        dropped -= kept
        if not dropped:
            return None
        # Serving a term publishes its first record, and with it the rounds before.
        published = {other for last in self._published for other, _ in lineages.ancestry(last)}
        # Beyond the guarantee, an election may be wrong about the last round.
        is_sure = self.is_strict or self._settings.replication != "one"
        is_forced = record.term >= tip[0] + TERM_GAP
        needs_one = dropped & published and (len(dropped) > 1 or is_sure or is_forced)
        return tip if needs_one else None

    def on_installed(
        self, store_id: str, record: RoundRecord, states: Mapping[int, FragmentState]
    ) -> None:
        """Checks that a standby has persisted a leader's record, and computed the same states."""
        self.lineages.install(store_id, record)
        self.lineages.check_states(record.versions, states)
        self.shards.check_record(store_id)

    def on_synced(self, store_id: str) -> None:
        """Notes that a store has promised to keep its newest record through a power cut."""
        self._synced[store_id] = self.lineages.tips[store_id]

    def on_power_cut(self, store_id: str, newest: Key | None) -> None:
        """Checks the newest record that has survived in a store, and forgets any later one."""
        tips = self.lineages.tips
        if newest == (tip := tips.get(store_id)):
            return
        synced = self._synced.get(store_id, _NO_RECORD)
        is_allowed = tip is not None and synced <= (newest or _NO_RECORD) < tip
        assert is_allowed, f"{store_id} falls back from {tip} to {newest}, and had synced {synced}"
        self._counts["stores_fell_back"] += 1
        if self._durability != "disk":
            self._fell_back_from[store_id] = max(
                tips[store_id], self._fell_back_from.get(store_id, _NO_RECORD)
            )
        if newest is None:
            del tips[store_id]
        else:
            tips[store_id] = newest

    def on_checkpoint(self, cut: Cut, fragment: int) -> None:
        """Checks that a log which starts from a new checkpoint replays to the right bits."""
        try:
            state = cut.state(fragment)
        except DilocoError as error:  # the store's caller would take it for a failed write
            raise AssertionError(f"a log does not replay: {error}") from error
        self.lineages.check_states(cut.record.versions, {fragment: state})
        self._counts["checkpoints"] += 1

    def on_committed(self, store_id: str, cut: Cut, states: Mapping[int, FragmentState]) -> None:
        """Checks that a leader's record holds the merge of exactly the accepted pushes."""
        record = cut.record
        lineages = self.lineages
        key = (record.term, record.global_step)
        accepted = self._accepted.pop(key, [])
        recorded = [(x.learner_id, x.weight) for x in record.contributions]
        expected = [(x.learner_id, x.weight) for x in accepted]
        assert recorded == expected, f"{key} records {recorded}, but {expected} were accepted"
        for push in accepted:
            is_told = (
                push.answer.done() and push.answer.result().outcome == pb.PUSH_OUTCOME_ACCEPTED
            )
            assert is_told, f"{key} merges a push of {push.learner_id} that is not answered so"
        parent = lineages.tips.get(store_id)
        for fragment in (
            range(len(record.versions)) if record.fragment is None else [record.fragment]
        ):
            version = record.versions[fragment]
            if parent is None:
                copy = FragmentState.seeded(self._seed_of(version, states.get(fragment)))
            elif record.rolled_back:
                copy = FragmentState.seeded(self._copies[fragment, version.digest])
            else:
                base = lineages.nodes[parent].record.versions[fragment]
                copy = self._check_step(cut, fragment, base, accepted)
            lineages.states[fragment, version] = copy
            assert copy.is_version(version), f"fragment {fragment} is not {version}"
            self._copies[fragment, version.digest] = copy.published
        lineages.check_states(record.versions, states)
        lineages.add(store_id, record, tuple(x.stretch for x in accepted if x.stretch is not None))
        self.shards.check_record(store_id)

    def _seed_of(self, version: Version, state: FragmentState | None) -> Floats:
        if state is not None:
            return state.published.copy()
        for encoding in self._seeds_sent.values():
            sent = self._decode(encoding)
            if sent is not None and FragmentState.seeded(sent).is_version(version):
                return sent
        raise AssertionError(f"no learner has sent the seed {version}")

    def _decode(self, whole: types_pb2.Encoding) -> Floats | None:
        """Returns the vector of a push in ranges; None if not all of its ranges were sent."""
        parts = self._ranges[whole.digest]
        if any(x.digest not in self._payloads for x in parts):
            return None
        codec = get_codec(whole.codec)
        return np.concatenate(
            [codec.decode(self._payloads[x.digest], x.num_elements) for x in parts]
        )

    def _check_step(
        self, cut: Cut, fragment: int, base: Version, accepted: list[_Accepted]
    ) -> FragmentState:
        """Checks the gradient that a round has logged, and returns the state after its step."""
        settings = self._settings
        before = self.lineages.states[fragment, base]
        version = cut.record.versions[fragment]
        codec = log_codec(settings.codec_up)
        damping = self._dampings[version.term, version.global_step]
        merged = self._merge(version.global_step, before, accepted, damping)
        if self._is_plain[version.term, version.global_step]:
            self._counts["rounds_not_flattened"] += 1
        else:
            merged = self._flattened(version.global_step, merged)
        step = OuterStep(
            gradient=codec.encode(merged),
            gradient_codec=codec,
            optimizer=OuterSettings.of(settings),
            update_codec=get_codec(settings.codec_down),
            rule=self._adam(version.global_step, accepted),
        )
        if cut.num_shards == 1:  # otherwise `ShardOracle` replays the shards' logs
            target = cut.target(fragment)
            file = target.entry_at(target.position)
            assert file in cut.log, f"{version} is not logged"
            with cut.log.reading(file) as content:
                entry = read_entry(content)
            assert (entry.base, entry.result) == (base, version), f"{version} is not logged last"
            is_same = bytes(entry.step.gradient) == bytes(step.gradient)
            assert is_same, f"{version} logs another merge"
        after, update, _ = step.apply(before)
        change = step.update_codec.decode(update, len(after.published))
        self._updates[fragment, version] = (base, change)
        return after

    def _merge(
        self, global_step: int, before: FragmentState, accepted: list[_Accepted], damping: float
    ) -> Sum:
        """Merges without the optimizers' classes, so that a fault in calling their hooks shows.

        The shipped `Accumulator` gives the exact bits that the leader must log, and `check_round`
        holds them against the paper's formula.
        """
        num_fragments = self._layout.num_fragments
        settings = self._settings
        spec = self._layout.fragments[global_step % num_fragments]
        method = MergeMethod.AVERAGE if spec.role is Role.EMBEDDING else MergeMethod(settings.merge)
        outer = OuterSettings.of(settings)
        units = units_of(spec.pieces, Granularity(settings.granularity))
        total = Accumulator(units, method)
        sums: list[SiteSum] = []
        pushes: list[Weighted] = []
        for push in accepted:
            if (site := push.site_sum) is not None:
                assert self.may_sum, "a sum hides its pushes from the outer optimizer"
                assert site.vector is not None, f"the sum of {site.keys} was never added"
                if site not in sums:
                    sums.append(site)
                    pushes += site.pushes
                    parts = [x.weight for x in site.pushes]
                    total.add(site.vector, site.weight, site.norms(units), parts)
                continue
            vector = push.vector
            if outer.heloco:
                pieces = units_of(spec.pieces, Granularity.TENSOR)
                vector = locally(correcting(vector, before.momentum, pieces, outer.momentum))
            gate = gate_at(push.age) if settings.outer_optimizer == "cgad" else 1.0
            total.add(vector, gate * push.weight)
            pushes.append(Weighted(vector, gate * push.weight))
        merged = total.result(damping)
        sizes = unit_sizes(spec, settings.granularity)
        check_round(merged.dense() / np.float32(damping), pushes, sums, method, sizes)
        return merged

    def _flattened(self, global_step: int, merged: Sum) -> Sum:
        num_fragments = self._layout.num_fragments
        settings = self._settings
        spec = self._layout.fragments[global_step % num_fragments]
        is_early = global_step <= 3 * num_fragments
        if settings.outer_optimizer in {"isoloco-wide", "isoloco-dense"}:
            spared = of_vocabulary(self._layout) if is_early else set()
            if settings.outer_optimizer == "isoloco-dense":
                spared |= lookup_tables(self._layout)
            matrices = matrices_in(spec.pieces, spared)
            MatrixWork(list(matrices), self._flatten).apply(vector := merged.dense())
            return Sum(vector)
        is_spared = spec.role is Role.EMBEDDING and is_early
        if settings.outer_optimizer == "isoloco" and not is_spared:
            tiling = Tiling(spec.pieces, settings.outer_tile, 0, spec.num_elements)
            return Sum(tiling.flattened(merged, flatten_tile))
        return merged

    def _flatten(self, matrix: Floats) -> None:
        merged = matrix.copy()
        flatten(matrix)
        check_flattening(matrix, merged)
        if self._settings.recipe != CLASSIC:
            matrix *= merged != 0
        self._counts["matrices_flattened"] += not np.array_equal(matrix, merged)

    def _adam(self, global_step: int, accepted: list[_Accepted]) -> Rule | None:
        if self._settings.outer_optimizer != "cgad":
            return None
        total = 0.0
        gated = 0.0
        count = -(-global_step // self._layout.num_fragments)
        for push in accepted:
            total = total + push.weight
            gated = gated + push.weight * gate_at(push.age)
        numbers = numbers_at(count, self._settings.outer_momentum, gated / total if total else 1.0)
        return Rule(optimizer="cgad", numbers=numbers)

    # -- the leader's engine ---------------------------------------------------------------------

    def on_event(self, engine: Engine, event: ev.Event) -> None:
        """Checks the state of a leader after its core has handled an event."""
        state = engine.core.state
        now = engine.clock()
        self.sums.on_event(event.keys if isinstance(event, ev.SumStaged) else ())
        if isinstance(event, ev.StepReported):
            key = (state.term, event.learner_id, event.incarnation)
            self._reported_step[key] = max(self._reported_step.get(key, 0), event.local_step)
        elif isinstance(event, ev.LearnerJoined):
            self._check_grant(state.term, event.learner_id, event.incarnation)
        elif isinstance(event, ev.SumLost):
            self._counts["sums_lost"] += 1
            self._accepted.pop((state.term, event.global_step), None)
        elif isinstance(event, ev.RoundMerged):
            step = state.term, event.global_step
            self._merged.update((*step, x.learner_id) for x in self._accepted.get(step, ()))
        assert len(state.rounds) <= state.settings.overlap, "too many rounds are in flight"
        for expected_step, round_ in enumerate(state.rounds, state.committed + 1):
            assert round_.global_step == expected_step, f"round {expected_step} is skipped"
            for learner_id, pending in round_.pending.items():
                assert pending.limit_s <= state.settings.push_timeout_s
                assert now < pending.late_at, f"a round waits for {learner_id} beyond its limit"
            if round_.state is RoundState.GRACE:
                assert now < round_.grace_until, "a grace window is overdue"
        self._num_events += 1
        if self._num_events % 16 == 0:  # listing the waits is slow
            waits = engine.core.waits(now)
            assert bool(waits) != state.complete, "the leader waits without a reason"
            assert all(x.reason and x.detail for x, _ in waits), f"no reason in {waits}"

    def on_effect(self, store_id: str, engine: Engine, effect: fx.Effect) -> None:
        """Checks an effect before the engine carries it out."""
        if isinstance(effect, fx.SendPull):
            self._check_pull(engine, effect)
        elif isinstance(effect, fx.AcceptPush):
            self._check_acceptance(engine, effect)
        elif isinstance(effect, fx.MergeRound):
            self._check_damping(engine, effect.global_step)
        elif isinstance(effect, fx.PublishRound):
            self._on_published(store_id, engine, effect.summary.global_step)
        elif isinstance(effect, fx.PublishSeed):
            self._on_published(store_id, engine, 0)
        elif isinstance(effect, fx.QuarantineChanged) and self.are_learners_healthy:
            raise AssertionError(f"{effect.learner_id} is healthy, but {effect.reason}")

    def on_added(self, engine: Engine, key: ev.PushKey) -> None:
        """Checks a push or a sum that a leader adds to its round."""
        ranges = ranges_of(self._layout, key.fragment, len(engine.fragments.addresses) or 1)
        if self.sums.on_added(key, ranges):
            self._counts[f"sums_of_{key.learner_id}"] += 1

    def on_merge_begun(self, engine: Engine, global_step: int, *, are_shards_apart: bool) -> None:
        """Decides whether a round must skip the flattening, without asking the leader.

        The simulated model is so small that no hub lacks the time or the memory for it.

        Args:
            engine: the leader.
            global_step: the round.
            are_shards_apart: whether the shards' last attempt to reach each other has failed.
        """
        settings = self._settings
        may_skip = settings.recipe != CLASSIC and settings.outer_optimizer in WIDE_OPTIMIZERS
        is_plain = may_skip and are_shards_apart
        self._is_plain[engine.core.state.term, global_step] = is_plain
        if is_plain:
            has_warned = engine.warnings.counts[Reason.FLATTENING_SKIPPED] > 0
            assert has_warned, f"round {global_step} cannot be flattened, and there is no warning"

    def _check_damping(self, engine: Engine, global_step: int) -> None:
        round_ = engine.core.state.round(global_step)
        assert round_ is not None, f"round {global_step} is merged and is not in flight"
        assert 0 < round_.damping <= 1, f"round {global_step} is scaled by {round_.damping}"
        self._dampings[engine.core.state.term, global_step] = round_.damping
        self._counts["rounds_damped"] += round_.damping < 1

    def _check_grant(self, term: int, learner_id: str, incarnation: Incarnation) -> None:
        highest = self._highest_granted.get(learner_id)
        if highest is not None and self.is_strict:
            is_new = incarnation > highest or incarnation.term < highest.term
            assert is_new, f"{learner_id} is granted {incarnation} after {highest}"
        self._highest_granted[learner_id] = max(incarnation, highest or incarnation)
        self._granted[term, learner_id] = incarnation

    def _check_pull(self, engine: Engine, pull: fx.SendPull) -> None:
        """One local step serves no round twice, and at most half of the fragments."""
        key = (engine.core.state.term, pull.learner_id, pull.incarnation)
        reported = self._reported_step.get(key, 0)
        assert reported, f"{key} is pulled before its first step"
        served = self._served.setdefault((*key, reported), set())
        assert pull.global_step not in served, f"{key} is pulled twice for one step and round"
        served.add(pull.global_step)
        most = max(self._layout.num_fragments // 2, 1)
        assert len(served) <= most, f"one step of {key} serves the rounds {sorted(served)}"
        self._counts["steps_pulled_again"] += len(served) > 1
        learner = engine.core.state.roster.find(pull.learner_id)
        assert learner is not None, f"{pull.learner_id} is pulled and has not joined"
        assert learner.live, f"{pull.learner_id} is pulled and is {learner.state}"
        assert pull.fragment == pull.global_step % self._layout.num_fragments

    def _check_acceptance(self, engine: Engine, effect: fx.AcceptPush) -> None:
        key = effect.key
        term = engine.core.state.term
        newest = self._granted.get((term, key.learner_id))
        assert newest == key.incarnation, f"{key} is accepted after {newest} has joined"
        round_ = engine.core.state.round(key.global_step)
        assert round_ is not None, f"{key} is accepted into no round"
        contribution = round_.accepted[key.learner_id]
        assert effect.weight == contribution.weight
        accepted = self._accepted.setdefault((term, key.global_step), [])
        assert all(x.learner_id != key.learner_id for x in accepted), f"{key} is accepted twice"
        staged = engine.pending_pushes.find(key)
        assert staged is not None, f"{key} is accepted and was never opened"
        self._check_base(engine, key, contribution.base)
        vector, stretch = self._expected_vector(engine, staged, contribution.base)
        steps = contribution.base.global_step, key.global_step
        age = merges_between(*steps, self._layout.num_fragments)
        site_sum = self.sums.on_accepted(key, Weighted(vector, effect.weight))
        accepted.append(
            _Accepted(key.learner_id, effect.weight, vector, stretch, age, site_sum, staged.answer)
        )
        self._ever_accepted.add((term, key.global_step, key.learner_id))

    def _check_base(self, engine: Engine, key: ev.PushKey, base: Version) -> None:
        """A push that is not rebased merges to the right bits from any base, even a lost one."""
        state = engine.core.state
        records = self.lineages.ancestry((state.term, state.committed))
        is_ours = any(x.record.versions[key.fragment].digest == base.digest for _, x in records)
        assert is_ours, f"{key} is accepted against {base}, which is on another lineage"

    def _expected_vector(
        self, engine: Engine, staged: PendingPush, base: Version
    ) -> tuple[Floats, Stretch | None]:
        """Returns the newest published copy minus the learner's copy, and the steps behind it."""
        key = staged.key
        if engine.fragments.addresses or self.sums.is_summed(key):
            decoded = self._decode(staged.encoding)
        else:
            decoded = None if staged.vector is None else Sum(staged.vector.vector).dense()
        assert decoded is not None, f"{key} is accepted before it has arrived"
        base_copy = self._copies[key.fragment, base.digest]
        sent = self._sent.get(
            (key.learner_id, key.incarnation, key.global_step, base, staged.encoding.digest)
        )
        if sent is not None and not self._settings.error_feedback:
            codec = get_codec(staged.encoding.codec)
            vector = codec.decode(codec.encode(base_copy - sent[1]), len(base_copy))
        else:  # only its bytes say what a push holds that is falsified or has a residual
            vector = decoded
        newest = engine.updates.version(key.fragment)
        if base.digest != newest.digest and not self._settings.keeps_delayed_steps:
            # The newest update and the difference of the two copies may differ in the last bit.
            previous, shift = self._updates[key.fragment, newest]
            if previous.digest != base.digest:
                shift = self._copies[key.fragment, newest.digest] - base_copy
                self._counts["rebases_from_the_store"] += 1
            vector = vector + shift
        return vector, None if sent is None else sent[0]

    def _on_published(self, store_id: str, engine: Engine, global_step: int) -> None:
        if engine.closed:
            return  # it has no watchers any more
        key = (engine.core.state.term, global_step)
        assert key in self.lineages.nodes, f"{key} is published and was not persisted"
        self.shards.on_published(store_id, self.lineages.nodes[key].record.versions)
        if global_step == 0:
            self._seeds.add(key)
            assert len(self._seeds) == 1 or not self.is_strict, f"two seeds: {self._seeds}"
        self.num_rounds_published += global_step > 0
        now = engine.clock()
        if self._published_at is not None:
            self.longest_gap_s = max(self.longest_gap_s, now - self._published_at)
        self._published_at = now
        self._check_publication(store_id, key)

    def _check_publication(self, store_id: str, key: Key) -> None:
        """A published record extends one lineage, and every store that may take over has it."""
        lineages = self.lineages
        newest = self._newest_published
        self._published.add(key)
        assert lineages.leads_to(key, lineages.tips.get(store_id)), f"{store_id} lacks {key}"
        if newest is None or lineages.leads_to(newest, key):
            self._newest_published = key
        elif not lineages.leads_to(key, newest):
            assert not self.is_strict, f"{key} and {newest} are published on different lineages"
            self._newest_published = key
        data = self._lease_store.data
        if not self.is_strict or data.term > key[0] or self._lease_store.has_old_data:
            return
        # The first record of a term adds no tensors, so its parent is as good.
        node = lineages.nodes[key]
        needed = node.parent if node.record.fragment is None and node.parent else key
        for other in sorted((data.in_sync or frozenset()) - self._destroyed_stores):
            tip = lineages.tips.get(other)
            if (tip or _NO_RECORD) < self._fell_back_from.get(other, _NO_RECORD):
                continue  # It must not take over before it has caught up, which is checked then.
            assert lineages.leads_to(needed, tip), f"{key} is published; {other} is at {tip}"

    # -- learners --------------------------------------------------------------------------------

    def on_incarnation_proposed(
        self, learner_id: str, requester: object, incarnation: Incarnation
    ) -> None:
        """Notes that a leader proposes an incarnation for the process run ``requester``."""
        proposed = self._proposed.setdefault(learner_id, {})
        proposed[requester] = max(incarnation, proposed.get(requester, incarnation))

    def on_learner_stopped(
        self, learner_id: str, run: object, incarnation: Incarnation | None, error: DilocoError
    ) -> None:
        """Checks that a learner stops only because another process asked for its id."""
        others = [x for by, x in self._proposed.get(learner_id, {}).items() if by is not run]
        is_replaced = any(incarnation is None or x > incarnation for x in others)
        assert error.reason is Reason.FENCED, f"{learner_id} stops: {error}"
        assert is_replaced, f"{learner_id} is fenced and was not replaced: {error}"

    def on_push_sent(self, header: pb.PushHeader, stretch: Stretch, local: Floats) -> None:
        """Notes the inner steps and the local copy from which a learner computed a push."""
        sender = (header.learner_id, incarnation_from(header.incarnation))
        content = (version_from(header.base), header.encoding.digest)
        self._sent[*sender, header.global_step, *content] = (stretch, local)

    def on_payload_sent(self, header: pb.PushHeader, payload: bytes) -> None:
        """Notes a push or one of its ranges, whose bytes only shards or relays will see."""
        encoding = header.encoding
        if not header.offset_bytes and len(payload) == encoding.payload_bytes:
            self._payloads[encoding.digest] = payload
        if header.kind != pb.PUSH_KIND_RANGE:
            self._ranges[encoding.digest] = header.ranges or [encoding]
        if header.kind == pb.PUSH_KIND_SEED:
            self._seeds_sent[encoding.digest] = encoding

    def on_answered_as_accepted(self, header: pb.PushHeader) -> None:
        """Checks that a learner receives an acceptance only for a push that its round has."""
        key = (header.term, header.global_step, header.learner_id)
        assert key in self._ever_accepted, f"{key} is answered as accepted, and is in no round"

    def on_accepted_by_shards(self, header: pb.PushHeader) -> None:
        """Checks that a learner receives an acceptance only once its round is logged."""
        key = (header.term, header.global_step, header.learner_id)
        assert key in self._merged, f"{key} is answered as accepted before it is logged"

    def on_update_received(self, fragment: int, version: Version, vector: Floats) -> None:
        """Checks that a learner has received exactly one version, not parts of several."""
        assert self._newest_published is not None, "a learner holds what was never published"
        expected = self.lineages.states[fragment, version].published
        assert vector.tobytes() == expected.tobytes(), f"a learner holds a different {version}"
        self.received_versions.add((fragment, version))
