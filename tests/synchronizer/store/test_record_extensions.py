"""Round records of format 4, and the runs that stay in format 3."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from decoupled_diloco.values.data_sources import WITHHELD_LENGTH, DataSource
from decoupled_diloco.values.packed_places import PackedPlaces
from synchronizer_server.core.data.records import DataRange, DataRecord, MarkRecord
from synchronizer_server.core.data.source_record import SourceRecord
from synchronizer_server.core.extensions import Extensions
from synchronizer_server.core.records import AccountRecord
from synchronizer_server.core.restored_data import count_merged
from synchronizer_server.stats.totals import restored_from
from synchronizer_server.store.record_json import (
    record_from_dict,
    record_from_json,
    record_to_dict,
    record_to_json,
)
from synchronizer_server.tape.inputs import Start, input_from_json, input_to_json
from tests.support.synchronizer.example_record import EXAMPLE, refused

STORED = Path(__file__).with_name("record_of_format_4.json")
TRAINED = (DataRange(0, 29, 30),)
WEB = SourceRecord(
    source=DataSource("web", 20, "-3"),
    data=DataRecord(position=31, next_lease_id=5, num_merged=24, returned=(DataRange(0, 29, 31),)),
    leases=(replace(EXAMPLE.leases[0], epoch=0, start=18, stop=29, merged_to=24),),
    trained=TRAINED,
)
PLACES = PackedPlaces.read_json("KLUv/SAUoQAAd2ViCgQAAAAAAAAAGwAAAAAAAAA=", "places")
EXTENDED = replace(
    EXAMPLE,
    accounts={"a": AccountRecord(marks=(MarkRecord(5, 4, 6, True, PLACES),))},
    extensions=Extensions(
        seed="42", sources=(WEB,), merged_to={"a": PLACES}, unknown={"later": '{"x":[1.5,null]}'}
    ),
)


def test_the_stored_record_is_read_whole_and_written_alike():
    assert record_from_json(STORED.read_text()) == EXTENDED
    assert record_to_json(EXTENDED) == STORED.read_text().strip()
    assert PLACES.find("web") == (4, 27)
    assert count_merged(EXTENDED) == EXAMPLE.data.num_merged + 27
    restored = restored_from(EXTENDED, None, 1)
    assert input_from_json(input_to_json(Start("", restored))).restored == restored


def test_a_run_keeps_format_3_until_it_has_a_named_source():
    record = replace(EXAMPLE, extensions=Extensions(seed="42", trained=TRAINED))
    stored = record_to_dict(record)
    assert (stored["format"], stored.keys()) == (3, record_to_dict(EXAMPLE).keys())
    assert sum(stored["tokens_processed_by_learner"].values()) == 800
    read = record_from_dict(stored)
    assert read == record
    migrated = replace(read, extensions=replace(read.extensions, sources=(WEB,)))
    assert record_to_dict(migrated)["format"] == 4
    assert record_from_json(record_to_json(migrated)) == migrated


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
    stored = record_to_dict(EXTENDED)
    texts = stored["extensions"]["sources"]
    keys = "name", "length", "seed", "counts", "returned", "trained", "leases"
    fields = dict(zip(keys, json.loads(texts[0]), strict=True)) | damage
    texts[0] = json.dumps(list(fields.values()))
    refused(json.dumps(stored), "record.extensions")


BLOCKS = replace(WEB, source=replace(WEB.source, block_size=4, open_blocks=2))
DETAILED = replace(EXTENDED, extensions=replace(EXTENDED.extensions, sources=(BLOCKS,)))


def test_a_reader_without_the_details_of_an_order_finds_a_length_that_no_script_has():
    stored = record_to_dict(DETAILED)
    assert record_from_dict(stored) == DETAILED
    del stored["extensions"]["source_details"]
    assert record_from_dict(stored).extensions.sources[0].source.length == WITHHELD_LENGTH


@pytest.mark.parametrize("text", ["[]", '{"block_size":4}', '{"open_blocks":"2"}', '{"x":1}', 7])
def test_damaged_details_are_refused(text):
    stored = record_to_dict(DETAILED)
    stored["extensions"]["source_details"]["web"] = text
    refused(json.dumps(stored), "record.extensions")


@pytest.mark.parametrize("places", ["", "?", "AAAA", 7, PLACES.write_json()[:-8]])
def test_damaged_places_are_refused(places):
    stored = record_to_dict(EXTENDED)
    stored["extensions"]["merged_to"]["a"] = places
    refused(json.dumps(stored), "record.extensions.merged_to.a")


def test_a_standby_checks_an_unchanged_source_only_once():
    first, second = (record_from_json(STORED.read_text()) for _ in range(2))
    assert first.extensions.sources[0] is second.extensions.sources[0]
