"""Decides whether a loader has the data of a record, and at which place it continues.

See docs/resuming-data.md for the rule.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator
from dataclasses import replace
from fractions import Fraction
from typing import Any, NamedTuple

import torch
from torch.utils.data import DataLoader

from learner_client.data import loaders
from learner_client.data.draws import GLOBAL
from learner_client.data.epochs import Epochs
from learner_client.data.record import EpochStart, Place


class Match(NamedTuple):
    """The place at which a loader continues. A ``doubt`` says why that is only a count."""

    place: Place
    doubt: str = ""


def is_alike(epochs: Epochs[Any], start: EpochStart) -> bool:
    """Whether a loader has the recorded classes, lengths and seeds."""
    return (start.loader, start.seeds) == (epochs.description, epochs.seeds)


def recognize(
    epochs: Epochs[Any], start: EpochStart, place: Place, *, is_current: bool, is_inherited: bool
) -> Match | None:
    """Returns None for other data. Otherwise ``advance`` or ``give_up`` must follow.

    Args:
        epochs: the loader, which has not begun.
        start: the beginning of the recorded epoch.
        place: the recorded place.
        is_current: whether the record fed the last step before this one. Only then is a loader
            that has changed, or that cannot be compared, likely to have the same data.
        is_inherited: whether the record is that of a branch's parent.
    """
    if not epochs.can_reach(place.epoch):
        return None
    if is_current and _is_divided_anew(epochs, start):
        return _match_share(epochs, start, place, is_inherited=is_inherited)
    if not (is_alike(epochs, start) or (is_current and _may_be_same(epochs, start, place))):
        return None
    if start.seeds != epochs.seeds and not epochs.is_indexed:
        start = replace(start, draws={})  # The new seed may be how the script gets new samples.
    is_same = epochs.compare(start, place)
    if is_same:
        has_grown = 0 < start.length < epochs.length and start.loader != epochs.description
        return Match(place, "the data has grown" if has_grown else "")
    is_likely = epochs.is_indexed or (is_current and not is_inherited)
    if is_same is None and is_likely and start.loader == epochs.description:
        return Match(place, "its samples cannot be compared with the recorded ones")
    epochs.give_up()
    return None


def _may_be_same(epochs: Epochs[Any], start: EpochStart, place: Place) -> bool:
    """Whether a loader with other classes, lengths or seeds is worth a look at its samples."""
    if any(isinstance(x, Iterator) for x in loaders.parts_of(epochs.loader)[1:]):
        return False  # The look would use them up.
    if start.seeds != epochs.seeds and 0 < start.length < place.num_samples + start.size:
        return False  # The epoch is over, and the script has seeded the next one.
    if start.loader == epochs.description or start.length == epochs.length:
        return True
    # A script that positions its data makes it shorter.
    return _has_same_classes(epochs, start) and 0 < start.length < epochs.length


def _is_divided_anew(epochs: Epochs[Any], start: EpochStart) -> bool:
    """Whether the same kind of loader serves another share, or a stream has other workers."""
    if not (start.share and _has_same_classes(epochs, start)):
        return False
    has_other_workers = start.loader.split(" and ")[1:] != epochs.description.split(" and ")[1:]
    return start.share != epochs.share or has_other_workers


def _has_same_classes(epochs: Epochs[Any], start: EpochStart) -> bool:
    return re.sub(r" \d+", "", start.loader) == re.sub(r" \d+", "", epochs.description)


def _match_share(
    epochs: Epochs[Any], start: EpochStart, place: Place, *, is_inherited: bool
) -> Match | None:
    """Matches a share whose samples the record cannot know, by keeping the count of all ranks."""
    doubt = "the data is divided among other learners, ranks or workers than before"
    ratio = Fraction(start.share[1], epochs.share[1])
    if start.share[0] != epochs.share[0] and not _has_same_seeds(epochs, start):
        # An added rank must not repeat another's order.
        start = replace(start, draws={}, shuffle_seed=epochs.seeds[-1])
    if start.length == epochs.length:
        # A rank that reads whole global batches, or files of its own, has kept its samples.
        # Where whole batches are dealt out, rank 0 keeps only its first one.
        is_dealt = loaders.has_own_batches(epochs.loader) or (start.size == 1 and not start.length)
        is_same = epochs.compare(start, place)
        if is_same and not is_dealt:
            return Match(place, doubt)
        epochs.give_up()
        if is_inherited and not (is_same or (start.length and is_dealt)):
            return None  # Nothing links this data to the parent's, and branches often change it.
        if start.length and not isinstance(epochs.loader, DataLoader):
            ratio = Fraction(1)  # Its length counts batches.
    elif abs(epochs.length - start.length * ratio) > (1 + ratio) * start.batch_size:
        return None
    place = place._replace(num_samples=math.floor(place.num_samples * ratio))
    epochs.compare(start, place, is_forced=True)
    return Match(place, doubt)


def _has_same_seeds(epochs: Epochs[Any], start: EpochStart) -> bool:
    is_global = any(name in GLOBAL for name in start.draws)
    has_other_global = is_global and start.global_seed != torch.initial_seed()
    return start.seeds == epochs.seeds and not has_other_global
