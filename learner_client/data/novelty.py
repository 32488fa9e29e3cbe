"""Tells whether a branch reads other data than its parent, where no leases show that.

Only clear evidence counts, because a cool-down that is taken for a fine-tuning would warm up again.
Another seed, order or number of shares is no such evidence.
"""

from learner_client.data.record import Record, SourceCount
from learner_client.data.sources import files_of


def has_only_new_data(own: Record, of_parent: Record) -> bool:
    """Whether all the data that fed the step of ``own`` differs from all that the parent read."""
    if sources := {_identify(count) for count in own.sources or () if count.per_step}:
        known = {_identify(count) for count in of_parent.sources or ()}
        return bool(known) and sources.isdisjoint(known)
    starts = [position.start for position in own.positions if not position.is_idle]
    earlier = [position.start for position in of_parent.positions]
    # A script that divides its data by itself has other lengths with another number of shares.
    if not (starts and earlier) or starts[0].share[1:] != earlier[0].share[1:]:
        return False
    lengths, before = ({start.loader.lengths[0] for start in each} for each in (starts, earlier))
    return 0 not in lengths | before and lengths.isdisjoint(before)


def _identify(count: SourceCount) -> int | str:
    return files_of(count.contents) or count.name.partition(" with seed")[0]
