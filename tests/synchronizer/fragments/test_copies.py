"""Zero-copy paths produce the same bytes and do not modify their inputs."""

import pytest
import safetensors.torch
import torch

from decoupled_diloco.codecs import chunk_message, get_codec
from decoupled_diloco.kernels import bytes_of
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from decoupled_diloco.values.versions import Version, copy_digest
from learner_client.sync.updates import StagedUpdate, apply_verified
from synchronizer_server.replication.messages import encode_tensor


def vector_digest(tensor: torch.Tensor) -> bytes:
    return copy_digest(bytes_of(tensor.numpy()))


def test_a_chunk_filled_in_place_makes_the_same_message():
    chunk = types_pb2.Chunk(offset_bytes=7, data=b"abc")
    assert chunk_message(pb.PushRequest, 7, memoryview(b"abc")) == pb.PushRequest(chunk=chunk)


def test_a_tensor_goes_to_a_standby_from_its_own_memory():
    tensor = torch.arange(5.0)
    payload = encode_tensor(0, "momentum", tensor.numpy()).payload
    tensor += 1
    assert payload == get_codec("fp32").encode(tensor.numpy())
    assert payload.readonly


@pytest.mark.parametrize("name", ["fp32", "bf16", "int4"])
def test_an_update_leaves_base_and_payload_alone_and_its_result_can_be_saved(name):
    codec, base = get_codec(name), torch.arange(5.0)
    sent = bytes(codec.encode(base.numpy() / 3))
    expected = base + torch.from_numpy(codec.decode(sent, 5))
    update = StagedUpdate(
        fragment=0,
        base=Version(1, 0, vector_digest(base)),
        result=Version(1, 1, vector_digest(expected)),
        codec=name,
        num_elements=5,
        payload=memoryview(bytearray(sent)),
    )
    changes = [update.decode((update.base, base))]
    saved = safetensors.torch.save({"x": apply_verified(0, update.result, changes, base)})
    assert torch.equal(safetensors.torch.load(saved)["x"], expected)
    assert vector_digest(base) == update.base.digest
    assert update.payload == sent
