"""Finds where two copies of a run part, from their newest records alone.

A term has one leader, so two records that both descend from a term share that term's rounds up to
the earlier of their two ends. A record's versions show only its last rounds. Each takeover
therefore notes where the term before it ended, as Kafka does with its leader epochs.
"""

from dataclasses import replace
from typing import Final

from synchronizer_server.core.election import TERM_GAP
from synchronizer_server.core.records import RoundRecord

_MAX_TERM_ENDS: Final = 64


def with_term_end(record: RoundRecord) -> RoundRecord:
    """Returns a record from which a new term begins, with a note that its own term ends there."""
    ends = (*record.extensions.term_ends, (record.term, record.global_step))
    return replace(record, extensions=replace(record.extensions, term_ends=ends[-_MAX_TERM_ENDS:]))


def count_unshared(ours: RoundRecord, theirs: RoundRecord) -> int:
    """Returns the most rounds of ``ours`` that ``theirs`` may lack.

    The count is exact unless the fork is too many terms back, or a leader did not note it.
    """
    our_ends = _term_ends(ours)
    their_ends = _term_ends(theirs)
    shared = (min(our_ends[term], their_ends[term]) for term in our_ends.keys() & their_ends.keys())
    return ours.global_step - max(shared, default=0)


def discards_published_rounds(ours: RoundRecord, theirs: RoundRecord, replication: str) -> bool:
    """Whether a store may lose published rounds if a leader's record replaces its newest."""
    # A leader stores a round before it publishes it, so a failover often leaves one behind. The
    # election proves that no learner saw it, unless it was forced or rounds wait for no standby.
    is_forced = theirs.term >= ours.term + TERM_GAP
    num_unpublished = 1 if replication == "one" and not is_forced else 0
    return count_unshared(ours, theirs) > num_unpublished


def _term_ends(record: RoundRecord) -> dict[int, int]:
    """Returns, by term, the last global step that the record is known to descend from."""
    merged = ((version.term, version.global_step) for version in record.versions)
    return dict(sorted((*record.extensions.term_ends, *merged, (record.term, record.global_step))))
