"""Protocol version negotiation, and which side must upgrade first."""

from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decoupled_diloco import protocol
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.protocol import (
    PROTOCOL_VERSION,
    ProtocolRange,
    agree,
    answered,
    ours,
    protocol_range,
)

ranges = st.tuples(st.integers(1, 12), st.integers(0, 4)).map(
    lambda x: ProtocolRange(x[0], x[0] + x[1])
)
releases = st.integers(1, 12)


def release(version: int) -> ProtocolRange:
    """Returns the range that a release supports: its version and the one before."""
    return ProtocolRange(max(version - 1, 1), version)


def agree_as(mine: ProtocolRange, theirs: ProtocolRange) -> int:
    with mock.patch.object(protocol, "ours", return_value=mine):
        return agree(theirs, us="the server", them="the caller")


def agreed(mine: ProtocolRange, theirs: ProtocolRange) -> int | None:
    try:
        return agree_as(mine, theirs)
    except DilocoError:
        return None


def test_the_newest_version_and_the_one_before_are_spoken() -> None:
    assert ours() == release(PROTOCOL_VERSION)
    assert ours().oldest == PROTOCOL_VERSION - 1, "there is one before"


@given(ranges, ranges)
def test_negotiation_picks_the_newest_common_version(
    one: ProtocolRange, other: ProtocolRange
) -> None:
    both = {*range(one.oldest, one.newest + 1)} & {*range(other.oldest, other.newest + 1)}
    assert agreed(one, other) == agreed(other, one) == max(both, default=None)


@given(releases, releases)
def test_neighbouring_releases_speak_with_each_other_and_no_others(one: int, other: int) -> None:
    version = agreed(release(one), release(other))
    assert (version is not None) == (abs(one - other) <= 1)
    assert version in {None, min(one, other)}


@given(ranges)
def test_version_range_survives_the_wire(spoken: ProtocolRange) -> None:
    assert protocol_range(spoken.oldest, spoken.newest) == spoken
    assert protocol_range(spoken.oldest, 0) == ProtocolRange(spoken.oldest, spoken.oldest)


@given(ranges, ranges)
def test_mismatch_names_both_ranges_and_the_side_to_upgrade(
    mine: ProtocolRange, theirs: ProtocolRange
) -> None:
    if agreed(mine, theirs) is not None:
        return
    with pytest.raises(DilocoError) as caught:
        agree_as(mine, theirs)
    assert caught.value.reason is Reason.PROTOCOL_MISMATCH
    older = "the caller" if theirs.newest < mine.oldest else "the server"
    for words in (f"the caller speaks {theirs}", f"the server {mine}", f"upgrade {older} first"):
        assert words in caught.value.message


@given(st.integers(1, 12), st.integers(1, 12))
def test_a_range_upside_down_is_malformed(oldest: int, newest: int) -> None:
    if newest >= oldest:
        assert protocol_range(oldest, newest) == ProtocolRange(oldest, newest)
        return
    with pytest.raises(DilocoError) as caught:
        protocol_range(oldest, newest)
    assert caught.value.reason is Reason.MALFORMED


def test_missing_version_is_refused() -> None:
    assert agreed(ours(), protocol_range(0, 0)) is None


def test_an_answer_that_was_not_offered_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    assert answered(PROTOCOL_VERSION, us="a", them="b") == PROTOCOL_VERSION
    with pytest.raises(DilocoError) as caught:
        answered(PROTOCOL_VERSION + 1, us="the learner", them="the synchronizer")
    assert caught.value.reason is Reason.PROTOCOL_MISMATCH
    assert "upgrade the learner first" in caught.value.message
    monkeypatch.setattr(protocol, "PROTOCOL_VERSION", PROTOCOL_VERSION + 2)
    with pytest.raises(DilocoError) as caught:
        answered(PROTOCOL_VERSION, us="the learner", them="the synchronizer")
    assert "upgrade the synchronizer first" in caught.value.message
