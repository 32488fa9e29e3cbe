"""Tells this library's samplers and streams which share a rank reads, and where it continues.

The data is normally divided among all ranks of all learners. If a trainer splits each batch over
its ranks by itself, those ranks all read the learner's whole part as one share.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, cast

from decoupled_diloco.errors import UsageError, conflict
from learner_client.data.sources import SourceCounts, SourceMeter

if TYPE_CHECKING:
    from learner_client import Island, Learner
    from learner_client.integrations.callback import LearnerCallback


class SharePlace(NamedTuple):
    """A rank's share of a source.

    Attributes:
        shard: the index of the share.
        num_shards: the number of shares, which is a multiple of ``num_learners``.
        num_trained: the samples trained from it.
        is_by_files: whether the run deals the files of a stream, however uneven they are.
    """

    shard: int
    num_shards: int
    num_trained: int
    num_learners: int
    is_by_files: bool


def learner_of(reader: Learner | Island | LearnerCallback) -> Learner | Island:
    """Returns the learner itself, or a callback's. Raises if the callback has not joined."""
    # A script without a trainer must not have to import the callback.
    return cast("Learner | Island", getattr(reader, "learner", reader))


def has_joined(reader: Learner | Island | LearnerCallback) -> bool:
    """Whether the reader knows its run."""
    try:
        _ = learner_of(reader).settings
    except UsageError:
        return False
    return True


def counts_of(reader: Learner | Island | LearnerCallback) -> tuple[SourceCounts, int]:
    """Returns this rank's trained samples of each data set, and the number of shares."""
    _, num_shares = _share_of(reader)
    return learner_of(reader)._position.sources, num_shares


def place_of(reader: Learner | Island | LearnerCallback, meter: SourceMeter) -> SharePlace:
    """Returns the reader's place in a source. Raises as ``rank_shard``."""
    index, num_shares = _share_of(reader)
    learner = learner_of(reader)
    run = learner.settings
    return SharePlace(
        index,
        num_shares,
        num_trained=learner._position.sources.samples_before(meter, num_shares),
        num_learners=run.num_learners,
        is_by_files=run.data_mode == "shards",
    )


def _share_of(reader: Learner | Island | LearnerCallback) -> tuple[int, int]:
    """Returns the index of the reader's share, and the number of shares."""
    learner = learner_of(reader)
    of_rank = learner.rank_shard
    is_split_later = getattr(reader, "splits_batches", False)
    whole = learner.shard, learner.settings.num_learners
    return whole if is_split_later else of_rank


def check_enough(number: int, what: str, place: SharePlace) -> None:
    """Raises ``CONFIG_CONFLICT`` if some share would be empty."""
    if number < place.num_shards:
        raise conflict(
            f"{number} {what} for {place.num_shards} shards; each learner and rank needs one"
        )
