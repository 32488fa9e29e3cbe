"""A round record with leases, drains and a restore, and a check that a record is refused."""

import pytest

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.values.data_sources import UNNAMED, DataSource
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
from synchronizer_server.store.record_json import record_from_json

UNNAMED_SOURCE = SourceRecord(
    source=DataSource(UNNAMED, 20),
    epoch=1,
    position=11,
    next_lease_id=5,
    num_merged=24,
    num_returned=3,
    returned=(DataRange(1, 9, 11),),
    leases=(
        LeaseRecord(
            learner_id="a",
            incarnation=Incarnation(1, 3),
            lease_id=4,
            epoch=1,
            start=0,
            stop=9,
            merged_to=4,
        ),
    ),
)

EXAMPLE = RoundRecord(
    run_id="run-1",
    group=0,
    term=2,
    global_step=7,
    fragment=1,
    versions=(Version(1, 6, b"a" * 32), Version(2, 7, b"b" * 32)),
    contributions=(
        ContributionRecord(
            learner_id="a",
            incarnation=Incarnation(1, 3),
            base=Version(1, 5, b"c" * 32),
            local_step=168,
            num_tokens=768,
            num_steps=24,
            weight=0.1,
        ),
    ),
    dropped=(DropRecord(learner_id="b", reason="TOO_LATE"),),
    incarnations={"a": Incarnation(1, 3)},
    shards={"a": 0},
    local_steps={"a": 7},
    quorum=1,
    num_tokens_merged=768,
    tokens_merged_by_learner={"a": 768},
    layout_fingerprint="f",
    data=DataRecord(
        sources=(UNNAMED_SOURCE,),
        lost={"b": Incarnation(1, 1)},
        went_back=WentBack(snapshot="1.3", term=2, awaited={"c": Incarnation(1, 3)}),
    ),
    tokens_processed_by_learner={"a": 800},
    drains=(DrainRecord(learner_id="b", reason="new disk", has_left=False),),
)


def refused(text: str | bytes, match: str) -> None:
    with pytest.raises(DilocoError, match=match) as caught:
        record_from_json(text)
    assert caught.value.reason is Reason.STORE_CORRUPT
