"""Two records show how many rounds one of them has that the other lacks."""

from dataclasses import replace

import pytest

from decoupled_diloco.values.versions import Version
from synchronizer_server.core.election import TERM_GAP
from synchronizer_server.core.forks import count_unshared, discards_published_rounds, with_term_end
from synchronizer_server.core.records import RoundRecord
from tests.support.synchronizer.replication_kit import Lineage

SEED = Lineage().record


def continued(record: RoundRecord, term: int, num_rounds: int) -> RoundRecord:
    """Returns the record after some more rounds, with a takeover first if the term is new."""
    if term != record.term:
        record = replace(with_term_end(record), term=term)
    versions = list(record.versions)
    last = record.global_step + num_rounds
    for step in range(record.global_step + 1, last + 1):
        versions[step % len(versions)] = Version(term, step, versions[0].digest)
    return replace(record, global_step=last, versions=tuple(versions))


FORK = continued(SEED, 1, 20)


@pytest.mark.parametrize("num_theirs", [0, 1, 500])
@pytest.mark.parametrize("num_ours", [0, 1, 2, 100])
@pytest.mark.parametrize("our_term", [1, 2])
def test_the_count_is_exact_however_far_either_side_has_gone(our_term, num_ours, num_theirs):
    theirs = continued(continued(FORK, 3, num_theirs), 4, num_theirs)
    assert count_unshared(continued(FORK, our_term, num_ours), theirs) == num_ours


def test_a_store_that_is_only_behind_has_no_round_of_its_own():
    assert count_unshared(continued(SEED, 1, 5), continued(FORK, 2, 500)) == 0


def test_a_fork_that_no_leader_noted_counts_as_a_loss():
    theirs = continued(replace(FORK, term=2), 2, 500)
    assert discards_published_rounds(FORK, theirs, "one")


@pytest.mark.parametrize(
    ("num_ours", "term", "replication", "discards"),
    [
        (1, 2, "one", False),
        (2, 2, "one", True),
        (1, 2, "off", True),
        (1, 1 + TERM_GAP, "one", True),
        (0, 1 + TERM_GAP, "one", False),
    ],
)
def test_only_an_election_proves_a_last_round_unpublished(num_ours, term, replication, discards):
    ours, theirs = continued(FORK, 1, num_ours), continued(FORK, term, 50)
    assert discards_published_rounds(ours, theirs, replication) is discards
