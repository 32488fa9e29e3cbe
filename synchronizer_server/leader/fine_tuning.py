"""Decides whether a run is a fine-tuning, whose rounds the recipe ``auto`` does not flatten.

1. A term begins with the decision in its newest record. A branch thus begins with its parent's.
2. Until the run has committed a round of its own, each report and each data lease may change it. A
   new run is a fine-tuning if a learner finds its initial weights trained. A branch is one if it
   has only new data, and its schedule then begins at the branch.
3. From then on, every round record repeats the decision, so it reaches standbys and snapshots.
   Shards and tapes need not know it, because each round states whether it is flattened.
"""

import logging
from dataclasses import replace
from typing import Final

from decoupled_diloco.recipes import AUTO_RECIPE, RECIPES
from decoupled_diloco.settings import RunSettings
from synchronizer_server.core.state import CoreState
from synchronizer_server.store.stored_settings import trainer_values

logger = logging.getLogger(__name__)

_CORPUS_DIGITS: Final = 16


def is_flattening_open(run: RunSettings) -> bool:
    """Whether the operator has left it to the run to find out if flattening suits it."""
    has_own_optimizer = run.outer_optimizer == RECIPES[AUTO_RECIPE]["outer_optimizer"]
    return run.recipe == AUTO_RECIPE and has_own_optimizer


def spares_flattening(state: CoreState) -> bool:
    """Whether rounds take the plain step, because the recipe leaves that to a fine-tuning."""
    return is_flattening_open(state.settings) and state.extensions.fine_tuned_from > 0


class FineTuning:
    """Keeps the decision in the core's ``extensions``, from which the round records take it."""

    def __init__(self, state: CoreState) -> None:
        self._state = state
        self._first_round = 1
        self._inherited = 0
        self._is_claimed = False

    def begin(self, branch_step: int) -> None:
        """Begins the term of a run that has branched at this global step, or else at 0."""
        state = self._state
        self._first_round = branch_step + 1
        recorded = state.extensions
        # The shipped trainer builds its schedule before it leases data, and may not lease at all.
        corpus = str(trainer_values(state.settings.trainer_json).get("corpus_hash", ""))
        corpus = corpus[:_CORPUS_DIGITS]
        state.extensions = replace(recorded, corpus=corpus)
        self._is_claimed = recorded.fine_tuned_from == self._first_round
        self._inherited = 0 if self._is_claimed else recorded.fine_tuned_from
        if recorded.fine_tuned_from:
            self._log("as recorded")
        self.observe(is_claimed=bool(corpus) and recorded.corpus not in ("", corpus))

    @property
    def has_own_schedule(self) -> bool:
        """Whether this is a branch whose schedule begins anew because its data is new."""
        state = self._state
        is_open = self._first_round > 1 and state.settings.branch_schedule == "auto"
        return is_open and state.extensions.fine_tuned_from == self._first_round

    def settle(self, run: RunSettings) -> RunSettings:
        """Returns the settings for a joining learner, with the schedule that was decided."""
        return replace(run, branch_schedule="own") if self.has_own_schedule else run

    def observe(self, *, is_claimed: bool = False) -> None:
        """Renews the decision after a report or a lease, unless it is final.

        Args:
            is_claimed: whether a learner has found trained weights in a new run, or in a branch,
                data that it does not lease and that the parent has not read.
        """
        state = self._state
        if state.committed >= self._first_round:
            return
        self._is_claimed |= is_claimed
        trained, leased = self._list_sources()
        # If the parent has leased nothing, any source may hold the data that it read otherwise.
        has_new_leases = bool(trained and leased)
        # Learners lease at different times, so a later one may show that the parent's data goes on.
        is_new = (self._is_claimed or has_new_leases) and trained.isdisjoint(leased)
        before = state.extensions.fine_tuned_from
        first_round = self._first_round if is_new else self._inherited
        state.extensions = replace(state.extensions, fine_tuned_from=first_round)
        if is_new and first_round != before:
            self._log("as its data is new" if first_round > 1 else "as its model looks pretrained")
        elif first_round != before:
            logger.info("the branch also has data of its parent, so it continues that run")

    def _list_sources(self) -> tuple[set[str], set[str]]:
        """Returns the names of the sources that have merged samples, and of those on lease."""
        if (data := self._state.data) is None:
            return set(), set()
        trained = {name for name, samples in data.totals_by_source().items() if samples.merged}
        sources = data.sources.items()
        leased = {name for name, own in sources if any(map(own.has_leases, own.holders))}
        return trained, leased

    def _log(self, why: str) -> None:
        text = f"the run is a fine-tuning, {why}"
        if spares_flattening(self._state):
            text += "; its rounds are not flattened, unless you give --recipe fast"
        if self.has_own_schedule:
            text += "; its schedule begins at the branch, unless you give --branch-schedule parent"
        logger.info("%s", text)
