"""Decides which pushes are staged, accepted, dropped or refused.

The scheduler's pull makes a learner *pending* in a round. Its push then goes through these steps:

1. `PushHandler.on_opened` checks the header, and lets the shell receive the bytes.
2. `PushHandler.on_progressed` and `PushHandler.on_held` move its deadline; see `push_deadlines`.
3. The shell validates the complete push. `PushHandler.on_staged` then checks its norm, clamps its
   counters, and accepts it. Behind a relay, it is only weighed here, and accepted together with
   the site's other pushes in `PushHandler.on_sum_staged`.

An early push, which `links` explains, waits before step 3 until `PushHandler.adopt_early`.

At any point before that, the learner can be taken out of the round. A *dropped* push was valid but
is not wanted, and a *refused* one was wrong. Neither affects a sum, because the shell accumulates a
push only after it is accepted.

Pushes use other connections than pulls and reports, and learners resend them. An event may thus
arrive late, twice, or after its round has ended. The first answer for each key is remembered and
repeated, so that the learner and the leader agree on which steps are merged.
"""

from collections import OrderedDict
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from decoupled_diloco.errors import Reason
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core import effects as fx
from synchronizer_server.core import events as ev
from synchronizer_server.core.effects import Outcome
from synchronizer_server.core.events import PushKey
from synchronizer_server.core.lineage import Ancestry
from synchronizer_server.core.push_deadlines import Deadline, PushDeadlines
from synchronizer_server.core.records import ContributionRecord
from synchronizer_server.core.roster import Learner
from synchronizer_server.core.rounds import Pending, Round
from synchronizer_server.core.state import CoreState
from synchronizer_server.core.weights import (
    Weighed,
    credible,
    is_plainly_credible,
    weight_of,
    why_impossible,
)

_MAX_ANSWERS: Final = 4096
_STALLED_STEPS: Final = 4


_Key = tuple[str, Incarnation, int, int]
"""A `PushKey`, or the plain tuple that equals it and is cheaper to make."""


class PushVerdict(NamedTuple):
    """The answer to a push that is not accepted now."""

    outcome: Outcome
    reason: Reason
    message: str


_ACCEPTED_BEFORE: Final = PushVerdict(
    Outcome.ACCEPTED, Reason.DUPLICATE, "this push was accepted before"
)


SUM_LOST: Final = PushVerdict(
    Outcome.DROPPED, Reason.UNAVAILABLE, "a shard was lost; the round will pull again"
)


def dropped(reason: Reason, message: str) -> PushVerdict:
    """Returns the verdict for a push that is valid but not merged."""
    return PushVerdict(Outcome.DROPPED, reason, message)


def _refused(reason: Reason, message: str) -> PushVerdict:
    return PushVerdict(Outcome.REFUSED, reason, message)


@dataclass(slots=True)
class PushHandler:
    """Handles all push events, and remembers the first answer for each key."""

    state: CoreState
    _answers: OrderedDict[_Key, PushVerdict] = field(default_factory=OrderedDict)

    def on_opened(self, event: ev.PushOpened) -> bool:
        """Handles a header. Returns True if the push is staged, False if it is answered."""
        key = event.key
        if (first := self._answers.get(key)) is not None:
            # The learner has lost our answer, or we dropped it before its header arrived.
            self.settle(key, first)
            return False
        round_, pending = self._find_pending(key)
        verdict = self._check(event, round_)
        if round_ is None or pending is None:
            self.settle(key, verdict or self._not_wanted(key))
            return False
        if verdict is not None:
            self.drop(round_, key.learner_id, verdict)
            return False
        if pending.header is not None and pending.header != event:
            # The staged bytes could belong to either push, so neither is merged.
            message = "another push of the same round is open; send one and wait for its answer"
            # A learner that was pulled twice sends two pushes through no fault of its own.
            remove = self._take_out if pending.is_pulled_again else self.drop
            remove(round_, key.learner_id, _refused(Reason.MALFORMED, message))
            return False
        # Sending the same header again is no progress, or retries could go on for ever.
        if pending.header is None:
            pending.progressed_at = pending.staging_since = self.state.now
        pending.header = event
        self.state.effects.append(fx.StagePush(key))
        return True

    def on_held(self, event: ev.PushHeld) -> None:
        """Stops or restarts the clock of a push."""
        round_, pending = self._find_pending(event.key)
        if round_ is None or pending is None or pending.header is None:
            return
        pending.hold(event.cause, self.state.now)
        if event.cause == ev.WAIT_FOR_ROUND:
            self._on_arrived(round_, event.key.learner_id, pending)
        is_blocked = event.cause == ev.WAIT_FOR_ROOM and self.state.early and not pending.is_early
        if is_blocked and PushDeadlines(self.state).room_wanted_since() is not None:
            self.drop_early()  # They would keep their room until rounds that wait behind this one.

    def _on_arrived(self, round_: Round, learner_id: str, pending: Pending) -> None:
        if pending.is_early and not pending.has_arrived:
            pending.has_arrived = True
            pending.late_at = self.state.now + self.state.settings.push_timeout_s
            self.state.links.on_arrived(round_, learner_id, pending, self.state.now)

    def adopt_early(self, round_: Round, now: float) -> None:
        """Gives a round that pulls its early pushes, and accepts those that have arrived."""
        early = self.state.early.pop(round_.global_step, None)
        for name, pending in () if early is None else early.pending.items():
            round_.pending[name] = pending
            limit_s = pending.took_s(now) + self.state.links.on_time_s
            pending.limit_s = min(limit_s, self.state.settings.push_timeout_s)
            pending.late_at = now + self.state.links.on_time_s
            # The fragment has changed since the header was checked.
            if pending.header and (verdict := self._check_base(pending.header)):
                self._take_out(round_, name, verdict)
            elif pending.staged is not None:
                self.on_staged(pending.staged, self.state.roster.find(name))

    def drop_early(self, learner_id: str | None = None, fragment: int | None = None) -> None:
        """Drops the early pushes of a learner and of a fragment. None stands for all."""
        verdict = dropped(Reason.TOO_LATE, "its round no longer wants it")
        for early in self.state.early.values():
            for name in list(early.pending) if fragment in (None, early.fragment) else ():
                if learner_id in (None, name):
                    self._take_out(early, name, verdict)

    def on_progressed(self, event: ev.PushPreparing | ev.PushProgressed) -> None:
        """Records that the learner works on its push. After the header, only bytes are progress."""
        _, pending = self._find_pending(event.key)
        if pending is None:
            return
        if isinstance(event, ev.PushPreparing):
            if pending.header is None:
                pending.was_preparing = True
                pending.progressed_at = self.state.now
        # A push that is sent again starts at 0, and progresses only beyond its earlier attempt.
        elif pending.header is not None and event.staged_bytes > pending.staged_bytes:
            pending.staged_bytes = event.staged_bytes
            pending.progressed_at = self.state.now

    def on_staged(self, event: ev.PushStaged | ev.PushRelayed, sender: Learner | None) -> bool:
        """Accepts or refuses a push that is complete and valid. A relayed push is only weighed.

        Returns True if it is accepted and its round still waits for other pushes.
        """
        key = event.key
        if key in self._answers:
            return False  # It was dropped during its validation, or a second copy has completed.
        round_, pending = self._find_pending(key)
        if round_ is None or pending is None or sender is None:
            self.settle(key, self._not_wanted(key))
            return False
        if pending.header is None:
            return False  # an earlier push, answered before the learner was pulled again
        if type(event) is ev.PushStaged and round_ is self.state.early.get(key.global_step):
            pending.staged = event
            self.on_held(ev.PushHeld(key, ev.WAIT_FOR_ROUND))
            return False
        scale = self.state.scale
        num_steps = pending.header.num_steps
        scale.note_latest(key.fragment, key.learner_id, event.norm, num_steps)
        bound = scale.find_exceeded(key.fragment, event.norm, num_steps)
        if bound is not None and not self._is_shared(round_, key.learner_id):
            message = (
                f"norm {event.norm:.6g} of the outer gradient is above {bound:.6g}, "
                f"{self.state.settings.norm_bound_factor:g} times the usual norm for fragment "
                f"{key.fragment}; look at the learner's loss and inner learning rate, or raise "
                "norm_bound_factor"
            )
            # The others may be about to jump too. `review_norms` decides if this is a failure.
            round_.above_bound.add(key.learner_id)
            self._take_out(round_, key.learner_id, _refused(Reason.NORM_BOUND, message))
            return False
        header = self._clamp_counters(pending.header, sender)
        weighed = self._weigh(header, event.norm)
        if type(event) is ev.PushRelayed:
            pending.weighed = weighed
            return False
        # The base check still holds, because only this round can change the fragment.
        self._accept(round_, sender, weighed)
        return bool(round_.pending)

    def _weigh(self, header: ev.PushOpened, norm: float) -> Weighed:
        run = self.state.settings
        weight = weight_of(header, run.weighting)
        if run.merge == "rescaled":
            fragment = header.key.fragment
            weight *= self.state.scale.trust_in(fragment, norm, header.num_steps, run.sync_interval)
        return Weighed(header, norm, weight)

    def on_sum_staged(self, event: ev.SumStaged) -> None:
        """Accepts the pushes in a sum, unless one of them has been dropped since it was weighed."""
        pushes = []
        for key in event.keys:
            round_, pending = self._find_pending(key)
            sender = self.state.roster.current(key.learner_id, key.incarnation)
            # A push that was dropped meanwhile is part of the sum, and cannot be taken out of it.
            if round_ is None or pending is None or pending.weighed is None or sender is None:
                return
            pushes.append((round_, sender, pending.weighed))
        for push in pushes:
            self._accept(*push)

    def review_norms(self, round_: Round) -> int:
        """Counts a failure for each refused norm that the rest of the round did not share.

        Called when all learners that were asked have answered. A round that accepted nothing has
        no evidence against any of them.

        Returns:
            How many contributions the round may fall short of the quorum. Suppose one learner's
            norm jumps a step before its peers' norms do. The peers are already accepted and are not
            pulled again, so this round would refuse that learner forever. If no other learner can
            replace it, the round merges without it.
        """
        refused = sorted(round_.above_bound - round_.accepted.keys())
        round_.above_bound.clear()
        if not refused or not round_.accepted:
            return 0
        state = self.state
        outvoted = [x for x in refused if not self._is_shared(round_, x)]
        num_excused = sum(not state.scale.is_outlier(x) for x in outvoted)
        able = {*self._voters(), *round_.accepted}.difference(outvoted)
        for learner_id in outvoted:
            state.scale.note_outvoted(learner_id)
            self._count_failure(learner_id, Reason.NORM_BOUND)
        return num_excused if len(able) < state.quorum else 0

    def _is_shared(self, round_: Round, learner_id: str) -> bool:
        voters = {*self._voters(), *round_.accepted}
        return self.state.scale.is_shared(round_.fragment, learner_id, voters)

    def _voters(self) -> list[str]:
        """Participating learners that still step. A stalled one must not hold the bound down."""
        state = self.state
        return [
            x.learner_id
            for x in state.roster.taking_part()
            if x.reported_at is not None
            and state.now - x.reported_at
            <= max(state.settings.push_timeout_s, _STALLED_STEPS * (x.step_s or 0.0))
        ]

    def on_failed(self, event: ev.PushFailed) -> None:
        """Handles a push that was invalid or did not arrive."""
        # One copy of a push can fail after another was accepted, and the first answer stands.
        if event.key in self._answers:
            return
        make = _refused if event.refused else dropped
        verdict = make(event.reason, event.message)
        round_, pending = self._find_pending(event.key)
        if round_ is None or pending is None:
            self.settle(event.key, verdict)
        else:
            self.drop(round_, event.key.learner_id, verdict)

    def on_declined(self, event: ev.PullDeclined) -> None:
        """Handles a learner that has nothing to push in this round."""
        fragment = event.global_step % max(self.state.num_fragments, 1)
        key = PushKey(event.learner_id, event.incarnation, event.global_step, fragment)
        round_, pending = self._find_pending(key)
        if round_ is not None and pending is not None:
            self.drop(round_, event.learner_id, dropped(event.reason, "the learner declined"))

    def drop_late(self, now: float) -> None:
        """Drops every push that has missed its deadline, and updates the other deadlines."""
        deadlines = PushDeadlines(self.state)
        for round_ in self.state.all_rounds:
            if not round_.is_overdue and all(now < x.late_at for x in round_.pending.values()):
                continue
            round_.is_overdue = True
            has_turn_ended = False
            for learner_id, deadline in deadlines.of_round(round_).items():
                if now < deadline.at:
                    round_.pending[learner_id].late_at = deadline.at
                    continue
                has_turn_ended |= deadline.ends_turn
                # Until some push has completed, a long turn may only mean that the model is large.
                is_excused = deadline.ends_turn and deadlines.usual_transfer_s() is None
                self._drop_late(round_, learner_id, deadline, is_excused=is_excused)
            round_.num_turns_ended += has_turn_ended

    def _drop_late(
        self, round_: Round, learner_id: str, deadline: Deadline, *, is_excused: bool
    ) -> None:
        pending = round_.pending[learner_id]
        has_progressed = pending.staged_bytes > 0 or pending.was_preparing
        learner = self.state.roster.current(learner_id, pending.incarnation)
        if learner is not None and pending.progressed_at is not None:
            # Allow more time in the next round. Otherwise a slow learner could never complete a
            # push and be measured. Even its first chunk may take longer than the limit.
            learner.transfer_s = max(learner.transfer_s or 0.0, pending.limit_s)
        if len(round_.accepted) >= self.state.quorum:
            self.state.links.on_late(learner_id, pending, self.state.now)
        reason = Reason.TOO_LATE if has_progressed else Reason.NO_PROGRESS
        remove = self._take_out if is_excused or pending.is_early else self.drop
        remove(round_, learner_id, dropped(reason, deadline.message))

    def drop_learner(self, learner_id: str, reason: Reason, message: str) -> None:
        """Drops a learner from every round in which it is pending."""
        for round_ in self.state.all_rounds:
            if learner_id in round_.pending:
                self.drop(round_, learner_id, dropped(reason, message))

    def take_back(self, round_: Round) -> None:
        """Drops all learners from a round whose sum is lost, so they can push again."""
        step = round_.global_step
        fragment = round_.fragment
        for learner_id in list(round_.pending):
            self.drop(round_, learner_id, SUM_LOST)
        published = self.state.lineage.current(fragment).global_step
        for learner_id, push in round_.accepted.items():
            learner = self.state.roster[learner_id]
            learner.num_accepted = max(learner.num_accepted - 1, 0)
            learner.merged_steps[fragment] = push.local_step - push.num_steps
            # Its base includes all its earlier contributions, or it would have been refused.
            contributed = min(push.base.global_step, published)
            self.state.lineage.contribute(fragment, learner_id, contributed)
            round_.dropped[learner_id] = SUM_LOST.reason
            self._remember(PushKey(learner_id, push.incarnation, step, fragment), SUM_LOST)
        round_.accepted.clear()
        round_.transfers_s.clear()

    def drop(self, round_: Round, learner_id: str, verdict: PushVerdict) -> None:
        """Removes a learner from a round and answers its current or future push."""
        pending = self._take_out(round_, learner_id, verdict)
        learner = self.state.roster.current(learner_id, pending.incarnation)
        if learner is not None and self.state.quarantine.counts(verdict.reason, pending.limit_s):
            self._count_failure(learner_id, verdict.reason)

    def _take_out(self, round_: Round, learner_id: str, verdict: PushVerdict) -> Pending:
        pending = round_.drop(learner_id, verdict.reason)
        key = PushKey(learner_id, pending.incarnation, round_.global_step, round_.fragment)
        self.settle(key, verdict)
        return pending

    def _count_failure(self, learner_id: str, reason: Reason) -> None:
        quarantine = self.state.quarantine
        if (seconds := quarantine.failed(learner_id, self.state.now)) is not None:
            num_failures = quarantine.num_failures(learner_id)
            detail = f"{num_failures} pushes in a row failed, the last with {reason}"
            self._set_quarantine(learner_id, detail, seconds)

    def on_loss_judged(self, event: ev.LossJudged) -> None:
        """Quarantines a learner that harms its peers, or releases it for its trial."""
        if event.divergence:
            self.state.quarantine.hold(event.learner_id)
            self._set_quarantine(event.learner_id, f"{Reason.LOSS_DIVERGED}: {event.divergence}")
        elif self.state.quarantine.is_held(event.learner_id):
            self.state.quarantine.lift(event.learner_id)
            self._set_quarantine(event.learner_id, "")

    def release(self, now: float) -> None:
        """Ends every quarantine that has expired."""
        for learner_id in self.state.quarantine.release(now):
            self._set_quarantine(learner_id, "")

    def _set_quarantine(self, learner_id: str, detail: str, seconds: float = 0.0) -> None:
        """Stops pulling and awaiting a learner, or resumes both if ``detail`` is empty."""
        learner = self.state.roster[learner_id]
        self.state.roster.leave_out(learner, detail)
        self.state.effects.append(fx.QuarantineChanged(*learner.identity, detail, seconds))
        if detail:
            self.drop_learner(learner_id, Reason.QUARANTINED, detail)

    def settle(self, key: PushKey, verdict: PushVerdict) -> None:
        """Answers a push that is not accepted, counts it and remembers the answer."""
        first = key not in self._answers
        learner = self.state.roster.current(key.learner_id, key.incarnation)
        if first and learner is not None:
            learner.last_reason = str(verdict.reason)
            if verdict.outcome is Outcome.REFUSED:
                learner.num_refused += 1
            else:
                learner.num_dropped += 1
        known = self.state.roster.find(key.learner_id) is not None
        if first and known and verdict.reason is not Reason.STALE_TERM:
            # Only for known learners, so that unknown senders cannot fill the cache.
            self._remember(key, verdict)
        self.state.effects.append(fx.AnswerPush(key, *verdict))

    def _find_pending(self, key: PushKey) -> tuple[Round | None, Pending | None]:
        """Returns the push's round, and its entry there if the round still waits for it."""
        round_ = self.state.round_for(key)
        if round_ is None or (pending := round_.pending.get(key.learner_id)) is None:
            return round_, None
        wanted = pending.incarnation == key.incarnation and round_.fragment == key.fragment
        return round_, pending if wanted else None

    def forget(self, key: _Key) -> None:
        """Forgets an answer, because the learner is pulled again in the same round."""
        self._answers.pop(key, None)

    def _remember(self, key: PushKey, verdict: PushVerdict) -> None:
        self._answers[key] = verdict
        if len(self._answers) > _MAX_ANSWERS:
            self._answers.popitem(last=False)

    def _accept(self, round_: Round, learner: Learner, weighed: Weighed) -> None:
        header, norm, weight = weighed
        key = header.key
        state = self.state
        now = state.now
        name, incarnation, global_step, fragment = key
        pending = round_.pending.pop(name)
        if pending.is_early:
            self._on_arrived(round_, name, pending)
            learner.observe_transfer(pending.took_s(now))
        else:
            is_needed = len(round_.transfers_s) < state.quorum
            state.links.on_accepted(round_, name, pending, now, is_needed=is_needed)
            round_.transfers_s.append(now - pending.asked_at)
            learner.observe_transfer(now - pending.asked_at)
        round_.accepted[name] = ContributionRecord(
            name,
            incarnation,
            header.base,
            header.local_step,
            header.num_tokens,
            header.num_steps,
            weight,
        )
        round_.num_syncs[name] = 1 + header.num_missed
        learner.num_accepted += 1
        learner.merged_steps[fragment] = header.local_step
        state.scale.observe(fragment, name, norm, header.num_steps)
        state.quarantine.accepted(name)
        state.lineage.contribute(fragment, name, global_step)
        # The fragment's previous update may not have reached the learner when it made its copy.
        # A learner that keeps its steps pushes only those, and a shift would undo the others'.
        is_older = header.base.digest != state.lineage.current(fragment).digest
        rebase = is_older and not state.settings.keeps_delayed_steps
        self._remember(key, _ACCEPTED_BEFORE)
        state.effects.append(fx.AcceptPush(key, weight, rebase))

    def _clamp_counters(self, claimed: ev.PushOpened, learner: Learner) -> ev.PushOpened:
        """Returns the header with clamped counters, and reports when clamping starts."""
        state = self.state
        if is_plainly_credible(claimed, learner, state.roster.least_tokens_per_step()):
            learner.counters_cut = False
            return claimed
        header = credible(
            claimed, learner, state.roster.taking_part(), step_s=state.pace.step_s, now=state.now
        )
        cut = header != claimed
        if cut and not learner.counters_cut:
            learner.last_reason = str(Reason.BAD_COUNTERS)
            detail = (
                f"{Reason.BAD_COUNTERS}: claims {claimed.num_tokens} tokens in "
                f"{claimed.num_steps} steps at local step {claimed.local_step}; its reports allow "
                f"{header.num_tokens} in {header.num_steps} at {header.local_step}"
            )
            state.effects.append(fx.CountersCut(*learner.identity, detail))
        learner.counters_cut = cut
        return header

    def _check(self, event: ev.PushOpened, round_: Round | None) -> PushVerdict | None:
        """Returns why this push cannot be accepted, or None."""
        key = event.key
        state = self.state
        refusal = state.roster.why_not_current(key.learner_id, key.incarnation, state.term)
        if refusal is not None:
            return _refused(*refusal)
        if event.term != state.term:
            why = f"term {event.term} is over, the current term is {state.term}; join again"
            return _refused(Reason.STALE_TERM, why)
        if not 0 <= key.fragment < state.lineage.num_fragments:
            why = f"fragment {key.fragment} of {state.lineage.num_fragments}"
            return _refused(Reason.UNKNOWN_FRAGMENT, why)
        if round_ is None or key.learner_id not in round_.pending:
            return self._not_wanted(key)
        if round_.fragment != key.fragment:
            why = f"round {key.global_step} is for fragment {round_.fragment}, not {key.fragment}"
            return _refused(Reason.UNKNOWN_FRAGMENT, why)
        return _check_counters(event) or self._check_base(event)

    def _check_base(self, event: ev.PushOpened) -> PushVerdict | None:
        lineage = self.state.lineage
        key = event.key
        ours = lineage.current(key.fragment)
        if event.base.global_step != ours.global_step or event.base.digest != ours.digest:
            ancestry = lineage.ancestry_of(key.fragment, event.base)
            if ancestry is Ancestry.FOREIGN:
                why = f"base {event.base} is not an ancestor of the current version {ours}"
                return dropped(Reason.BASE_MISMATCH, why)
            is_ours = lineage.has_had(key.fragment, event.base, self.state.term)
            needs_values = not self.state.settings.keeps_delayed_steps
            if ancestry is Ancestry.STALE and (needs_values or not is_ours):
                why = f"base {event.base} is no longer retained; the current version is {ours}"
                return dropped(Reason.STALE_BASE, why)
        # A fragment can be pulled again before the learner has applied its previous update.
        if lineage.contributed_since(key.fragment, key.learner_id, event.base):
            why = f"local work since base {event.base} is already merged, wholly or in part"
            return _refused(Reason.ALREADY_MERGED, why)
        return None

    def _not_wanted(self, key: PushKey) -> PushVerdict:
        if self.state.lineage.is_in_round(key.fragment, key.learner_id, key.global_step):
            return _ACCEPTED_BEFORE  # The learner has been away for longer than answers are kept.
        step = key.global_step
        round_ = self.state.round(step)
        if (round_ is None or not round_.collecting) and 0 < step <= self.state.last_opened:
            return dropped(Reason.TOO_LATE, f"round {step} no longer waits for it")
        return _refused(Reason.NOT_ASKED, f"this push was not requested for round {step}")


def _check_counters(event: ev.PushOpened) -> PushVerdict | None:
    tokens = event.num_tokens
    steps = event.num_steps
    if steps == 0 or tokens == 0:
        return dropped(Reason.NOT_READY, "no tokens trained since the last update")
    if steps > event.local_step:
        why = f"{steps} steps are impossible at local step {event.local_step}"
    else:
        why = why_impossible(tokens, steps)
    return _refused(Reason.BAD_COUNTERS, why) if why else None
