"""The samples at a source's positions, after growth and bad records, and its fingerprint."""

from dataclasses import replace
from itertools import pairwise

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch.utils.data import ConcatDataset, Subset, TensorDataset

from decoupled_diloco.values.data_sources import DataSource
from learner_client.data.fingerprints import are_different, make_fingerprint
from learner_client.data.leases.samples import SourceSamples

WEB = DataSource("web", 100, "5")


def read(source, start, stop):
    return SourceSamples(source).find([(0, range(start, stop))])


def grown(source, position, length):
    return replace(source, length=length, growth=(*source.growth, (position, source.length)))


@given(
    st.sampled_from([WEB, DataSource("", 7, "1"), replace(WEB, block_size=8, open_blocks=2)]),
    st.lists(st.tuples(st.integers(0, 150), st.integers(1, 60)), min_size=1, max_size=4),
    st.lists(st.integers(0, 1500), max_size=5),
)
def test_growth_keeps_leased_positions_and_each_epoch_has_each_sample_once(source, steps, cuts):
    position = 0
    for num_leased, num_new in steps:
        position += num_leased
        before = read(source, 0, position)
        source = grown(source, position, source.length + num_new).check()
        assert read(source, 0, position) == before
    epoch, end = source.find_epoch(position)
    samples = read(source, 0, end + source.length)
    assert len(set(samples)) == len(samples)
    for whole in (epoch, epoch + 1):
        assert sorted(i for e, i in samples if e == whole) == list(range(source.length))
    seen = {index for _, index in before}
    unread = samples[position : position + source.length - len(seen)]
    assert {index for _, index in unread} == set(range(source.length)) - seen, "no repeat first"
    borders = sorted({0, len(samples), *(x % len(samples) for x in cuts)})
    assert [x for cut in pairwise(borders) for x in read(source, *cut)] == samples


def test_new_samples_are_spread_over_the_unread_ones():
    is_new = [index >= 100 for _, index in read(grown(WEB, 60, 120), 60, 120)]
    assert is_new == [False, False, True] * 20


def test_the_order_of_a_grown_source_never_changes():
    source = grown(DataSource("web", 4, "5"), 2, 7)
    assert [index for _, index in read(source, 0, 14)] == [1, 3, 0, 6, 2, 4, 5, 6, 0, 4, 2, 3, 5, 1]


def test_a_record_that_was_set_aside_stays_out_of_later_epochs():
    source = replace(WEB, set_aside=((130, 132),))
    bad = {index for _, index in read(WEB, 130, 132)}
    later = read(source, 200, 500)
    assert {index for _, index in later} == set(range(100)) - bad
    assert [x for x in read(WEB, 200, 500) if x[1] not in bad] == [
        new for new, old in zip(later, read(WEB, 200, 500), strict=True) if old[1] not in bad
    ]


def test_a_sample_that_has_failed_in_two_epochs_comes_only_in_its_trials():
    clean = read(WEB, 0, 400)
    first, second, *others = (at for at, (_, index) in enumerate(clean) if index == 27)
    source = replace(WEB, suspects=((first, first + 1), (second - 1, second + 1)))
    changed = [at for at, sample in enumerate(read(source, 0, 400)) if sample != clean[at]]
    assert changed == others
    decided = replace(WEB, set_aside=((first, first + 1),), suspects=((second, second + 1),))
    assert read(decided, second, second + 1) != [clean[second]]


def test_a_long_range_that_was_set_aside_loses_only_the_samples_that_fail_again():
    first, second = ({index for _, index in read(WEB, x, x + 30)} for x in (0, 100))
    once = replace(WEB, set_aside=((0, 30),))
    assert read(once, 200, 300) == read(WEB, 200, 300)
    twice = replace(WEB, set_aside=((0, 30), (100, 130)))
    assert {index for _, index in read(twice, 200, 300)} == set(range(100)) - (first & second)
    assert first & second


def test_a_source_whose_every_record_is_bad_is_not_searched_forever():
    assert read(DataSource("web", 1, "5", set_aside=((0, 1),)), 1, 2) == [(1, 0)]


@pytest.mark.parametrize(
    "make",
    [
        list,
        np.array,
        torch.tensor,
        lambda rows: TensorDataset(torch.tensor(rows)),
        lambda rows: Subset(range(100), rows),
        lambda rows: ConcatDataset([rows[:30], rows[30:]]),
        lambda rows: [{"text": str(x), "ids": np.array([x])} for x in rows],
    ],
)
def test_containers_differ_by_the_order_of_their_samples(make):
    rows = list(range(100))
    first, same, other = (make_fingerprint(make(x), "") for x in (rows, rows, rows[::-1]))
    assert first == same
    assert are_different(first, other)


class Files:
    def __init__(self, length):
        self.length = length

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        pytest.fail("the script's own code must not run")


def test_a_scripts_own_data_is_known_only_by_its_parts_or_a_declaration():
    assert make_fingerprint(Files(9), "") == make_fingerprint([object()], "") == ""
    first, other = (make_fingerprint(ConcatDataset(map(Files, x)), "") for x in ([4, 5], [5, 4]))
    assert are_different(first, other)
    assert are_different(make_fingerprint(9, "a b"), make_fingerprint(9, "b a"))
    assert not are_different(first, make_fingerprint(9, "a b")), "kinds are not compared"
    assert not are_different(first, "")
