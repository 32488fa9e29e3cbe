"""A record that is too large for the leader counts as lost, and not as one that never existed."""

import random

from decoupled_diloco.protocol import MAX_LOADER_RECORD_BYTES
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from learner_client.core.reports import LoaderNotes
from learner_client.data.position import DataPosition
from learner_client.data.record import EncodedPosition
from learner_client.sync.loader_notes import NoteSender, notes_from


def test_a_record_that_is_too_large_is_known_to_be_lost():
    starts = random.Random(0).randbytes(2 * MAX_LOADER_RECORD_BYTES).hex()
    step, position = pb.InnerStep(), DataPosition()
    step.clock.own_step = 7
    NoteSender().add(step, LoaderNotes(7, (starts,), ("{}",)))
    assert step.ByteSize() < 100

    found = notes_from(step.loaders)
    position.load_from_leader(found.local_step, EncodedPosition(found.starts[0], found.places[0]))
    assert position.is_record_lost


def test_a_record_that_outgrows_the_limit_within_an_epoch_is_lost_until_it_fits_again():
    sender = NoteSender()

    def send(places):
        step = pb.InnerStep()
        sender.add(step, LoaderNotes(0, ("[]",), (places,)))
        return step.loaders

    first = send("{}")
    assert not send("{}").starts, "the leader has them"
    large = send(random.Random(0).randbytes(2 * MAX_LOADER_RECORD_BYTES).hex())
    assert notes_from(large) == LoaderNotes(0, ("too large",), ("too large",))
    assert send("{}") == first
