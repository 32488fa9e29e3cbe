"""Round records as JSON: exact both ways, and strict about whatever is read."""

import json
import math
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decoupled_diloco.values.data_sources import DataSource
from decoupled_diloco.values.versions import Incarnation, Version
from synchronizer_server.core.data.records import (
    DataRange,
    DataRecord,
    LeaseRecord,
    SourceRecord,
    WentBack,
)
from synchronizer_server.core.records import (
    ContributionRecord,
    DrainRecord,
    DropRecord,
    RoundRecord,
)
from synchronizer_server.store.record_json import record_from_json, record_to_json
from tests.support.synchronizer.example_record import EXAMPLE, UNNAMED_SOURCE, refused

naturals = st.integers(0, 2**63 - 1)
names = st.text(st.characters(exclude_categories=["Cs"]), max_size=8)
incarnations = st.builds(Incarnation, naturals, naturals)
versions = st.builds(Version, naturals, naturals, st.binary(min_size=32, max_size=32))
contributions = st.builds(
    ContributionRecord,
    learner_id=names,
    incarnation=incarnations,
    base=versions,
    local_step=naturals,
    num_tokens=naturals,
    num_steps=naturals,
    weight=st.floats(0, allow_nan=False, allow_infinity=False),
)


@st.composite
def data_records(draw: st.DrawFn) -> DataRecord:
    """Pieces of the data, each merged, given back or on lease; then what was never leased."""
    length = draw(st.integers(0, 50))
    stop = draw(st.integers(0, 3 * length + 50))
    epoch, position = divmod(stop, length) if length else (0, stop)
    leased, returned, num_merged = [], [], 0
    for e in range(epoch + 1):
        last = length if e < epoch else position
        cuts = sorted(draw(st.sets(st.integers(1, last - 1), max_size=3)) if last > 1 else ())
        for start, end in pairwise([0, *cuts, last]):
            what = draw(st.sampled_from(["merged", "returned", "leased"]))
            if what == "merged" or start == end:
                num_merged += end - start
            elif what == "returned":
                returned.append(DataRange(e, start, end))
            else:
                merged_to = draw(st.integers(start, end - 1))
                num_merged += merged_to - start
                leased.append(
                    LeaseRecord(
                        learner_id=draw(names), incarnation=draw(incarnations),
                        lease_id=draw(naturals), epoch=e, start=start, stop=end,
                        merged_to=merged_to,
                    )
                )  # fmt: skip
    unnamed = SourceRecord(
        source=DataSource("", length), epoch=epoch, position=position, next_lease_id=draw(naturals),
        num_merged=num_merged, num_returned=draw(naturals), returned=tuple(returned),
        leases=tuple(leased),
    )  # fmt: skip
    return DataRecord(
        sources=(unnamed,),
        lost=draw(st.dictionaries(names, incarnations, max_size=2)),
        went_back=draw(st.none() | st.builds(
            WentBack, snapshot=names, term=naturals,
            awaited=st.dictionaries(names, incarnations, max_size=2),
        )),
    )  # fmt: skip


@st.composite
def records(draw: st.DrawFn) -> RoundRecord:
    term, t = draw(naturals), draw(naturals)
    count = draw(st.integers(1, 4))
    fragment = draw(st.none() | st.integers(0, count - 1))
    older = st.builds(
        Version,
        st.integers(0, term),
        st.integers(0, t),
        st.binary(min_size=32, max_size=32),
    )
    made = [draw(older) for _ in range(count)]
    if fragment is not None:
        made[fragment] = Version(term, t, made[fragment].digest)
    return RoundRecord(
        run_id=draw(names),
        group=draw(naturals),
        term=term,
        global_step=t,
        fragment=fragment,
        versions=tuple(made),
        contributions=tuple(draw(st.lists(contributions, max_size=3))),
        dropped=tuple(
            draw(st.lists(st.builds(DropRecord, learner_id=names, reason=names), max_size=2))
        ),
        incarnations=draw(st.dictionaries(names, incarnations, max_size=3)),
        shards=draw(st.dictionaries(names, naturals, max_size=3)),
        local_steps=draw(st.dictionaries(names, naturals, max_size=3)),
        quorum=draw(naturals),
        num_tokens_merged=draw(naturals),
        tokens_merged_by_learner=draw(st.dictionaries(names, naturals, max_size=3)),
        layout_fingerprint=draw(names),
        data=draw(data_records()),
        tokens_processed_by_learner=draw(st.dictionaries(names, naturals, max_size=3)),
        drains=tuple(
            draw(
                st.lists(
                    st.builds(DrainRecord, learner_id=names, reason=names, has_left=st.booleans()),
                    max_size=2,
                )
            )
        ),
    )


@given(records())
def test_a_record_survives_json_exactly(record: RoundRecord) -> None:
    text = record_to_json(record)
    assert text == json.dumps(json.loads(text), sort_keys=True, separators=(",", ":"))
    assert record_from_json(text) == record
    assert record_from_json(text.encode()) == record
    assert record_to_json(record_from_json(text)) == text


def test_json_is_canonical_whatever_the_order_of_maps() -> None:
    one = replace(EXAMPLE, shards={"a": 0, "b": 1})
    two = replace(EXAMPLE, shards={"b": 1, "a": 0})
    assert record_to_json(one) == record_to_json(two)


@pytest.mark.parametrize("epoch", [1.0, True])
def test_a_checked_lease_is_reused_only_for_the_same_types(epoch: object) -> None:
    [lease] = record_from_json(record_to_json(EXAMPLE)).data.sources[0].leases
    later = record_from_json(record_to_json(replace(EXAMPLE, quorum=2)))
    assert later.data.sources[0].leases[0] is lease
    refused(changed(("leases", 0, "epoch"), partial(put, epoch)), "expected an integer")


def places(value: Any, path: tuple[Any, ...] = ()) -> Iterator[tuple[Any, ...]]:
    """Path of every value inside a JSON value."""
    if path:
        yield path
    items = value.items() if isinstance(value, dict) else []
    items = enumerate(value) if isinstance(value, list) else items
    for key, inner in items:
        yield from places(inner, (*path, key))


def put(value: Any, inside: Any, key: Any) -> None:
    inside[key] = value


def changed(path: tuple[Any, ...], change: Any) -> str:
    whole = json.loads(record_to_json(EXAMPLE))
    inside = whole
    for key in path[:-1]:
        inside = inside[key]
    change(inside, path[-1])
    return json.dumps(whole)


MAPS = {
    "accounts",
    "incarnations",
    "shards",
    "local_steps",
    "tokens_merged_by_learner",
    "tokens_processed_by_learner",
}
WENT_BACK = ("data", "went_back")
PLACES = list(places(json.loads(record_to_json(EXAMPLE))))
WRONG: list[Any] = [None, True, "x", -1, 2**63, 1.5, [], {}, [1], {"x": None}, math.nan, math.inf]


def is_lawful(path: tuple[Any, ...], original: Any, value: Any) -> bool:
    """The few values of the list above that a record may have in a place."""
    if isinstance(original, str) and isinstance(value, str):
        return path[-1] != "digest"  # any text is a name
    return (
        (path[-1] == "weight" and value in (1.5, 2**63) and value is not True)
        or (path in (("contributions",), ("dropped",), ("drains",)) and value == [])
        or (path[-1] == "has_left" and value is True)
        or (path in (("data", "lost"), (*WENT_BACK, "awaited")) and value == {})
        or (path == WENT_BACK and value is None)
        or (len(path) == 1 and path[0] in MAPS and value == {})
        or (path == ("extensions",) and isinstance(value, dict))
        or (path == ("fragment",) and value is None)
    )


@pytest.mark.parametrize("path", PLACES, ids=str)
def test_a_value_of_another_type_is_refused_and_named(path: tuple[Any, ...]) -> None:
    original = json.loads(record_to_json(EXAMPLE))
    for key in path:
        original = original[key]
    for value in WRONG:
        if not is_lawful(path, original, value):
            refused(changed(path, partial(put, value)), "record")


@pytest.mark.parametrize("path", [p for p in PLACES if isinstance(p[-1], str)], ids=str)
def test_a_missing_or_renamed_key_is_refused_and_named(path: tuple[Any, ...]) -> None:
    is_learner = path[:-1] in {("data", "lost"), (*WENT_BACK, "awaited")}
    if (len(path) == 2 and path[0] in MAPS) or is_learner:
        return  # keys of maps are learners
    refused(changed(path, lambda inside, key: inside.pop(key)), rf"key '{path[-1]}' is missing")
    refused(changed(path, lambda inside, _: put(1, inside, "extra")), "'extra'")


@pytest.mark.parametrize(
    ("text", "match"),
    [
        ("", "not valid JSON"),
        ("{", "not valid JSON"),
        ("[]", "expected an object"),
        ("null", "expected an object"),
        (b"\xff\xfe\x00", "not valid JSON"),
        ("[" * 100_000, "not valid JSON"),
        ('{"a":1,"a":2}', "a key appears twice"),
        ('{"format":NaN}', "NaN is not a number"),
        ('{"format":' + "9" * 5000 + "}", "not valid JSON"),
        ('{"format":1}', "not the known format"),
    ],
    ids=range(10),
)
@pytest.mark.usefixtures("without_garbage_collection")
def test_non_record_json_is_refused(text: str | bytes, match: str) -> None:
    refused(text, match)


@pytest.mark.parametrize(
    ("changes", "match"),
    [
        ({"versions": ()}, "at least one fragment"),
        ({"fragment": 2}, "only 2 fragments"),
        ({"fragment": 0}, "not produced by this round"),
        ({"term": 1}, "newer than the record"),
        ({"global_step": 6, "fragment": None}, "newer than the record"),
        ({"versions": (Version(1, 9, b"a" * 32), EXAMPLE.versions[1])}, "newer than the record"),
    ],
)
def test_parts_that_contradict_each_other_are_refused(changes: dict[str, Any], match: str) -> None:
    refused(record_to_json(replace(EXAMPLE, **changes)), match)


def test_a_lease_merged_outside_its_range_is_refused() -> None:
    (lease,) = UNNAMED_SOURCE.leases
    source = replace(UNNAMED_SOURCE, leases=(replace(lease, merged_to=lease.stop + 1),))
    bad = replace(EXAMPLE, data=DataRecord(sources=(source,)))
    refused(record_to_json(bad), r"leases\[0\]: merged_to")


@pytest.mark.parametrize(
    "digest", ["A" * 64, "a" * 63, "a" * 66, " " + "a" * 63, "a " * 32, "é" * 64]
)
def test_a_digest_has_one_spelling(digest: str) -> None:
    text = changed(("versions", 0, "digest"), partial(put, digest))
    refused(text, r"versions\[0\]\.digest")


def test_a_weight_that_is_no_number_is_never_written() -> None:
    bad = replace(EXAMPLE.contributions[0], weight=math.nan)
    with pytest.raises(ValueError, match="Out of range"):
        record_to_json(replace(EXAMPLE, contributions=(bad,)))
