"""Decides once whether a run flattens its rounds, and holds the run to that.

The first round that knows the fleet's pace decides. Every record repeats the decision, so it
outlasts failovers, restarts and restores. Only a branch or another recipe decides anew. A run that
flattens takes plain steps only while that is impossible, as when its shards have lost each other.
"""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import Final

from decoupled_diloco.errors import Reason
from decoupled_diloco.layout import Layout
from decoupled_diloco.recipes import AUTO_RECIPE, FAST
from decoupled_diloco.settings import RunSettings
from synchronizer_server.capacity.flattening import FlatteningBudget, Hub
from synchronizer_server.leader.dependencies import Dependencies
from synchronizer_server.leader.fine_tuning import spares_flattening
from synchronizer_server.merge.flattening import may_skip_flattening

logger = logging.getLogger(__name__)

_PLAIN_STEPS: Final = "rounds take Nesterov's plain step, which learns less per token, because "


class Flattening:
    """Keeps the decision in the core's ``extensions``, from which the round records take it."""

    def __init__(self, deps: Dependencies) -> None:
        self._deps = deps
        self._budget: FlatteningBudget | None = None
        self._problem = ""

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
        """Returns what the hub lacked at the decision, if anything; None before the decision."""
        state = self._deps.core.state
        scope = f"{state.settings.run_id} {state.settings.recipe}"
        if state.extensions.flattening[0] != scope:
            if not (period_s := state.pace.opening_interval_s()):
                return None
            lack = budget.find_lack(hub, period_s)
            state.extensions = replace(state.extensions, flattening=(scope, lack))
            if not lack:
                logger.info("the hub can flatten, so the run does, however busy the hub gets")
        return state.extensions.flattening[1]
