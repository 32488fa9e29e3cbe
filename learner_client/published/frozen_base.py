"""Compares an evaluator's frozen weights with those on which the run trains."""

import logging
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

import torch

from decoupled_diloco.errors import Reason, UsageError
from learner_client.errors import some_of
from learner_client.model.frozen import digest_of_weights

_LOG = logging.getLogger(__name__)

_DTYPES: Final = (torch.float32, torch.bfloat16, torch.float16)


class RecordedWeight(NamedTuple):
    """A frozen parameter of the run's first learner.

    Attributes:
        name: its name in the run.
        digest: its `digest_of_weights`, in hexadecimal.
        dtype: as in ``bfloat16``; empty if it is quantized, or if the run has recorded none.
    """

    name: str
    digest: str
    dtype: str


def check_frozen_base(
    parameters: Mapping[str, torch.Tensor], recorded: Iterable[RecordedWeight], *, is_strict: bool
) -> None:
    """Compares the parameters that both sides have. With DTensors, it is a collective.

    A difference is a warning, because the model may never read the tensor: PEFT, for example, keeps
    a classifier's random head beside the trained copy. A digest also cannot tell other weights from
    the same ones in another precision.

    Raises:
        UsageError: LAYOUT_MISMATCH with ``is_strict``, for a difference at equal dtypes.
    """
    different = []
    doubtful = []
    for name, digest, dtype in recorded:
        if name not in parameters:
            continue
        tensor = _gather(parameters[name])
        if (own := digest_of_weights(tensor)) is None or own.hex() == digest:
            continue
        is_plain = type(tensor) is torch.Tensor and tensor.dtype in _DTYPES
        casts = (digest_of_weights(tensor.to(other)) for other in _DTYPES if other != tensor.dtype)
        if is_plain and str(tensor.dtype) == f"torch.{dtype}":
            different.append(name)
        elif not is_plain or bytes.fromhex(digest) not in casts:
            doubtful.append(name)
    if different:
        message = (
            f"the frozen parameters {some_of(different)} differ between this evaluator and the "
            "run's first learner; load the same weights, or seed their initialization alike. If "
            "they are meant to differ or are never read, pass check_frozen=False"
        )
        if is_strict:
            raise UsageError(Reason.LAYOUT_MISMATCH, message, tensor=different[0])
        _LOG.warning("the figures may be another model's: %s", message)
    if doubtful:
        _LOG.warning(
            "the frozen parameters %s are not those of the run's first learner, so the figures may "
            "be another model's; if they differ only in precision, pass check_frozen=False",
            some_of(doubtful),
        )


def _gather(parameter: Any) -> torch.Tensor:  # noqa: ANN401 - DTensor is slow to import
    tensor: torch.Tensor = parameter.detach()
    if hasattr(parameter, "full_tensor"):  # An offloaded shard must return to its mesh's device.
        tensor = parameter.detach().to(parameter.device_mesh.device_type).full_tensor()
    return tensor
