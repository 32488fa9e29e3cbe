"""The shared state on which all components of the core act."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from decoupled_diloco.protocol import TIMEOUTS_BETWEEN_PROBES
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.values.counts import MAX_COUNT, MOST_STEPS
from decoupled_diloco.values.endings import RunProgress
from decoupled_diloco.values.versions import Incarnation, Version
from synchronizer_server.core.account import Account
from synchronizer_server.core.data.leases import DataLeases
from synchronizer_server.core.data.records import DataRecord
from synchronizer_server.core.departures import DEPART_TOGETHER, Departed, sizes_of, table_of
from synchronizer_server.core.effects import Effect, LearnerChanged
from synchronizer_server.core.events import PushKey
from synchronizer_server.core.length import RunLength
from synchronizer_server.core.lineage import Lineage
from synchronizer_server.core.links import SlowLinks
from synchronizer_server.core.norm_bound import NormScale
from synchronizer_server.core.pacing import Pace
from synchronizer_server.core.quarantine import Quarantine
from synchronizer_server.core.records import AccountRecord, DrainRecord, Extensions
from synchronizer_server.core.roster import Learner, LearnerState, Roster
from synchronizer_server.core.rounds import Round

_BETWEEN_STAGES_S: Final = 30.0
"""A script that has left may join again within this time without the run counting as complete."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Restored:
    """The state loaded from a store at the start of a term.

    Attributes:
        global_step: last persisted t.
        versions: version of every fragment.
        incarnations: newest incarnation by learner id.
        shards: data shard by learner id.
        local_steps: highest local step known by learner id.
        tokens_merged: tokens of accepted contributions by learner id.
        tokens_processed: tokens reported by learner id.
        quorum: K in force.
        ages_s: seconds since each member's last heartbeat, according to the membership store; None
            if it did not answer.
        data: the state of the leased data.
        has_just_gone_back: True if the record was written by a snapshot restore, so that no data
            has been leased since.
        drains: learners that were asked to leave.
        inherited_tokens: in a branch, the tokens that its ancestors had trained.
        accounts: the rest of each learner's account of work.
        search_s: how long a learner may wait for the previous leader before it finds this one,
            seconds.
    """

    global_step: int
    versions: tuple[Version, ...]
    incarnations: Mapping[str, Incarnation]
    shards: Mapping[str, int]
    local_steps: Mapping[str, int]
    tokens_merged: Mapping[str, int]
    quorum: int
    ages_s: Mapping[str, float] | None = None
    tokens_processed: Mapping[str, int] = field(default_factory=dict)
    data: DataRecord = field(default_factory=DataRecord)
    has_just_gone_back: bool = False
    drains: tuple[DrainRecord, ...] = ()
    inherited_tokens: int = 0
    accounts: Mapping[str, AccountRecord] = field(default_factory=dict)
    extensions: Extensions = field(default_factory=Extensions)
    search_s: float = 0.0


def after_failover(restored: Restored, settings: RunSettings) -> Restored:
    """Allows for a previous leader that froze or stalled, and did not simply die.

    The learners of such a leader saw no error, so they are slow to leave it. They keep their data
    leases until they have looked for another leader, and they are expected back as if the previous
    leader had died one lease timeout ago.
    """
    if not restored.ages_s:
        return restored
    stalled_s = max(min(restored.ages_s.values()) - settings.lease_timeout_s, 0.0)
    return replace(
        restored,
        ages_s={learner_id: age_s - stalled_s for learner_id, age_s in restored.ages_s.items()},
        search_s=(TIMEOUTS_BETWEEN_PROBES + 1) * settings.lease_timeout_s,
    )


@dataclass(slots=True, kw_only=True)
class CoreState:
    """State of the synchronizer's core.

    Attributes:
        num_fragments: fragments of the layout, P; 0 until the first learner brings it.
        quorum: K in force.
        account: what became of their work.
        lineage: versions of the fragments.
        pace: moving averages.
        length: decides where the run ends.
        inherited_tokens: see `Restored`.
        scale: usual norms of outer gradients.
        quarantine: failure counts and quarantines.
        links: the learners whose links are slow.
        now: time of the current event, seconds.
        rounds: rounds in flight, oldest first.
        early: by t, a stand-in for each round that has early pushes and has not pulled yet.
        last_opened: t of the newest round.
        committed: t of the newest published round.
        opens_at: earliest time for the next round to open, seconds.
        steps_at_merge: per fragment, (incarnation, local step) of each live learner at its merge.
        seeder: id and incarnation of the learner that uploads the seed.
        seeded_fragments: fragments of the seed that are staged.
        seed_persisting: True while the seed is being persisted.
        seed_progress_at: when the seeder was chosen or last made progress, seconds.
        seed_retry_at: when to persist the seed again after a failure, seconds; None: no failure.
        held: reason and detail of the commit barrier's hold on the persisted round.
        shards_problem: why the shards cannot merge; empty if they can, or if there are none.
        seed_forbidden: a learner that holds a merged version of this run; empty without one.
        roll_backs: the rollbacks that wait for their fragment's next round, by fragment. Each is
            the version whose content is restored, and the operator's reason.
        draining: True once no new round may open.
        complete: the last round is published, or the drain is done.
        script_ended_at: when the last learner left, if its script had ended; otherwise None.
        first_step: t of the first round that this synchronizer opens.
        started: True once that round has opened.
        knows_members: True if the membership store listed the live learners at the start.
        data: the data leases; None with fixed shards.
        extensions: the extensions of the record that began the term, which its records preserve.
        claims_until: end of the claim period, in which learners reclaim their data leases from
            before this term and no new lease is granted.
        claimants: learners that may have leases to claim and have not rejoined; None if unknown.
        committed_term: highest term that had committed a round at the start.
        effects: the effects of the current event, in order.
    """

    settings: RunSettings
    term: int
    num_fragments: int
    quorum: int
    roster: Roster
    account: Account
    lineage: Lineage
    pace: Pace
    length: RunLength
    inherited_tokens: int = 0
    scale: NormScale
    quarantine: Quarantine
    links: SlowLinks
    now: float = 0.0
    rounds: list[Round] = field(default_factory=list)
    early: dict[int, Round] = field(default_factory=dict)
    last_opened: int = 0
    committed: int = 0
    opens_at: float = 0.0
    steps_at_merge: dict[int, dict[str, tuple[Incarnation, int]]] = field(default_factory=dict)
    seeder: tuple[str, Incarnation] | None = None
    seeded_fragments: set[int] = field(default_factory=set)
    seed_persisting: bool = False
    seed_progress_at: float = 0.0
    seed_retry_at: float | None = None
    held: tuple[str, str] = ("", "")
    shards_problem: str = ""
    seed_forbidden: str = ""
    roll_backs: dict[int, tuple[Version, str]] = field(default_factory=dict)
    draining: bool = False
    complete: bool = False
    script_ended_at: float | None = None
    first_step: int = 1
    started: bool = False
    knows_members: bool = False
    data: DataLeases | None = None
    extensions: Extensions = field(default_factory=Extensions)
    claims_until: float = 0.0
    claimants: set[str] | None = None
    committed_term: int = 0
    effects: list[Effect] = field(default_factory=list)
    _departed: Departed | None = None

    @property
    def departed(self) -> Departed:
        """The learners that rounds do not visit."""
        learners = self.roster.departed
        if self._departed is None or self._departed.learners is not learners:
            table = table_of(learners, self.account, self.data.lost if self.data else {})
            sizes = tuple(sizes_of(learners, self.account).values())
            self._departed = Departed(learners, table, sizes)
        return self._departed

    def let_depart(self) -> None:
        """Lets the learners depart that no round can affect any more, if there are enough."""
        away = [x for x in self.roster.recent() if not x.state.is_present]
        if len(away) < DEPART_TOGETHER:
            return
        busy = {name for round_ in self.all_rounds for name in (*round_.live, *round_.accepted)}
        busy.update(self.data.holders() if self.data else ())
        idle = (x for x in away if x.learner_id not in busy)
        done = [x for x in idle if self.account.is_settled(x.learner_id)]
        if len(done) >= DEPART_TOGETHER:
            self.roster.depart(done)
            for learner in done:
                if self.data is not None:
                    self.data.free_leases(learner.learner_id)  # Only its reported places are left.

    @property
    def seeded(self) -> bool:
        """True once every fragment has a version."""
        return self.lineage.num_fragments > 0

    @property
    def finished(self) -> bool:
        """True once the last round of the run is published."""
        return self.seeded and self.last_step is not None and self.committed >= self.last_step

    def have_passes_ended(self, now: float) -> bool:
        """Whether a run of ``epochs`` is complete, because its scripts have ended.

        Unlike `finished`, it is undone by a later join, as of a script with a further stage.
        """
        if not self.settings.epochs or self.script_ended_at is None or not self.committed:
            return False
        is_anyone_present = any(learner.state.is_present for learner in self.roster)
        return not is_anyone_present and now >= self.script_ended_at + _BETWEEN_STAGES_S

    @property
    def are_all_resting(self) -> bool:
        """Whether no live learner trains, so that any round may be the last."""
        return all(learner.rest is not None for learner in self.roster.live())

    @property
    def is_all_merged(self) -> bool:
        """Whether the scripts have ended or paused after a last sync, so no round is missed."""
        learners = [learner for learner in self.roster.recent() if not learner.state.has_left]
        if not any(learner.state.is_present for learner in learners):
            return self.script_ended_at is not None and not self.settings.has_end
        return all(learner.has_paused for learner in learners)

    @property
    def last_step(self) -> int | None:
        """The last global step T, or None if the run has no end or it is not known yet."""
        return self.length.last_step

    @property
    def num_tokens(self) -> int:
        """The tokens that count towards ``total_tokens``."""
        return min(self.inherited_tokens + self.account.num_trained, MAX_COUNT)

    @property
    def progress(self) -> RunProgress:
        """The position of the newest published round."""
        return RunProgress(
            self.committed,
            self.last_step or 0,
            self.length.num_tokens,
            self.settings.total_tokens,
            paced_step=self.length.paced_step,
        )

    @property
    def needs_every_learner(self) -> bool:
        """True if the quorum requires every participating learner."""
        return self.quorum >= len(self.roster.taking_part())

    @property
    def has_leased(self) -> bool:
        """Whether any script has drawn leased samples. Others read a fixed shard or own data."""
        return self.data is not None and (self.data.has_named or self.data.totals.issued > 0)

    @property
    def is_data_length_open(self) -> bool:
        """True while a script may declare the length of the unnamed source.

        The length is fixed once a lease is held or merged. In a branch, the parent run's leases do
        not count.
        """
        if self.data is None or self.settings.data_length:
            return False
        if any(holder.leases for holder in self.data.unnamed.holders.values()):
            return False
        return not (self.data.totals.issued and self.account.num_merged)

    def announce(self, learner: Learner, reason: str) -> None:
        """Emits `LearnerChanged` with a learner's current state."""
        self.effects.append(LearnerChanged(*learner.identity, str(learner.state), reason))

    def round(self, global_step: int) -> Round | None:
        """The round of ``global_step`` if it is in flight."""
        for round_ in self.rounds:
            if round_.global_step == global_step:
                return round_
        return None

    def round_for(self, key: PushKey) -> Round | None:
        """The round that a push is for, or its stand-in if the push is early."""
        early = self.early.get(key.global_step)
        return early if early and key.learner_id in early.pending else self.round(key.global_step)

    @property
    def all_rounds(self) -> list[Round]:
        """The rounds in flight, and then the stand-ins of `early`."""
        return [*self.rounds, *self.early.values()]

    def is_in_last_sync(self, global_step: int) -> bool:
        """Whether no later round of the run merges the fragment of a global step."""
        return self.last_step is not None and global_step + self.num_fragments > self.last_step

    @property
    def max_in_flight(self) -> int:
        """The most rounds in flight: tau, unless the model has too few fragments for that."""
        return min(self.settings.overlap, max(self.num_fragments - 1, 1))

    def fragment_of(self, global_step: int) -> int:
        """The fragment of a global step: t mod P."""
        return global_step % self.num_fragments

    def due_fragments(self) -> tuple[int, ...]:
        """Fragments that learners are to copy at the next inner-step boundary, soonest first."""
        steps = [r.global_step for r in self.rounds if r.collecting or r.wants_copies]
        newest = max(self.last_opened, self.committed)
        steps += range(newest + 1, newest + 1 + self.settings.overlap)
        last = self.last_step
        return tuple({self.fragment_of(t): t for t in steps if last is None or t <= last})


def new_state(
    settings: RunSettings, *, term: int, num_fragments: int, restored: Restored | None, now: float
) -> CoreState:
    """Returns the initial state, for a new run or one restored from a store."""
    roster = Roster()
    pace = Pace(settings, max(num_fragments, 1))
    state = CoreState(
        settings=settings,
        term=term,
        num_fragments=num_fragments,
        quorum=settings.quorum,
        roster=roster,
        account=Account(pace, roster),
        lineage=Lineage((), settings.retained_updates),
        pace=pace,
        length=RunLength(settings),
        scale=NormScale(settings.norm_bound_factor),
        quarantine=Quarantine(settings),
        links=SlowLinks(pace, roster),
        now=now,
    )
    if settings.data_mode == "leases":
        state.data = DataLeases(
            length=settings.data_length,
            lease_length=settings.data_lease_length,
            record=None if restored is None else restored.data,
        )
    if restored is not None:
        _restore_learners(state, restored)
        _restore_run(state, restored)
    return state


def _restore_learners(state: CoreState, restored: Restored) -> None:
    """Restores the roster, the account and the learners' positions in their leases.

    A drained learner stays drained. Any other is expected if it sent a heartbeat recently, and
    otherwise disconnected. A local step too large to continue from is reset to 0.
    """
    state.knows_members = restored.ages_s is not None
    ages_s = restored.ages_s or {}
    drains = {x.learner_id: x for x in restored.drains}
    for learner_id, incarnation in sorted(restored.incarnations.items()):
        local_step = restored.local_steps.get(learner_id, 0)
        is_expected = ages_s.get(learner_id, math.inf) < state.settings.heartbeat_timeout_s
        learner = Learner(
            learner_id=learner_id,
            incarnation=incarnation,
            shard=restored.shards[learner_id],
            last_seen_at=state.now - ages_s.get(learner_id, 0.0),
            state=LearnerState.EXPECTED if is_expected else LearnerState.DISCONNECTED,
        )
        learner.local_step = learner.asked_step = local_step if local_step <= MOST_STEPS else 0
        if (drain := drains.get(learner_id)) is not None:
            learner.drain = drain.reason
            learner.state = LearnerState.DRAINED if drain.has_left else learner.state
        state.roster.add(learner)
        state.account.restore(
            learner_id,
            restored.accounts.get(learner_id),
            trained=restored.tokens_processed.get(learner_id, 0),
            merged=restored.tokens_merged.get(learner_id, 0),
            local_step=local_step,
            global_step=restored.global_step,
        )
        if state.data is not None:
            state.data.restore_marks(learner_id, state.account.of(learner_id).marks)


def _restore_run(state: CoreState, restored: Restored) -> None:
    """Restores the run's position, and begins the claim period."""
    settings = state.settings
    state.quorum = restored.quorum
    state.extensions = restored.extensions
    state.last_opened = state.committed = restored.global_step
    state.first_step = restored.global_step + 1
    state.lineage.start(restored.versions)
    state.committed_term = max((version.term for version in restored.versions), default=0)
    state.inherited_tokens = restored.inherited_tokens
    state.length = RunLength(settings, restored.global_step, state.num_tokens)
    claims_s = restored.search_s + settings.heartbeat_timeout_s
    if (went_back := restored.data.went_back) is not None:
        state.account.restored_term = went_back.term
        if went_back.awaited:  # Their processes have yet to start.
            claims_s = max(claims_s, settings.startup_wait_s)
        # Scripts may change their shuffle seeds if no round has been merged since the restore.
        if state.data is not None and state.committed_term < went_back.term:
            state.data.seeds.reopen()
    state.claims_until = state.now + claims_s
    state.claimants = _claimants(restored, settings)


def _claimants(restored: Restored, settings: RunSettings) -> set[str] | None:
    """Learners that may hold data leases from an earlier term; None if unknown.

    Every lease holder is a member. No heartbeats were recorded after the previous leader stopped,
    so silence is measured from the newest heartbeat.
    """
    went_back = restored.data.went_back
    resumed = set(went_back.awaited) if went_back is not None else set()
    if restored.has_just_gone_back:
        return resumed
    ages_s = restored.ages_s
    if not ages_s:
        return None
    silent_s = min(ages_s.values()) + settings.heartbeat_timeout_s
    alive = {learner_id for learner_id, age_s in ages_s.items() if age_s < silent_s}
    holders = {lease.learner_id for source in restored.data.sources for lease in source.leases}
    return alive | resumed | (holders - ages_s.keys())
