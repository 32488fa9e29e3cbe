"""Decides whether a loader has the data of a recorded position, and where it continues.

Skipping into other data would leave samples out, and starting the same data anew would repeat some.
So the loader begins the recorded epoch again, and its first samples are compared with the recorded
checksums. If they can be neither verified nor ruled out, a loader that is likely the same
continues by count, with a *doubt* that becomes a warning.

A ``share`` is the index of a rank's part of the data, and the number of such parts in the run.

Each comparison is between a recorded `EpochStart` and the live loader's `Epochs`. ``start.loader``
and ``epochs.kind`` both hold classes and lengths. ``length`` is the samples per epoch, or 0 if that
is unknown, and ``size`` is the samples in the first batch.
"""

import math
from collections.abc import Iterator
from dataclasses import replace
from fractions import Fraction
from typing import Any, NamedTuple

import torch
from torch.utils.data import DataLoader

from learner_client.data.cursor import loader_parts
from learner_client.data.loaders import inspection
from learner_client.data.loaders.epochs import Epochs
from learner_client.data.record import EpochStart, LoaderPosition, Place


class Continuation(NamedTuple):
    """The place at which a loader continues. A ``doubt`` says why its data was not verified."""

    place: Place
    doubt: str = ""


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
    epochs: Epochs[Any], position: LoaderPosition, *, is_inherited: bool
) -> Continuation | None:
    """Returns the place at which to continue a loader that has not begun, or None.

    Unless the result is None, ``epochs.advance`` or ``epochs.give_up`` must follow. A position
    ``is_inherited`` if it is from the run of which this one is a branch.
    """
    start = position.start
    place = position.place
    # A loader that has changed, or cannot be compared, likely has only the last step's data.
    is_current = not position.is_idle
    if not epochs.can_reach(place.epoch):
        return None
    if is_current and _is_divided_anew(epochs, start):
        return _match_share(epochs, start, place, is_inherited=is_inherited)
    if not (is_alike(epochs, start) or (is_current and _may_be_same(epochs, start, place))):
        return None
    if start.seeds != epochs.seeds and not epochs.is_indexed:
        # The script may have changed the seed to get new samples, so do not replay the old shuffle.
        start = replace(start, draws={})
    is_same = epochs.compare(start, place)  # None if the samples cannot be compared.
    if is_same:
        has_grown = 0 < start.length < epochs.length and start.loader != epochs.kind
        return Continuation(place, "the data has grown" if has_grown else "")
    is_likely = epochs.is_indexed or (is_current and not is_inherited)
    if is_same is None and is_likely and start.loader == epochs.kind:
        return Continuation(place, "its samples cannot be compared with the recorded ones")
    epochs.give_up()
    return None


def _match_share(
    epochs: Epochs[Any], start: EpochStart, place: Place, *, is_inherited: bool
) -> Continuation | None:
    """Returns where a loader continues whose data is now divided differently, or None.

    The recorded count is scaled so that all ranks together skip as many samples as before. A
    loader whose length has changed by another ratio has other data.
    """
    doubt = "the data is divided among other learners, ranks or workers than before"
    ratio = Fraction(start.share[1], epochs.share[1])
    has_other_global = start.is_shuffled_globally and start.global_seed != torch.initial_seed()
    if start.share[0] != epochs.share[0] and (has_other_global or start.seeds != epochs.seeds):
        # An added rank must not repeat another's order.
        start = replace(start, draws={}, shuffle_seed=epochs.seeds[-1])
    if start.length == epochs.length:
        # A rank that reads whole global batches, or files of its own, has kept its samples.
        is_same = epochs.compare(start, place)
        if is_same and not may_deal_batches(epochs, start):
            return Continuation(place, doubt)
        epochs.give_up()
        may_be_same_data = is_same or (start.length and may_deal_batches(epochs, start))
        if is_inherited and not may_be_same_data:
            return None  # Branches often change their data.
        if start.length and not isinstance(epochs.loader, DataLoader):
            ratio = Fraction(1)  # Its length counts batches.
    elif abs(epochs.length - start.length * ratio) > (1 + ratio) * start.batch_size:
        return None
    place = place._replace(num_samples=math.floor(place.num_samples * ratio))
    epochs.compare(start, place, is_forced=True)
    return Continuation(place, doubt)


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
