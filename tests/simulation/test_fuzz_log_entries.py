"""A standby that receives a mutated log entry refuses it, or computes the leader's state."""

import random
from collections import Counter

import pytest

from decoupled_diloco.codecs import chunk_messages
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.storage.fragment_files import read_entry
from decoupled_diloco.v1.replication_pb2 import ReplicateResponse
from synchronizer_server.replication.messages import encode_entry, record_message
from synchronizer_server.replication.staging import RecordStager, WarmStates
from tests.simulation.harness.lineages import bits_of
from tests.simulation.simulation_scenarios import directed_fleet
from tests.support.fuzz.mutate import Mutator, decoded

NUM_SEQUENCES = 1000


def stage(stager, messages):
    """Returns the first transfer that the messages complete, or None."""
    for message in messages:
        transfer = None
        match None if message is None else message.WhichOneof("kind"):
            case "record":
                transfer = stager.record(message.record)
            case "tensor":
                stager.tensor(message.tensor)
            case "chunk" if stager.chunk(message.chunk):
                transfer = stager.decode()
        if transfer is not None:
            return transfer
    return None


@pytest.mark.parametrize("codec_up", ["bf16", "int4"])
def test_a_mutated_log_entry_never_yields_a_wrong_state(codec_up):
    with directed_fleet(0, codec_up=codec_up) as fleet:
        leader, _ = fleet.until_healthy()
        cut, claim = leader.store.cut(), leader.engine.claim
        fragment, states = cut.record.fragment, fleet.oracle.lineages.states
        with cut.log.reading(cut.held[fragment].files[-1]) as content:
            entry = read_entry(content)
    announced = record_message(claim, cut.record, 1)
    encoded = encode_entry(fragment, entry)
    messages = [announced, encoded.header, *chunk_messages(ReplicateResponse, encoded.payload)]

    def new_stager():
        return RecordStager(fleet.environment.layout, claim, WarmStates(leader.store.state_at))

    assert list(stage(new_stager(), messages).entries) == [fragment]
    mutator, outcomes = Mutator(random.Random(1)), Counter()
    mutator.words = ("gradient", "published", "fp32", "bf16", "int8")
    for _ in range(NUM_SEQUENCES):
        mutated = [decoded(ReplicateResponse, x) for x in mutator.sequence(messages)]
        try:
            transfer = stage(new_stager(), mutated)
        except DilocoError as error:
            outcomes[error.reason] += 1
            continue
        if transfer is not None and transfer.fragments:
            outcomes["applied"] += 1
            assert list(transfer.fragments) == [fragment]
            assert bits_of(transfer.fragments[fragment]) == bits_of(states[fragment, entry.result])
    assert {"applied", Reason.MALFORMED, Reason.CORRUPT} <= outcomes.keys(), outcomes
