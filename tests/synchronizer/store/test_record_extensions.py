"""Round records of format 4, and the runs that stay in format 3."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from synchronizer_server.core.data.records import DataRange, MarkRecord, SourceRecord
from synchronizer_server.core.extensions import Extensions
from synchronizer_server.core.records import AccountRecord, RoundRecord
from synchronizer_server.stats.totals import restored_from
from synchronizer_server.tape.inputs import from_json, to_json
from tests.synchronizer.store.test_records import EXAMPLE, refused

STORED = Path(__file__).with_name("record_of_format_4.json")
TRAINED = (DataRange(1, 9, 10),)
WEB = SourceRecord(
    name="web",
    seed="-3",
    data=replace(EXAMPLE.data, lost={}, went_back=None),
    leases=EXAMPLE.leases,
    trained=TRAINED,
)
EXTENDED = replace(
    EXAMPLE,
    accounts={"a": AccountRecord(marks=(MarkRecord(5, 4, 6, True, {"web": (4, 7)}),))},
    extensions=Extensions(seed="42", sources=(WEB,), unknown={"later": '{"x":[1.5,null]}'}),
)


def test_the_stored_record_is_read_whole_and_written_alike():
    assert RoundRecord.from_json(STORED.read_text()) == EXTENDED
    assert EXTENDED.to_json() == STORED.read_text().strip()
    restored = restored_from(EXTENDED, None, 1)
    assert from_json(to_json(restored)) == restored


def test_a_run_keeps_format_3_until_it_has_a_named_source():
    record = replace(EXAMPLE, extensions=Extensions(seed="42", trained=TRAINED))
    stored = record.to_dict()
    assert (stored["format"], stored.keys()) == (3, EXAMPLE.to_dict().keys())
    assert sum(stored["tokens_processed_by_learner"].values()) == 800
    read = RoundRecord.from_dict(stored)
    assert read == record
    migrated = replace(read, extensions=replace(read.extensions, sources=(WEB,)))
    assert migrated.to_dict()["format"] == 4
    assert RoundRecord.from_json(migrated.to_json()) == migrated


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
        {"extra": 1},
    ],
    ids=str,
)
def test_a_damaged_source_is_refused(damage):
    stored = EXTENDED.to_dict()
    stored["extensions"]["sources"][0] |= damage
    refused(json.dumps(stored), "record.extensions")
