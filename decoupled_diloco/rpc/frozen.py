"""Frozen parameters, as a learner describes them when it joins."""

from collections.abc import Iterable
from dataclasses import dataclass

from decoupled_diloco.layout import TensorSpec
from decoupled_diloco.rpc.wire import malformed, tensors_from, tensors_to
from decoupled_diloco.v1 import synchronizer_pb2

_DIGEST_BYTES = 16


@dataclass(frozen=True, slots=True, kw_only=True)
class FrozenTensor:
    """One parameter without ``requires_grad``.

    Attributes:
        name: dotted name in the model.
        digest: XXH3-128 of its dtype, shape and values.
        spec: its entry in a layout; None where it cannot be merged, as with quantized weights.
        shared: whether a new run is to have it in its layout, so that it may be unfrozen later.
    """

    name: str
    digest: bytes
    spec: TensorSpec | None = None
    shared: bool = False


def frozen_to(tensors: Iterable[FrozenTensor]) -> list[synchronizer_pb2.FrozenTensor]:
    """Converts frozen tensors to messages."""
    return [
        synchronizer_pb2.FrozenTensor(
            name=tensor.name,
            digest=tensor.digest,
            spec=None if tensor.spec is None else tensors_to([tensor.spec])[0],
            shared=tensor.shared,
        )
        for tensor in tensors
    ]


def frozen_from(messages: Iterable[synchronizer_pb2.FrozenTensor]) -> list[FrozenTensor]:
    """Reads frozen tensors.

    Raises:
        DilocoError: ``MALFORMED``, or what `TensorSpec` raises.
    """
    tensors = []
    for message in messages:
        spec = tensors_from([message.spec])[0] if message.HasField("spec") else None
        fits = not message.shared if spec is None else spec.name == message.name
        if not fits or len(message.digest) != _DIGEST_BYTES:
            raise malformed(f"frozen tensor {message.name[:80]!r} has a wrong digest or spec")
        tensors.append(
            FrozenTensor(name=message.name, digest=message.digest, spec=spec, shared=message.shared)
        )
    return tensors
