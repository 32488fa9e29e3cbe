"""The extensions of round records, and the conversion of format 3."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from decoupled_diloco.values.counts import MAX_COUNT
from decoupled_diloco.values.data_sources import DataSource
from decoupled_diloco.values.packed_places import PackedPlaces
from synchronizer_server.core.data.records import DataRange, MarkRecord, SourceRecord
from synchronizer_server.core.records import AccountRecord, Extensions
from synchronizer_server.core.restored_data import count_merged, drop_data
from synchronizer_server.stats.totals import restored_from
from synchronizer_server.store.record_json import record_from_dict, record_from_json, record_to_json
from synchronizer_server.tape.inputs import Start, input_from_json, input_to_json
from tests.support.synchronizer.example_record import EXAMPLE, UNNAMED_SOURCE, refused

STORED = Path(__file__).with_name("record_of_format_4.json")
TRAINED = (DataRange(0, 29, 30),)
WEB = SourceRecord(
    source=DataSource("web", 20, "-3"),
    position=31,
    next_lease_id=5,
    num_merged=24,
    returned=(DataRange(0, 29, 31),),
    leases=(replace(UNNAMED_SOURCE.leases[0], epoch=0, start=18, stop=29, merged_to=24),),
    trained=TRAINED,
)
PLACES = PackedPlaces.read_json("KLUv/SAUoQAAd2ViCgQAAAAAAAAAGwAAAAAAAAA=", "places")
SEEDED = replace(UNNAMED_SOURCE, source=DataSource("", 20, "42"))
EXTENDED = replace(
    EXAMPLE,
    accounts={"a": AccountRecord(marks=(MarkRecord(5, 4, 6, True, PLACES),))},
    data=replace(EXAMPLE.data, sources=(SEEDED, WEB), merged_to={"a": PLACES}),
    extensions=Extensions(unknown={"later": '{"x":[1.5,null]}'}),
)


def as_dict(record):
    return json.loads(record_to_json(record))


def test_the_stored_record_is_read_whole_and_written_alike():
    assert record_from_json(STORED.read_text()) == EXTENDED
    assert record_to_json(EXTENDED) == STORED.read_text().strip()
    assert PLACES.find("web") == (4, 27)
    assert count_merged(EXTENDED) == UNNAMED_SOURCE.num_merged + 27
    restored = restored_from(EXTENDED, None, 1)
    assert input_from_json(input_to_json(Start("", restored))).restored == restored


def test_the_ends_of_terms_are_stored_and_validated():
    record = replace(EXAMPLE, extensions=Extensions(term_ends=((1, 6),)))
    stored = as_dict(record)
    assert record_from_dict(stored) == record
    stored["extensions"]["term_ends"] = [[1]]
    refused(json.dumps(stored), "record.extensions.term_ends")


def test_the_newest_losses_are_stored_taped_and_validated():
    assert record_from_json(STORED.read_text()).extensions.losses == (), "as in earlier releases"
    record = replace(EXAMPLE, extensions=Extensions(losses=((5, 50, 2.5, 2), (6, 60, None, 1))))
    stored = as_dict(record)
    assert record_from_dict(stored) == record
    restored = restored_from(record, None, 1)
    assert input_from_json(input_to_json(Start("", restored))).restored == restored
    stored["extensions"]["losses"] = [[5, 50, 2.5, 0]]
    refused(json.dumps(stored), "record.extensions.losses")


@pytest.mark.parametrize("keep_named", [True, False])
def test_a_record_without_its_unnamed_source_keeps_the_rest(keep_named):
    record = record_from_dict(as_dict(drop_data(EXTENDED, keep_named=keep_named)))
    assert record.data.sources[0] == SourceRecord(source=DataSource("", 0))
    assert count_merged(record) == 27 * keep_named
    assert record.data.went_back == EXTENDED.data.went_back
    assert record.extensions == EXTENDED.extensions


def in_format_3(hidden):
    """Returns `EXAMPLE` in format 3, with more names in its map of tokens."""
    stored = as_dict(EXAMPLE) | {"format": 3}
    del stored["accounts"], stored["extensions"]
    stored["tokens_processed_by_learner"] |= hidden
    return stored


def test_format_3_is_read_with_all_that_its_map_of_tokens_holds():
    hidden = {
        "a discarded": 3,
        "a marks 8,1,8,1 9,1,9,0": 0,
        'run extensions {"seed":"42","trained":[[0,29,30]]}': 0,
    }
    marks = (MarkRecord(8, 1, 8, True), MarkRecord(9, 1, 9, False))
    record = record_from_dict(in_format_3(hidden))
    assert record == replace(
        EXAMPLE,
        accounts={"a": AccountRecord(discarded=3, marks=marks)},
        data=replace(EXAMPLE.data, sources=(replace(SEEDED, trained=TRAINED),)),
    )
    assert as_dict(record)["format"] == 4
    assert record_from_dict(as_dict(record)) == record


@pytest.mark.parametrize(
    ("hidden", "cause"),
    [
        ({"a marks 8,1,-8,1": 0}, "is no mark"),
        ({"a discarded": -1}, "out of range"),
        ({"run extensions {": 0}, "not valid JSON"),
    ],
)
def test_damage_in_format_3_is_refused(hidden, cause):
    refused(json.dumps(in_format_3(hidden)), cause)


@pytest.mark.parametrize(
    "damage",
    [
        {"name": ""},
        {"seed": "x"},
        {"counts": [20]},
        {"returned": []},
        {"trained": [[1, 5, 2]]},
        {"trained": [[1]]},
        {"leases": {"a": [[1, 2]]}},
        {"leases": {"a": []}},
        {"extra": 1},
    ],
    ids=str,
)
def test_a_damaged_source_is_refused(damage):
    stored = as_dict(EXTENDED)
    texts = stored["extensions"]["sources"]
    keys = "name", "length", "seed", "counts", "returned", "trained", "leases"
    fields = dict(zip(keys, json.loads(texts[0]), strict=True)) | damage
    texts[0] = json.dumps(list(fields.values()))
    refused(json.dumps(stored), "record.extensions")


BLOCKS = replace(WEB, source=replace(WEB.source, block_size=4, open_blocks=2))
DETAILED = replace(EXTENDED, data=replace(EXTENDED.data, sources=(SEEDED, BLOCKS)))


def test_the_details_of_a_source_have_its_true_length():
    """Release 0.8.0 stored an impossible length in the text of a source with another order."""
    stored = as_dict(DETAILED)
    assert record_from_dict(stored) == DETAILED
    [text] = stored["extensions"]["sources"]
    name, _, *rest = json.loads(text)
    stored["extensions"]["sources"] = [json.dumps([name, MAX_COUNT, *rest])]
    assert record_from_dict(stored) == DETAILED


@pytest.mark.parametrize("text", ["[]", '{"block_size":4}', '{"open_blocks":"2"}', '{"x":1}', 7])
def test_damaged_details_are_refused(text):
    stored = as_dict(DETAILED)
    stored["extensions"]["source_details"]["web"] = text
    refused(json.dumps(stored), "record.extensions")


@pytest.mark.parametrize("places", ["", "?", "AAAA", 7, PLACES.write_json()[:-8]])
def test_damaged_places_are_refused(places):
    stored = as_dict(EXTENDED)
    stored["extensions"]["merged_to"]["a"] = places
    refused(json.dumps(stored), "record.extensions.merged_to.a")


def test_a_standby_checks_an_unchanged_source_only_once():
    first, second = (record_from_json(STORED.read_text()) for _ in range(2))
    assert first.data.sources[1] is second.data.sources[1]
