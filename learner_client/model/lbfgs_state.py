"""Converts the state of ``torch.optim.LBFGS``, which holds lists, to named tensors and back."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import torch
from torch.optim import LBFGS

from decoupled_diloco.errors import Reason, UsageError
from learner_client.model.optimizers import Slots, parameters_of

_HISTORY: Final = ("old_dirs", "old_stps", "ro")
_VECTORS: Final = ("d", "prev_flat_grad", "old_dirs", "old_stps")
_NUMBERS: Final = ("func_evals", "n_iter", "t", "prev_loss")
_KEYS: Final = frozenset({*_HISTORY, *_VECTORS, *_NUMBERS, "H_diag"})

# The synchronizer relays 64 bytes per parameter and a little more; see `inner_state_limit`.
_HISTORY_BYTES_PER_ELEMENT: Final = 48
_HISTORY_EXTRA_BYTES: Final = 1 << 19


def flatten(slots: Slots) -> Slots:
    """Returns tensors and numbers only: entry i of a history list becomes ``KEY:i``.

    Of a long history only the newest pairs are kept, at least six in fp32, so that the state
    fits into a recovery. L-BFGS is valid with any length of history.
    """
    flat = {key: value for key, value in slots.items() if key in _KEYS and key not in _HISTORY}
    if slots.get("old_dirs"):
        vector = slots["old_dirs"][0]
        budget = _HISTORY_BYTES_PER_ELEMENT * vector.numel() + _HISTORY_EXTRA_BYTES
        num_pairs = budget // (2 * vector.nbytes)
        for key in _HISTORY:
            flat |= {f"{key}:{i}": value for i, value in enumerate(slots[key][-num_pairs:])}
    return flat


def unflatten(flat: Mapping[str, torch.Tensor], optimizer: LBFGS, *, copy: bool = True) -> Slots:
    """Reverses `flatten`, onto the device of the optimizer's parameters.

    Without ``copy``, the result may share memory with ``flat``.

    Raises:
        UsageError: ``LAYOUT_MISMATCH`` if it is not the state of such an optimizer.
    """
    parameters = list(parameters_of(optimizer))
    num_elements = sum(parameter.numel() for parameter in parameters)
    num_pairs = sum(key.startswith("ro:") for key in flat)
    history = {key: [f"{key}:{i}" for i in range(num_pairs)] for key in _HISTORY}
    required = {"func_evals", "n_iter", *(name for names in history.values() for name in names)}
    if "n_iter" in flat and flat["n_iter"].any():
        required |= _KEYS.difference(_HISTORY)
    shapes = {key: (num_elements,) if key.partition(":")[0] in _VECTORS else () for key in required}
    if shapes != {key: tuple(value.shape) for key, value in flat.items()}:
        raise UsageError(
            Reason.LAYOUT_MISMATCH,
            "the state is not that of an LBFGS over these parameters; every learner needs the "
            "same optimizer",
        )
    moved = {key: value.to(parameters[0].device, copy=copy) for key, value in flat.items()}
    slots: Slots = {key: [moved.pop(name) for name in names] for key, names in history.items()}
    return slots | {key: x.item() if key in _NUMBERS else x for key, x in moved.items()}
