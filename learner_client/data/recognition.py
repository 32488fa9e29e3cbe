"""Decides whether a loader has the data of a record, and at which place it continues.

See docs/checkpoints.md#resuming-data for the rule.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any, NamedTuple, Protocol

from learner_client.data import loaders
from learner_client.data.epochs import Epochs
from learner_client.data.record import EpochStart, Place


class Candidate(NamedTuple):
    """A recorded position at which a loader might continue.

    Attributes:
        start: the beginning of the recorded epoch.
        is_current: whether it fed the last step before this one. Only then is a loader that has
            changed, or that cannot be compared, likely to have the same data.
        is_inherited: whether the record is that of a branch's parent.
    """

    start: EpochStart
    place: Place
    is_current: bool
    is_inherited: bool


class Continuation(NamedTuple):
    """The place at which a loader continues. A ``doubt`` says why that is only a count."""

    place: Place
    doubt: str = ""


class Similarity(Protocol):
    """A guess about the loaders that can be neither verified nor ruled out."""

    def match_share(self, epochs: Epochs[Any], candidate: Candidate) -> Continuation | None:
        """Like `recognize`, for data that is divided anew."""

    def match_unverified(
        self, epochs: Epochs[Any], candidate: Candidate, *, has_grown: bool
    ) -> Continuation | None:
        """Judges a loader after a ``compare`` that has found no other samples."""

    def on_resumed(self, reader: Any, match: Continuation) -> None:  # noqa: ANN401 - a Reader
        """Takes each reader that continues at one of its matches."""


def is_alike(epochs: Epochs[Any], start: EpochStart) -> bool:
    """Whether a loader has the recorded classes, lengths and seeds."""
    return (start.loader, start.seeds) == (epochs.kind, epochs.seeds)


def is_dealt(epochs: Epochs[Any], start: EpochStart) -> bool:
    """Whether whole batches may be dealt out, so that rank 0 has the same first one at any size."""
    return loaders.has_own_batches(epochs.loader) or (start.size == 1 and not start.length)


def recognize(
    epochs: Epochs[Any], candidate: Candidate, similarity: Similarity | None
) -> Continuation | None:
    """Returns where a loader that has not begun continues, or None.

    Unless it is None, ``advance`` or ``give_up`` must follow. Without ``similarity``, only a loader
    that shows the recorded samples continues.
    """
    start, place, is_current, _ = candidate
    if not epochs.can_reach(place.epoch):
        return None
    if is_current and _is_divided_anew(epochs, start):
        if similarity is not None:
            return similarity.match_share(epochs, candidate)
        is_same_rank = start.share[0] == epochs.share[0] and start.loader == epochs.kind
        if not is_same_rank or is_dealt(epochs, start):
            return None
    if not (is_alike(epochs, start) or (is_current and _may_be_same(epochs, start, place))):
        return None
    if start.seeds != epochs.seeds and not epochs.is_indexed:
        start = replace(start, draws={})  # The new seed may be how the script gets new samples.
    is_same = epochs.compare(start, place)
    has_grown = bool(is_same) and 0 < start.length < epochs.length and start.loader != epochs.kind
    if is_same and not has_grown:
        return Continuation(place)
    match = None
    if is_same is not False and similarity is not None:
        match = similarity.match_unverified(epochs, candidate, has_grown=has_grown)
    if match is None:
        epochs.give_up()
    return match


def _may_be_same(epochs: Epochs[Any], start: EpochStart, place: Place) -> bool:
    """Whether a loader with other classes, lengths or seeds is worth a look at its samples."""
    if any(isinstance(x, Iterator) for x in loaders.parts_of(epochs.loader)[1:]):
        return False  # The look would use them up.
    if start.seeds != epochs.seeds and 0 < start.length < place.num_samples + start.size:
        return False  # The epoch is over, and the script has seeded the next one.
    if start.loader == epochs.kind or start.length == epochs.length:
        return True
    # A script that positions its data makes it shorter.
    return start.loader.has_classes_of(epochs.kind) and 0 < start.length < epochs.length


def _is_divided_anew(epochs: Epochs[Any], start: EpochStart) -> bool:
    """Whether the same kind of loader serves another share, or a stream has other workers."""
    if not (start.share and start.loader.has_classes_of(epochs.kind)):
        return False
    return start.share != epochs.share or start.loader.num_workers != epochs.kind.num_workers
