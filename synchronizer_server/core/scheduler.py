"""Advances rounds through opening, quorum, grace window, pulling and commit.

The core calls `Scheduler.advance` after every event that may decide something. It applies the
transitions of `rounds` until none is possible. An undisturbed round goes through these steps:

1. It opens when its time has come, no other round collects, and fewer than tau are in flight.
2. It collects until K learners have reported a step that can serve it.
3. It waits for the others until the grace window ends, or until all have reported.
4. It pulls all that can serve it. The next round may now open, so the remaining steps overlap.
5. `PushHandler` accepts or drops each push. With K accepted, the shell gets `MergeRound`.
6. The shell answers with `RoundMerged`. Once all earlier rounds are published, the round settles
   the learners' work and data, and the shell gets `PersistRound`.
7. The shell answers with `RoundPersisted`, and the round is published.

A learner with a slow link is pulled early in step 4, for a later round; see `links`.

A round never gives up its global step, because that would leave a gap in the commits. If it loses
its quorum in step 3, or accepts too few in step 5, it goes back to step 2 and keeps what it has
accepted. Only the newest rounds are ever abandoned, when the run ends, the leader drains, or the
last sync is put off; see `length`.
"""

import statistics
from collections.abc import Collection
from dataclasses import replace

from decoupled_diloco.errors import Reason
from synchronizer_server.core import effects as fx
from synchronizer_server.core import events as ev
from synchronizer_server.core.damping import Damper
from synchronizer_server.core.pushes import PushHandler, dropped
from synchronizer_server.core.roster import Learner
from synchronizer_server.core.rounds import Pending, Round, RoundInput, RoundState
from synchronizer_server.core.spans import SpanPlanner
from synchronizer_server.core.state import CoreState


class Scheduler:
    """Decides what every round does next."""

    def __init__(self, state: CoreState, pushes: PushHandler) -> None:
        self.state = state
        self.pushes = pushes
        self.spans = SpanPlanner(state.pace)
        self._damper = Damper(state)
        self._absent_at = 0

    def advance(self, now: float) -> None:
        """Applies every transition that is possible at ``now``."""
        self._end_at_total_tokens()
        while self._advance_one(now):
            pass
        for round_ in self.state.rounds:
            if round_.is_overdue:
                self._ask_more(round_, now)
        self._complete()

    def _advance_one(self, now: float) -> bool:
        """Applies one transition, oldest round first. Returns False if none is possible."""
        state = self.state
        for round_ in state.rounds:
            if state.roll_backs and self._roll_back(round_, now):
                return True
            if round_.collecting or round_.pending:
                continue
            if round_.state is RoundState.PULLING:
                self._settle_pulling(round_)
                return True
            if self._in_turn(round_, now):
                self._prolong_last_sync(round_)
                round_.move(RoundInput.IN_TURN)
                round_.persisted_as = self._summary(round_)
                state.effects.append(fx.PersistRound(summary=round_.persisted_as))
                return True
        # Only the newest: abandoning an older one would leave a gap below what is committed.
        while state.draining and state.rounds and state.rounds[-1].collecting:
            state.rounds.pop().move(RoundInput.ABANDON)
        active = self._collecting_round()
        if active is None:
            return self._try_open(now)
        if state.shards_problem:
            # A push sent now could not be summed, so the round waits as if it had no quorum.
            if is_in_grace := active.state is RoundState.GRACE:
                active.move(RoundInput.QUORUM_LOST)
            return is_in_grace
        if active.state is RoundState.COLLECTING:
            return self._try_quorum(active, now)
        return self._try_end_grace(active, now)

    def _summary(self, round_: Round) -> fx.RoundSummary:
        """Builds the summary to persist, and settles the learners' work and data."""
        state = self.state
        # A retry after a failed write comes here again, and must not count the work twice.
        if round_.persisted_as is None:
            state.account.on_commit(round_, state.quarantine.is_held)
        summary = round_.summary(state.pace.step_s or 0.0)
        if state.data is not None:
            merged = (round_.persisted_as or summary).merged_data + state.data.settle(
                lambda learner_id: state.account.of(learner_id).coverage, state.num_fragments
            )
            summary = replace(summary, merged_data=merged, data_totals=state.data.totals)
            for learner in state.roster.recent():
                own = state.account.of(learner.learner_id)
                own.marks = state.data.mark_records(learner.learner_id, own.coverage)
        state.let_depart()
        return summary

    def _collecting_round(self) -> Round | None:
        """Returns the oldest collecting round, and suspends the later ones."""
        oldest = None
        for round_ in self.state.rounds:
            if not round_.collecting:
                continue
            if oldest is None:
                oldest = round_
            elif round_.state is not RoundState.SUSPENDED:
                # The earlier round had pulled when this one opened, but accepted too few. A step
                # serves the round that pulls it, so this one could take every step that the earlier
                # one needs, and yet could never commit before it.
                round_.move(RoundInput.EARLIER_COLLECTS)
        if oldest is not None and oldest.state is RoundState.SUSPENDED:
            oldest.move(RoundInput.RESUMED)
        return oldest

    # -- opening ---------------------------------------------------------------------------------

    def why_not_open(self, now: float) -> str | None:
        """Returns the wait reason that blocks the next round, or None if it may open."""
        state = self.state
        if not state.seeded:
            return "seed"
        if state.draining:
            return "draining"
        if state.last_step is not None and state.last_opened >= state.last_step:
            return "complete"
        if len(state.rounds) >= state.max_in_flight:
            return "in_flight"
        for round_ in state.rounds:
            if round_.collecting:
                return "collecting"
        if now < state.opens_at and not self._have_all_rested():
            return "pace"
        return None

    def _try_open(self, now: float) -> bool:
        state = self.state
        if self.why_not_open(now) is not None:
            return False
        state.last_opened += 1
        round_ = Round(
            global_step=state.last_opened,
            fragment=state.fragment_of(state.last_opened),
            opened_at=now,
            startup=not state.started,
        )
        state.started = state.started or round_.fragment not in state.roll_backs
        state.rounds.append(round_)
        state.opens_at = state.pace.next_opening(state.opens_at, now)
        self._send_schedule()
        return True

    def _send_schedule(self) -> None:
        self.state.effects.append(fx.SendSchedule(self.state.committed, self.state.due_fragments()))

    # -- quorum and grace ------------------------------------------------------------------------

    def candidates(self, round_: Round) -> list[Learner]:
        """Learners that can serve this round, and that it has not accepted yet.

        A learner that has just left quarantine is pulled by only one round at a time.
        """
        ready = [x for x in self.state.roster.taking_part() if x.can_serve(round_.global_step)]
        if not round_.accepted and self.state.quarantine.is_empty:
            return ready
        return [
            x for x in ready if x.learner_id not in round_.accepted and not self._is_being_probed(x)
        ]

    def _is_being_probed(self, learner: Learner) -> bool:
        return self.state.quarantine.probing(learner.learner_id) and any(
            learner.learner_id in r.pending for r in self.state.rounds
        )

    def absent(self, round_: Round) -> list[Learner]:
        """Participating learners that this round has not accepted and that cannot serve it yet."""
        return [
            x
            for x in self.state.roster.taking_part()
            if not x.can_serve(round_.global_step) and x.learner_id not in round_.accepted
        ]

    def on_quorum_set(self, event: ev.QuorumSet) -> None:
        """Sets K, also for the rounds in flight."""
        assert event.quorum >= 1, "checked where it was set"
        self.state.quorum = event.quorum

    def _has_quorum(self, round_: Round, num_learners: int) -> bool:
        """Whether so many suffice. Those that rest, and owe this round nothing, count too."""
        num_missing = self.state.quorum - num_learners
        if num_missing <= 0 or not num_learners:
            return num_missing <= 0
        return sum(x.rest is not None for x in self.absent(round_)) >= num_missing

    def _is_any_absent(self, round_: Round) -> bool:
        # Called after every report. Resuming the search makes a round cost M instead of M^2.
        learners = self.state.roster.taking_part()
        at = self._absent_at
        count = len(learners)
        for _ in learners:
            x = learners[at % count]
            is_absent = not x.can_serve(round_.global_step) and x.learner_id not in round_.accepted
            # Only a startup round waits for a learner that has not stepped yet. Otherwise one that
            # is still fetching its state would make every round wait out the whole window.
            if is_absent and x.rest is None and (x.stepped or round_.startup):
                self._absent_at = at % count
                return True
            at += 1
        return False

    def has_enough_reports(self) -> bool:
        """Whether the collecting round has its quorum or, in its grace window, all reports."""
        for round_ in self.state.rounds:
            if not round_.collecting:
                continue
            if self.state.shards_problem:
                return False
            if round_.state is RoundState.GRACE:
                return not self._is_any_absent(round_)
            return self._quorum_is_there(round_)
        return False

    def _try_quorum(self, round_: Round, now: float) -> bool:
        if not self._quorum_is_there(round_):
            return False
        pace = self.state.pace
        first = round_.quorum_at is None
        round_.startup = (round_.startup and first) or pace.step_s is None
        if first:
            round_.quorum_s = now - round_.opened_at
            # A startup round also waits for processes to start, which is not the fleet's pace.
            if not round_.startup:
                pace.observe_quorum(round_.quorum_s)
        round_.quorum_at = now
        startup_s = pace.startup_grace_s(self.state.committed)
        round_.grace_s = startup_s if round_.startup else pace.grace_s()
        round_.move(RoundInput.QUORUM_REACHED)
        return True

    def _quorum_is_there(self, round_: Round) -> bool:
        candidates = self.candidates(round_)
        if spared := self._spared(round_):
            candidates = [x for x in candidates if x.learner_id not in spared]
        if not self._has_quorum(round_, len(round_.accepted) + len(candidates)):
            return False
        # A quorum needs at least one fresh step. If spans alone could form it, the grace window
        # might end before any other learner has stepped.
        return bool(round_.accepted) or any(x.fresh or x.rest for x in candidates)

    def _spared(self, round_: Round) -> set[str]:
        """Ids of the learners with slow links, unless the others have kept this round waiting."""
        state = self.state
        if not state.links.slow or state.is_in_last_sync(round_.global_step):
            return set()
        at = round_.quorum_at if round_.state is RoundState.GRACE else None
        if (at or state.now) - round_.opened_at > state.pace.push_limit_s(None):
            return set()
        return state.links.spared(state.quorum, state.now)

    def _try_end_grace(self, round_: Round, now: float) -> bool:
        everybody = not self._is_any_absent(round_) and not self.missing_at_start(round_)
        may_wait = not round_.startup or self.state.length.may_wait(self.state.num_tokens)
        if not everybody and may_wait and now < round_.grace_until:
            return False
        if not self._quorum_is_there(round_):
            # A learner was lost in the grace window. Pull only once there is a quorum again.
            round_.move(RoundInput.QUORUM_LOST)
            return True
        if self._must_put_off(round_):
            self._put_off(round_, now)
        else:
            self._ask(round_, self.candidates(round_), now)
        return True

    def missing_at_start(self, round_: Round) -> int:
        """How many learners the very first round still waits for; 0 in all others.

        It waits for the previous leader's live learners if known, otherwise for the planned number.
        """
        state = self.state
        if not round_.startup or round_.global_step != state.first_step:
            return 0
        if state.knows_members:
            return len(state.roster.expected())
        here = sum(x.live or x.state.has_left for x in state.roster)
        return max(state.settings.num_learners - here, 0)

    def _ask(self, round_: Round, candidates: list[Learner], now: float) -> None:
        spared = self._spared(round_)
        round_.move(RoundInput.GRACE_OVER)
        round_.grace_ended_at = now
        if not round_.live:  # not when a round pulls for a second time
            round_.measured_h = self._measure_h(round_)
            self.spans.on_round_pulled()
        self.pushes.adopt_early(round_, now)
        taken = {*round_.pending, *round_.accepted}
        others = [x for x in candidates if x.learner_id not in taken]
        self._pull(round_, others, now, spared)

    def _ask_more(self, round_: Round, now: float) -> None:
        """Pulls further learners into an overdue round that lacks its quorum.

        Pushes that the quorum needs are not dropped while they progress. Without this, one learner
        that progresses for ever would hold the round although others could complete it.
        """
        if len(round_.accepted) >= self.state.quorum:
            round_.wants_copies = False
        elif now >= round_.asks_more_at:
            round_.asks_more_at = now + self.state.pace.push_limit_s(None)
            others = [x for x in self.candidates(round_) if x.learner_id not in round_.pending]
            if others and not round_.wants_copies:
                round_.wants_copies = True
                self._send_schedule()
            if others:
                self._pull(round_, others, now)

    def _pull(
        self, round_: Round, candidates: list[Learner], now: float, spared: Collection[str] = ()
    ) -> None:
        state = self.state
        live = [x.learner_id for x in state.roster.taking_part()]
        round_.live = tuple(sorted({*live, *round_.live}) if round_.is_overdue else live)
        fragment = round_.fragment
        planned = [(x, round_.global_step) for x in candidates if x.learner_id not in spared]
        if slow := [x for x in candidates if x.learner_id in spared]:
            early = state.links.plan_early(slow, round_, state.all_rounds)
            planned += [(x, step) for x, step in early if not state.is_in_last_sync(step)]
        limits_s = {s: state.pace.push_limit_s(s) for s in {x.transfer_s for x in candidates}}
        for learner, step in planned:
            name = learner.learner_id
            incarnation = learner.incarnation
            limit_s = limits_s[learner.transfer_s]
            learner.span.on_pulled(round_.global_step, is_new_step=learner.fresh)
            learner.asked_step = learner.local_step
            if learner.rest is not None:
                learner.rest.owed.discard(fragment)
            if state.early:  # Its new push includes the steps of an early one.
                self.pushes.drop_early(name, fragment)
            target = round_
            if step != round_.global_step:
                stand_in = Round(global_step=step, fragment=fragment, opened_at=now, startup=False)
                target = state.early.setdefault(step, stand_in)
            pending = target.pending[name] = Pending(incarnation, now, limit_s, now + limit_s)
            pending.is_early = target is not round_
            pending.is_pulled_again = target.dropped.pop(name, None) is not None
            # If this round has dropped the learner before, its new push has the same key, and must
            # not get the earlier answer.
            self.pushes.forget((name, incarnation, step, fragment))
            state.effects.append(fx.SendPull(name, incarnation, step, fragment))

    def _measure_h(self, round_: Round) -> float | None:
        """Inner steps of the median live learner since this fragment's previous merge.

        For an even count, the faster of the middle two is used, as for the pace.
        """
        state = self.state
        before = state.steps_at_merge.get(round_.fragment, {})
        now = {x.learner_id: (x.incarnation, x.local_step) for x in state.roster.taking_part()}
        steps = [
            step - before[learner_id][1]
            for learner_id, (incarnation, step) in now.items()
            if learner_id in before and before[learner_id][0] == incarnation
        ]
        state.steps_at_merge[round_.fragment] = now
        return float(statistics.median_high(steps)) if steps else None

    # -- rollback ----------------------------------------------------------------------------------

    def on_roll_back(self, event: ev.RollBack) -> None:
        """Orders a rollback, which the fragment's next round carries out."""
        target = self.state.lineage.before(event.fragment)
        assert target is not None, "checked where it was ordered"
        self.state.roll_backs.setdefault(event.fragment, (target, event.reason))

    def _roll_back(self, round_: Round, now: float) -> bool:
        """Turns a round into a rollback of its fragment. Returns False if none applies.

        Acceptance is never undone, so a round that has accepted a push proceeds normally. The
        fragment's next round then does the rollback.
        """
        state = self.state
        free = round_.collecting or round_.state is RoundState.PULLING
        if round_.fragment not in state.roll_backs or round_.accepted or not free:
            return False
        target, reason = state.roll_backs.pop(round_.fragment)
        # Rounds of this fragment were published after the order, and have displaced the target.
        if not state.lineage.retains(round_.fragment, target):
            message = f"version {target} of fragment {round_.fragment} is no longer retained"
            state.effects.append(fx.RollBackFailed(fragment=round_.fragment, message=message))
            return True
        self.pushes.drop_early(fragment=round_.fragment)
        for learner_id in list(round_.pending):
            why = f"an operator is rolling back fragment {round_.fragment}: {reason}"
            self.pushes.drop(round_, learner_id, dropped(Reason.ROLLED_BACK, why))
        self._measure_h(round_)
        round_.move(RoundInput.ROLL_BACK)
        round_.rolled_back = reason
        round_.grace_ended_at = now
        self._send_schedule()  # It has the learners give up the work that builds on the damage.
        state.effects.append(fx.MergeRound(round_.global_step, round_.fragment, target))
        return True

    # -- pulling, merging, committing ------------------------------------------------------------

    def _settle_pulling(self, round_: Round) -> None:
        # One bad step, or one freeze, must not fail in every round of its span.
        for learner_id, reason in round_.dropped.items():
            if reason is not Reason.NOT_READY:
                self.state.roster[learner_id].span.end()
        num_excused = self.pushes.review_norms(round_)
        if self._has_quorum(round_, len(round_.accepted) + num_excused):
            round_.move(RoundInput.FULL)
            self.state.links.on_full(round_)
            round_.damping = self._damper.on_full(round_)
            self.state.effects.append(fx.MergeRound(round_.global_step, round_.fragment))
        else:
            # The accepted pushes stay in the sum. The schedule asks for this fragment again.
            round_.move(RoundInput.TOO_FEW_ACCEPTED)
            self._send_schedule()

    def on_sum_lost(self, event: ev.SumLost) -> None:
        """Empties a round so that it collects again. An abandoned round stays abandoned."""
        if (early := self.state.early.get(event.global_step)) is not None:
            self.pushes.take_back(early)
        if (round_ := self.state.round(event.global_step)) is not None:
            self.pushes.take_back(round_)
            # With no push pending or accepted, a pulling round collects again at `advance`.
            if round_.state is RoundState.MERGING:
                round_.move(RoundInput.SUM_LOST)

    def on_merged(self, event: ev.RoundMerged) -> None:
        """Records the result of a round's outer step."""
        round_ = self._in_flight(event.global_step)
        round_.version = event.version
        round_.move(RoundInput.MERGED)

    def on_held(self, event: ev.RoundHeld) -> None:
        """Records why a persisted round or seed is not published yet."""
        self.state.held = (event.reason, event.detail)

    def on_persisted(self, event: ev.RoundPersisted) -> None:
        """Publishes a round that has been persisted."""
        state = self.state
        state.held = ("", "")
        round_ = self._in_flight(event.global_step)
        round_.move(RoundInput.PERSISTED)
        assert round_.version is not None, "merged before persisted"
        assert round_.persisted_as is not None, "persisting when persisted"
        state.rounds.remove(round_)
        state.early.pop(round_.global_step, None)  # A rollback has left it empty.
        state.committed = round_.global_step
        was_spent = state.progress.is_spent
        state.length.on_published(state.num_tokens, state.num_fragments)
        if not was_spent:
            self._await_rest(state.now)
        sync_s = state.now - round_.grace_ended_at
        if round_.rolled_back:
            state.lineage.restart(round_.fragment, round_.version)
        else:
            state.lineage.advance(round_.fragment, round_.version)
            state.pace.observe_sync(sync_s)
        state.effects.append(fx.PublishRound(summary=round_.persisted_as, sync_s=sync_s))
        self._send_schedule()

    def on_persist_failed(self, event: ev.PersistFailed) -> None:
        """Schedules a retry for a round or a seed that could not be persisted."""
        retry_at = self.state.now + event.retry_after_s
        if event.global_step == 0:
            self.state.seed_retry_at = retry_at
            return
        round_ = self._in_flight(event.global_step)
        round_.retry_at = retry_at
        round_.move(RoundInput.PERSIST_FAILED)

    def _in_flight(self, global_step: int) -> Round:
        round_ = self.state.round(global_step)
        assert round_ is not None, f"round {global_step} is not in flight"
        return round_

    def _in_turn(self, round_: Round, now: float) -> bool:
        """Rounds commit in order of t: only the oldest in flight is persisted."""
        return (
            round_.state is RoundState.MERGED
            and round_ is self.state.rounds[0]
            and now >= round_.retry_at
        )

    # -- completion --------------------------------------------------------------------------------

    def _end_at_total_tokens(self) -> None:
        """Chooses the last round once the run's tokens are trained, and abandons later ones."""
        state = self.state
        if state.last_step is not None or not 0 < state.settings.total_tokens <= state.num_tokens:
            return
        soonest = state.committed + 1
        for round_ in state.rounds:
            if round_.persisted_as is not None:  # Its record may have too few tokens.
                soonest = round_.global_step + 1
            elif round_.accepted or not round_.collecting:
                soonest = round_.global_step
        will_any_rest = any(x.rests_at_budget for x in state.roster.taking_part())
        has_last_sync = will_any_rest and state.settings.rests_at_budget
        last_step = state.length.end_at(
            soonest, state.num_tokens, state.num_fragments, has_last_sync=has_last_sync
        )
        while state.rounds and state.rounds[-1].global_step > last_step:
            state.rounds.pop().move(RoundInput.ABANDON)

    def _must_put_off(self, round_: Round) -> bool:
        """Whether a round begins the last sync of ``total_global_steps`` while training goes on."""
        state = self.state
        return (
            state.length.paced_step < state.settings.total_global_steps
            and state.is_in_last_sync(round_.global_step)
            and state.settings.rests_at_budget
            and not round_.live  # It has pulled before.
            and any(x.rests_at_budget for x in state.roster.taking_part())
        )

    def _put_off(self, round_: Round, now: float) -> None:
        """Counts the steps that a round would pull as a global step, and reopens it later."""
        state = self.state
        length = state.length
        step = round_.global_step
        for learner in self.candidates(round_):
            learner.span.on_put_off(step, is_new_step=learner.fresh)
            learner.asked_step = learner.local_step
        state.rounds.pop().move(RoundInput.ABANDON)
        state.last_opened -= 1
        length.paced_step = max(length.paced_step + 1, step)
        self._await_rest(now)
        self._send_schedule()

    def _due_to_rest(self) -> list[Learner]:
        """The learners that come to rest at the end of their step, because the budget is spent."""
        state = self.state
        if not (state.progress.is_spent and state.settings.rests_at_budget):
            return []
        return [x for x in state.roster.taking_part() if x.rests_at_budget and x.stepped]

    def _await_rest(self, now: float) -> None:
        """Holds back the rounds that have not pulled yet, which would miss the last steps."""
        state = self.state
        if not (learners := self._due_to_rest()):
            return
        if state.rounds and state.rounds[-1].collecting and not state.rounds[-1].live:
            state.rounds.pop().move(RoundInput.ABANDON)
            state.last_opened -= 1
        state.opens_at = now + state.pace.push_limit_s(max(x.step_s or 0.0 for x in learners))

    def _have_all_rested(self) -> bool:
        """Whether the last sync has no step left to wait for."""
        learners = self._due_to_rest()
        return bool(learners) and all(x.rest is not None for x in learners)

    def _prolong_last_sync(self, round_: Round) -> None:
        """Adds a round after the last, if a learner that rests at the budget has work for it."""
        state = self.state
        if round_.global_step == state.last_step:
            fragment = state.fragment_of(round_.global_step + 1)
            if any(x.owes(fragment) for x in state.roster.taking_part()):
                state.length.add_round()

    def on_drain_started(self, _: ev.DrainStarted) -> None:
        """Lets no further round open."""
        self.state.draining = True

    def _complete(self) -> None:
        state = self.state
        if state.complete or state.rounds or state.seed_persisting:
            return
        if not state.finished and not state.draining:
            return
        state.complete = True
        self.pushes.drop_early()
        if state.finished:
            state.effects.append(fx.SendStop(global_step=state.committed))
        state.effects.append(fx.Completed(global_step=state.committed))

    def deadlines(self, now: float) -> list[float]:
        """Times at which a round may advance without an event, seconds."""
        state = self.state
        times = []
        if now < state.opens_at and self.why_not_open(now) == "pace":
            times.append(state.opens_at)
        for round_ in state.all_rounds:
            if round_.state is RoundState.GRACE:
                times.append(round_.grace_until)
            elif round_.state is RoundState.MERGED and round_ is state.rounds[0]:
                times.append(round_.retry_at)
            if round_.pending:
                times.append(min([pending.late_at for pending in round_.pending.values()]))
            if round_.is_overdue and not round_.collecting and len(round_.accepted) < state.quorum:
                times.append(round_.asks_more_at)
        return times
