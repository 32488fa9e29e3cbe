"""Finds the pieces of a fragment that all learners have frozen, so that they stop moving."""

from __future__ import annotations

from collections import defaultdict

from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core.events import PushKey
from synchronizer_server.core.roster import Roster
from synchronizer_server.core.rounds import Round


class FrozenPieces:
    """Keeps what each learner stated in its last accepted push of each fragment, for one term."""

    def __init__(self) -> None:
        self._stated: defaultdict[int, dict[str, tuple[Incarnation, frozenset[int]]]]
        self._stated = defaultdict(dict)

    def on_accepted(self, key: PushKey, frozen: frozenset[int]) -> None:
        """Records the indices of the pieces that a push states to be frozen."""
        self._stated[key.fragment][key.learner_id] = key.incarnation, frozen

    def of(self, round_: Round, roster: Roster) -> list[int]:
        """Returns the indices of the pieces that every learner has frozen, for a full round.

        For a live learner that misses the round, its last push is used. A learner that has not
        pushed yet is ignored. Otherwise the outer momentum would keep moving a frozen layer while
        that learner starts.
        """
        stated = self._stated[round_.fragment]
        sets = [stated[learner_id][1] for learner_id in round_.accepted]
        if not (sets and all(sets)):
            return []
        for learner in roster.taking_part():
            incarnation, frozen = stated.get(learner.learner_id, (None, frozenset()))
            if incarnation == learner.incarnation:
                sets.append(frozen)
        return sorted(frozenset.intersection(*sets))
