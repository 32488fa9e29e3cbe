"""With fixed shards, the leader reads each source's samples from the shards' positions."""

import pytest

from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.values.data_sources import DataSource
from learner_client.data.record import Record, RecordEncoder, SourceCount, combine_ranks
from learner_client.data.sources import NamedCounts
from learner_client.sync.loader_notes import NoteSender
from synchronizer_server.core.synchronizer import SynchronizerCore
from synchronizer_server.leader.source_totals import count_by_source
from synchronizer_server.store.positions import Positions, ShardPosition

NUM_LEARNERS = 3


def report(num_ranks, num_batches):
    counts = NamedCounts(warn=lambda _, message: pytest.fail(message))
    counts.declare([DataSource("web", 100, "0"), DataSource("code", 50, "-1")])
    counts.on_step({"web": 7, "code": 3}, NUM_LEARNERS * num_batches)
    stream = SourceCount("ShardedStream of 2 files", 0, NUM_LEARNERS, 9, 9)
    note = RecordEncoder().encode(Record([], [*counts.counts.values(), stream], {}))
    step = pb.InnerStep()
    NoteSender().add(step, combine_ranks(0, [note] * num_ranks))
    return ShardPosition(0, step.loaders.starts, step.loaders.places)


def test_ranks_that_share_a_batch_count_once_and_a_foreign_position_not_at_all():
    settings = RunSettings.from_recipe(num_learners=NUM_LEARNERS, data_mode="shards")
    shards = {0: report(1, 1), 1: report(4, 2), 2: ShardPosition(0, b"x", b"y")}
    totals = count_by_source(
        SynchronizerCore(settings, term=1, now=0.0).state, Positions(1, shards)
    )
    assert {k: (x.merged, x.length) for k, x in totals.items()} == {
        "web": (21, 100),
        "code": (9, 50),
    }
