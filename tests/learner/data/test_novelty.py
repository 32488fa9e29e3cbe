"""A branch's data counts as new only on clear evidence."""

import pytest

from learner_client.data.position import has_only_new_data
from learner_client.data.record import (
    EpochStart,
    LoaderKind,
    LoaderPosition,
    Place,
    Record,
    SourceCount,
)


def of_loader(length, num_shares=2):
    kind = LoaderKind(["list"], [length])
    start = EpochStart(
        loader=kind, seeds=[], shuffle_seed=None, draws={}, size=1, share=[0, num_shares]
    )
    return Record([LoaderPosition(start, Place(), 1)], [], {})


def of_sources(*sources):
    return Record([], [SourceCount(name, files, 2, 8, 4) for name, files in sources], {})


@pytest.mark.parametrize(
    ("own", "of_parent", "is_new"),
    [
        (of_loader(50), of_loader(100), True),
        (of_loader(100), of_loader(100), False),
        (of_loader(50, num_shares=4), of_loader(100), False),
        (of_loader(0), of_loader(100), False),
        (of_loader(50), Record([], [], {}), False),
        (of_sources(("stream", 7)), of_sources(("stream", 8)), True),
        (of_sources(("chat", 0)), of_sources(("web", 0)), True),
        (of_sources(("chat", 0), ("web", 0)), of_sources(("web", 0)), False),
        (of_sources(("9 with seed 1", 0)), of_sources(("9 with seed 2", 0)), False),
        (of_sources(("web", 0)), of_loader(100), False),
    ],
    ids=[
        "other length", "same length", "other shares", "no length", "no record", "other files",
        "other name", "mixture", "other seed", "read in another way",
    ],
)  # fmt: skip
def test_data_is_new_if_its_files_name_or_length_differ(own, of_parent, is_new):
    assert has_only_new_data(own, of_parent) == is_new
