"""Decides once whether a run flattens its rounds, and holds the run to that.

The first round decides if the recipe leaves the flattening to the learners' Muon. Otherwise the
first round that knows the fleet's pace judges the hub. Every record repeats the decision, so it
outlasts failovers, restarts and restores. Only a branch or another recipe decides anew. A run that
flattens takes plain steps only while that is impossible, as when its shards have lost each other.
"""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import Final

from decoupled_diloco.errors import Reason
from decoupled_diloco.layout import Layout
from decoupled_diloco.recipes import AUTO_RECIPE, FAST, MOST_MUON_LEARNERS
from decoupled_diloco.settings import RunSettings
from synchronizer_server.capacity.flattening import FlatteningBudget, Hub
from synchronizer_server.leader.dependencies import Dependencies
from synchronizer_server.leader.fine_tuning import is_flattening_open, spares_flattening
from synchronizer_server.merge.flattening import may_skip_flattening

logger = logging.getLogger(__name__)

_PLAIN_STEPS: Final = "rounds take Nesterov's plain step, which learns less per token, because "
_BY_MUON: Final = "the learners used Muon"
"""Stands in the records in place of what the hub lacks, so the text must not change."""


class Flattening:
    """Keeps the decision in the core's ``extensions``, from which the round records take it."""

    def __init__(self, deps: Dependencies) -> None:
        self._deps = deps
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
            shards = self._deps.shards
            self._budget = FlatteningBudget(layout, settings, len(shards) if shards else 1)

    def skips(self, fragment: int, hub: Hub) -> bool:
        """Returns whether a round takes the plain step, and warns while rounds do."""
        deps = self._deps
        if not may_skip_flattening(deps.settings):
            return False
        if spares_flattening(deps.core.state):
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
            other = FAST if deps.settings.recipe == AUTO_RECIPE else AUTO_RECIPE
            problem = f"when the run began, {lack}. Resuming with --recipe {other} decides anew"
        else:
            problem = budget.find_obstacle(hub)
        if problem != self._problem:
            self._problem = problem
            deps.warnings.set(Reason.FLATTENING_SKIPPED, "hub", problem and _PLAIN_STEPS + problem)
        return bool(problem) or (lack is None and budget.is_long(fragment, hub))

    def _decide(self, budget: FlatteningBudget, hub: Hub) -> str | None:
        """Returns what has ruled out flattening, if anything; None before the decision."""
        state = self._deps.core.state
        scope = f"{state.settings.run_id} {state.settings.recipe}"
        decided_for, lack = state.extensions.flattening
        is_overridden = lack == _BY_MUON and not is_flattening_open(state.settings)
        if decided_for != scope or is_overridden:
            if self._is_left_to_muon(state.settings):
                lack = _BY_MUON
            elif period_s := state.pace.opening_interval_s():
                lack = budget.find_lack(hub, period_s)
            else:
                return None
            state.extensions = replace(state.extensions, flattening=(scope, lack))
            if not lack:
                logger.info("the hub can flatten, so the run does, however busy the hub gets")
        return lack

    def _is_left_to_muon(self, run: RunSettings) -> bool:
        is_small = run.num_learners <= MOST_MUON_LEARNERS
        return is_flattening_open(run) and is_small and self._muon_claims == {True}
