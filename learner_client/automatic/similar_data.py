"""Continues a loader by the recorded count, although its samples cannot be verified.

After a restart, a loader normally continues only if its first samples are the recorded ones. This
guess accepts more, and gives each match a *doubt*, which becomes a warning. A ``share`` is the
index of a rank's part of the data, and the number of such parts in the run. A candidate
``is_inherited`` if it was recorded in the run of which this one is a branch.
"""

from __future__ import annotations

import math
from dataclasses import replace
from fractions import Fraction
from typing import Any

import torch
from torch.utils.data import DataLoader

from decoupled_diloco.errors import Reason
from learner_client.data.loaders.draws import GLOBAL
from learner_client.data.loaders.epochs import Epochs
from learner_client.data.loaders.reader import Reader
from learner_client.data.loaders.recognition import Candidate, Continuation, may_deal_batches
from learner_client.data.record import EpochStart
from learner_client.services.script import Guess


class SimilarData(Guess):
    """Takes a loader that has grown, is divided anew or cannot be compared for the recorded one."""

    name = "similar_data"

    def on_join(self) -> None:
        """Lets the data position ask about the loaders that it cannot verify."""
        self.script.position.loaders.similarity = self

    def match_unverified(
        self, epochs: Epochs[Any], candidate: Candidate, *, has_grown: bool
    ) -> Continuation | None:
        """Matches a loader whose first samples do not contradict the record."""
        if has_grown:
            return Continuation(candidate.place, "the data has grown")
        is_likely = epochs.is_indexed or (candidate.is_current and not candidate.is_inherited)
        if is_likely and candidate.start.loader == epochs.kind:
            doubt = "its samples cannot be compared with the recorded ones"
            return Continuation(candidate.place, doubt)
        return None

    def match_share(self, epochs: Epochs[Any], candidate: Candidate) -> Continuation | None:
        """Returns where a loader continues whose data is now divided differently, or None.

        The recorded count is scaled so that all ranks together skip as many samples as before. A
        loader whose length has changed by another ratio has other data.
        """
        start = candidate.start
        place = candidate.place
        doubt = "the data is divided among other learners, ranks or workers than before"
        ratio = Fraction(start.share[1], epochs.share[1])
        if start.share[0] != epochs.share[0] and not _has_same_seeds(epochs, start):
            # An added rank must not repeat another's order.
            start = replace(start, draws={}, shuffle_seed=epochs.seeds[-1])
        if start.length == epochs.length:
            # A rank that reads whole global batches, or files of its own, has kept its samples.
            is_same = epochs.compare(start, place)
            if is_same and not may_deal_batches(epochs, start):
                return Continuation(place, doubt)
            epochs.give_up()
            may_be_same_data = is_same or (start.length and may_deal_batches(epochs, start))
            if candidate.is_inherited and not may_be_same_data:
                return None  # Branches often change their data.
            if start.length and not isinstance(epochs.loader, DataLoader):
                ratio = Fraction(1)  # Its length counts batches.
        elif abs(epochs.length - start.length * ratio) > (1 + ratio) * start.batch_size:
            return None
        place = place._replace(num_samples=math.floor(place.num_samples * ratio))
        epochs.compare(start, place, is_forced=True)
        return Continuation(place, doubt)

    def on_resumed(self, reader: Reader[Any], match: Continuation) -> None:
        """Warns that a loader has continued at one of this guess's matches."""
        self.warn(
            Reason.DATA_NOT_RESUMED,
            f"{reader.epochs.kind} continues by count, at sample {match.place.num_samples} of "
            f"epoch {match.place.epoch}, because {match.doubt}. If the order has changed, this "
            "epoch repeats some samples and leaves out others"
            + reader.filter_advice(". For new data or another place, pass start to batches()"),
        )


def _has_same_seeds(epochs: Epochs[Any], start: EpochStart) -> bool:
    """Whether every generator that shuffled the recorded epoch has the same seed now."""
    is_global = any(name in GLOBAL for name in start.draws)
    has_other_global = is_global and start.global_seed != torch.initial_seed()
    return start.seeds == epochs.seeds and not has_other_global
