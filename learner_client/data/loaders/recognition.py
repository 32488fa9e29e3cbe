"""Decides whether a loader has the data of a recorded position, and where it continues.

Skipping into other data would leave samples out, and starting the same data anew would repeat some.
So the loader begins the recorded epoch again, and its first samples are compared with the recorded
checksums. If they can be neither verified nor ruled out, only an optional `Similarity` lets the
loader continue.

A ``share`` is the index of a rank's part of the data, and the number of such parts in the run.

Each comparison is between a recorded `EpochStart` and the live loader's `Epochs`. ``start.loader``
and ``epochs.kind`` both hold classes and lengths. ``length`` is the samples per epoch, or 0 if that
is unknown, and ``size`` is the samples in the first batch.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any, NamedTuple, Protocol

from learner_client.data.cursor import loader_parts
from learner_client.data.loaders import inspection
from learner_client.data.loaders.epochs import Epochs
from learner_client.data.record import EpochStart, Place


class Candidate(NamedTuple):
    """A recorded position at which a loader might continue.

    Attributes:
        start: the beginning of the recorded epoch.
        is_current: whether its loader fed the last recorded step. Only then is a loader that has
            changed, or that cannot be compared, likely to have the same data.
        is_inherited: whether the record is from the run of which this one is a branch.
    """

    start: EpochStart
    place: Place
    is_current: bool
    is_inherited: bool


class Continuation(NamedTuple):
    """The place at which a loader continues. A ``doubt`` says why its data was not verified."""

    place: Place
    doubt: str = ""


class Similarity(Protocol):
    """A guess about the loaders that can be neither verified nor ruled out."""

    def match_share(self, epochs: Epochs[Any], candidate: Candidate) -> Continuation | None:
        """Like `recognize`, for data that is divided among other ranks or workers than before."""

    def match_unverified(
        self, epochs: Epochs[Any], candidate: Candidate, *, has_grown: bool
    ) -> Continuation | None:
        """Returns where to continue a loader that has grown or cannot be compared, or None."""

    def on_resumed(self, reader: Any, match: Continuation) -> None:  # noqa: ANN401 - a Reader
        """Runs after a reader has continued at a match with a ``doubt``."""


def is_alike(epochs: Epochs[Any], start: EpochStart) -> bool:
    """Whether a loader has the recorded classes, lengths and seeds."""
    return (start.loader, start.seeds) == (epochs.kind, epochs.seeds)


def may_deal_batches(epochs: Epochs[Any], start: EpochStart) -> bool:
    """Whether the ranks may take turns at whole batches.

    Rank 0 then has the same first batch with any number of ranks, so an equal first batch does not
    prove that the later ones are equal.
    """
    may_yield_whole_batches = start.size == 1 and not start.length  # A stream of unknown items.
    return inspection.has_own_batches(epochs.loader) or may_yield_whole_batches


def recognize(
    epochs: Epochs[Any], candidate: Candidate, similarity: Similarity | None
) -> Continuation | None:
    """Returns the place at which to continue a loader that has not begun, or None.

    Unless the result is None, ``epochs.advance`` or ``epochs.give_up`` must follow. Without
    ``similarity``, a loader continues only if its first samples match the record.
    """
    start, place, is_current, _ = candidate
    if not epochs.can_reach(place.epoch):
        return None
    if is_current and _is_divided_anew(epochs, start):
        if similarity is not None:
            return similarity.match_share(epochs, candidate)
        is_same_rank = start.share[0] == epochs.share[0] and start.loader == epochs.kind
        if not is_same_rank or may_deal_batches(epochs, start):
            return None
    if not (is_alike(epochs, start) or (is_current and _may_be_same(epochs, start, place))):
        return None
    if start.seeds != epochs.seeds and not epochs.is_indexed:
        # The script may have changed the seed to get new samples, so do not replay the old shuffle.
        start = replace(start, draws={})
    is_same = epochs.compare(start, place)  # None if the samples cannot be compared.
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
    """Whether to compare the samples of a loader whose classes, lengths or seeds have changed."""
    if any(isinstance(x, Iterator) for x in loader_parts(epochs.loader)[1:]):
        return False  # A comparison would use up samples of an iterator.
    if start.seeds != epochs.seeds and 0 < start.length < place.num_samples + start.size:
        return False  # The epoch is over, and the script has seeded the next one.
    if start.loader == epochs.kind or start.length == epochs.length:
        return True
    # Only longer data qualifies. If it is shorter, the script may have cut off the trained part.
    return start.loader.has_classes_of(epochs.kind) and 0 < start.length < epochs.length


def _is_divided_anew(epochs: Epochs[Any], start: EpochStart) -> bool:
    """Whether the same kind of loader serves another share, or a stream has other workers."""
    if not (start.share and start.loader.has_classes_of(epochs.kind)):
        return False
    return start.share != epochs.share or start.loader.num_workers != epochs.kind.num_workers
