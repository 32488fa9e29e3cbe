"""Lists of tensors fit into one message up to their limits, and unpacking them is bounded."""

import random

import pytest
import zstandard

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout.parts import MAX_TENSORS
from decoupled_diloco.rpc.channel import MAX_MESSAGE_BYTES
from decoupled_diloco.rpc.tensor_lists import MAX_PLAIN_TENSORS, packed, unpacked
from decoupled_diloco.v1.admin_pb2 import GetRunResponse
from decoupled_diloco.v1.synchronizer_pb2 import JoinRequest, JoinResponse


def names(count):
    return [f"model.layers.{i // 384}.mlp.experts.{i % 384}.proj.weight" for i in range(count)]


def frame(message):
    return zstandard.compress(message.SerializeToString())


def test_what_earlier_releases_accept_is_sent_as_it_is():
    response = JoinResponse(shared_frozen=names(MAX_PLAIN_TENSORS))
    assert packed(response) is response


def test_the_largest_model_fits_into_a_message_and_is_restored():
    run = GetRunResponse(
        layout_fingerprint="f",
        tensors=[{"name": x, "shape": [4, 4]} for x in names(3000)],
        unshared_parameters=names(MAX_TENSORS - 3000),
        export_names_json=",".join(names(MAX_TENSORS)),
    )
    sent = packed(run)
    assert sent.ByteSize() < MAX_MESSAGE_BYTES / 4 < MAX_MESSAGE_BYTES < run.ByteSize()
    assert unpacked(sent) == run


@pytest.mark.parametrize(
    ("make", "limit"),
    [
        (lambda: ["w"] * (MAX_TENSORS + 1), "128,000"),
        (lambda: [random.Random(i).randbytes(5000).hex() for i in range(1000)], "3.5 MiB"),
    ],
)
def test_a_model_beyond_a_limit_is_refused_with_that_limit(make, limit):
    with pytest.raises(DilocoError, match=limit) as caught:
        packed(JoinResponse(shared_frozen=make()))
    assert caught.value.reason is Reason.LAYOUT_IMPOSSIBLE


@pytest.mark.parametrize(
    ("make", "reason"),
    [
        (lambda: [b"not a frame"], Reason.MALFORMED),
        (lambda: [zstandard.compress(b"\xff")], Reason.MALFORMED),
        (lambda: [frame(JoinRequest(run_id="x" * 99))[:-3]], Reason.MALFORMED),
        (lambda: [zstandard.compress(bytes(MAX_MESSAGE_BYTES + 1))], Reason.MALFORMED),
        (lambda: [frame(JoinRequest(export_names_json="x" * 10**6))] * 70, Reason.MALFORMED),
        (lambda: [frame(JoinRequest(tensors=[{}] * 10_000))] * 13, Reason.LAYOUT_IMPOSSIBLE),
    ],
    ids=["no zstd", "no protobuf", "truncated", "large part", "large sum", "many tensors"],
)
def test_frames_that_no_learner_sends_are_refused(make, reason):
    with pytest.raises(DilocoError) as caught:
        unpacked(JoinRequest(packed=make()))
    assert caught.value.reason is reason


def test_a_frame_cannot_change_who_joins():
    inner = JoinRequest(learner_id="b", tensors=[{"name": "w"}])
    request = unpacked(JoinRequest(learner_id="a", packed=[frame(inner)]))
    assert request == JoinRequest(learner_id="a", tensors=[{"name": "w"}])
