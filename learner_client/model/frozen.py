"""Decides what happens to frozen parameters, and computes the digests that are compared."""

import contextlib
import logging
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from math import prod
from typing import Any, Final

import torch
import xxhash
from torch import Tensor, nn

from learner_client.model.placement import SHARDS
from learner_client.model.tensors import is_dense
from learner_client.model.views import View, whole_name, whole_shape

_LOG = logging.getLogger(__name__)

FROZEN_MODES: Final = ("auto", "shared", "fixed", "local")
"""The values of ``frozen_weights``; see ``Learner``."""

ALWAYS_SHARED_ELEMENTS: Final = 1 << 22
"""Up to this many frozen elements are cheap to send, even if few elements are trainable."""

_LOSSLESS_IN_FP32: Final = (torch.float32, torch.bfloat16, torch.float16)
_PLAIN_CLASSES: Final = (nn.Parameter, Tensor, View)


def shares_frozen(mode: str, model: nn.Module, names: Mapping[nn.Parameter, Sequence[str]]) -> bool:
    """Whether a new run is to share the frozen parameters after comparing them.

    Warns before the first step if they must stay frozen and the user has not chosen that. A sharded
    tensor counts whole, so that the result does not depend on the number of ranks.
    """
    tensors = {whole_name(found[0]): x for x, found in names.items()}.values()
    num_frozen = sum(prod(whole_shape(x)) for x in tensors if not x.requires_grad)
    num_trainable = sum(prod(whole_shape(x)) for x in tensors if x.requires_grad)
    # The base model of a PEFT adapter is never unfrozen.
    if mode != "auto" or not num_frozen or hasattr(model, "peft_config"):
        return False
    if num_frozen <= max(num_trainable, ALWAYS_SHARED_ELEMENTS):
        return True
    _LOG.warning(
        "%d of %d parameters are frozen. They are not sent, so they cannot be unfrozen during the "
        'run. Pass frozen_weights="shared" if they will be, or "fixed" to silence this warning',
        num_frozen,
        num_frozen + num_trainable,
    )
    return False


def resized_embeddings(model: nn.Module) -> list[nn.Parameter]:
    """Returns the frozen embeddings of a PEFT model if they have rows that its base model lacks.

    Only the learners have those rows, so the run must hold these tensors for its adapter.
    """
    tuned: Any = next((module for module in model.modules() if "peft_config" in vars(module)), None)
    if not getattr(tuned, "name_or_path", ""):
        return []
    size = getattr(tuned.config.get_text_config(), "vocab_size", 0)
    if size <= (_base_vocabulary_size(tuned.config.get_config_dict, tuned.name_or_path) or size):
        return []
    layers = filter(None, (tuned.get_input_embeddings(), tuned.get_output_embeddings()))
    named = (pair for layer in layers for pair in layer.named_parameters())
    # With `modules_to_save`, a trained copy takes the place of the original.
    return [x for name, x in named if not x.requires_grad and "original_module" not in name]


@cache
def _base_vocabulary_size(read_config: Callable[[str], Any], name_or_path: str) -> int:
    """Reads a base model's configuration, as PEFT does when it saves. Returns 0 without one."""
    values: dict[str, Any] = {}
    with contextlib.suppress(OSError, ValueError):
        values, _ = read_config(name_or_path)
    return int(values.get("text_config", values).get("vocab_size", 0))


def can_share(parameter: Tensor) -> bool:
    """Whether a frozen parameter passes through the synchronizer without changing a bit."""
    if (placements := getattr(parameter, "placements", None)) is None:
        is_plain = type(parameter.data) is Tensor and type(parameter) in _PLAIN_CLASSES
    else:
        is_plain = all(type(x).__name__ in (*SHARDS, "Replicate") for x in placements)
    is_lossless = is_plain and parameter.dtype in _LOSSLESS_IN_FP32
    return is_lossless and is_dense(parameter) and parameter.numel() > 0


def digest_of_weights(tensor: Tensor) -> bytes | None:
    """Returns the XXH3-128 of dtype, shape and values; None if there are no values to read."""
    if tensor.is_meta or hasattr(tensor, "placements"):
        return None
    values = tensor.detach()
    if values.is_quantized or type(values) is not Tensor:
        try:
            values = values.dequantize()
        except RuntimeError, TypeError:  # A tensor subclass need not offer it.
            return None
    values = values.to_dense().cpu().contiguous()
    digest = xxhash.xxh3_128(f"{values.dtype} {tuple(values.shape)}".encode())
    digest.update(values.reshape(-1).view(torch.uint8).numpy().data)
    return digest.digest()
