"""Decides once whether a run flattens its rounds, and holds the run to that.

If one or two learners use Muon, the first round leaves the flattening to it. A larger fleet does so
only in a short run, and estimates its length at the end of the first sync. In all other cases, the
first round that knows the fleet's pace judges the hub. Every record repeats the decision, so it
outlasts failovers, restarts and restores. Only a branch, another recipe, or a short run that has
grown long decides anew. A run that flattens takes plain steps only while that is impossible, as
when its shards have lost each other.
"""

import logging
import math
from collections.abc import Callable
from dataclasses import replace
from typing import Final

from decoupled_diloco.errors import Reason
from decoupled_diloco.layout import Layout
from decoupled_diloco.recipes import AUTO_RECIPE, FAST, is_muon_enough
from decoupled_diloco.settings import RunSettings
from synchronizer_server.capacity.flattening import FlatteningBudget, Hub
from synchronizer_server.leader.fine_tuning import is_flattening_open, spares_flattening
from synchronizer_server.leader.term import LeaderTerm
from synchronizer_server.merge.flattening import may_skip_flattening

logger = logging.getLogger(__name__)

_PLAIN_STEPS: Final = "rounds take Nesterov's plain step, which learns less per token, because "
_BY_MUON: Final = "the learners used Muon"
"""Stands in the records in place of what the hub lacks, so the text must not change."""


class Flattening:
    """Keeps the decision in the core's ``extensions``, from which the round records take it.

    Args:
        count_samples: see `Meetings.count_samples`.
    """

    def __init__(self, term: LeaderTerm, count_samples: Callable[[], tuple[int, int]]) -> None:
        self._term = term
        self._count_samples = count_samples
        self._budget: FlatteningBudget | None = None
        self._problem = ""
        self._muon_claims: set[bool] = set()

    def on_step(self, *, uses_muon: bool) -> None:
        """Records what a report says about its learner's inner optimizer."""
        self._muon_claims.add(uses_muon)

    def estimate(self, layout: Layout, settings: RunSettings) -> None:
        """Estimates what flattening will cost. Call it in a runner, before the term's first round.

        With very many matrices this takes seconds, during which the lease must be renewed.
        """
        if may_skip_flattening(settings):
            shards = self._term.shards
            self._budget = FlatteningBudget(layout, settings, len(shards) if shards else 1)

    def skips(self, fragment: int, hub: Hub) -> bool:
        """Returns whether a round takes the plain step, and warns while rounds do."""
        term = self._term
        if not may_skip_flattening(term.settings):
            return False
        if spares_flattening(term.state):
            return True
        budget = self._budget
        assert budget is not None, "it was estimated when the layout became known"
        lack = self._decide(budget, hub)
        if lack == _BY_MUON:
            if self._problem != lack:
                self._problem = lack
                logger.info("Muon flattens the steps, so only --recipe fast would flatten rounds")
            return True
        if lack:
            other = FAST if term.settings.recipe == AUTO_RECIPE else AUTO_RECIPE
            problem = f"when the run began, {lack}. Resuming with --recipe {other} decides anew"
        else:
            problem = budget.find_obstacle(hub)
        if problem != self._problem:
            self._problem = problem
            term.warnings.set(Reason.FLATTENING_SKIPPED, "hub", problem and _PLAIN_STEPS + problem)
        return bool(problem) or (lack is None and budget.is_long(fragment, hub))

    def _decide(self, budget: FlatteningBudget, hub: Hub) -> str | None:
        """Returns what has ruled out flattening, if anything; None before the decision."""
        state = self._term.state
        scope = f"{state.settings.run_id} {state.settings.recipe}"
        decided_for, lack = state.extensions.flattening
        steps_so_far = state.committed * state.settings.sync_interval / state.num_fragments
        is_outdated = lack == _BY_MUON and not self._suits_muon(steps_so_far)
        if decided_for != scope or is_outdated:
            uses_muon = self._muon_claims == {True}
            is_in_first_sync = state.committed < state.num_fragments
            num_steps = math.inf if is_in_first_sync else self._estimate_length()
            if uses_muon and self._suits_muon(max(num_steps, steps_so_far)):
                lack = _BY_MUON
            elif uses_muon and is_in_first_sync and is_flattening_open(state.settings):
                return None
            elif period_s := state.pace.opening_interval_s():
                lack = budget.find_lack(hub, period_s)
            else:
                return None
            state.extensions = replace(state.extensions, flattening=(scope, lack))
            if not lack:
                logger.info("the hub can flatten, so the run does, however busy the hub gets")
        return lack

    def _suits_muon(self, num_steps: float) -> bool:
        run = self._term.settings
        return is_flattening_open(run) and is_muon_enough(run.num_learners, num_steps)

    def _estimate_length(self) -> float:
        """Returns the inner steps of the whole run, per planned learner; infinite if unknown."""
        state = self._term.state
        run = state.settings
        if run.total_global_steps:
            done = state.committed
            total = run.total_global_steps
        elif run.total_tokens:
            done = state.num_tokens
            total = run.total_tokens
        else:
            done, total = self._count_samples()
        num_steps = sum(x.local_step for x in state.roster) / run.num_learners
        return num_steps * total / done if done and total else math.inf
