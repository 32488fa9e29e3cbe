"""Saves and restores the global random generators of Python, NumPy, PyTorch and its devices."""

from __future__ import annotations

import random
from typing import Any, Final

import numpy as np
import torch

from decoupled_diloco.errors import Reason, UsageError
from learner_client.checkpoint.outline import Tensors
from learner_client.model.device_order import DeviceOrder

_MT19937_WORDS: Final = 624


def capture_rng(order: DeviceOrder) -> Tensors:
    """Returns the states of this process's global random generators."""
    _, words, gauss = random.getstate()
    kind, keys, position, has_gauss, cached = np.random.get_state(legacy=True)
    assert kind == "MT19937", kind
    state = {
        "torch": torch.get_rng_state(),
        "python": torch.tensor(words, device="cpu"),
        "python_gauss": torch.tensor(
            [] if gauss is None else [gauss], dtype=torch.float64, device="cpu"
        ),
        "numpy": torch.tensor([*np.asarray(keys).tolist(), position, has_gauss], device="cpu"),
        "numpy_gauss": torch.tensor([cached], dtype=torch.float64, device="cpu"),
    }
    if order.is_in_use:
        state |= {k: torch.get_device_module(x).get_rng_state(x) for k, x in _by_key(order).items()}
    return state


def check_rng(rng: Tensors) -> None:
    """Raises ``CONFIG_INVALID`` unless generators of each kind accept these states."""
    try:
        _load_rng(rng, random.Random(), np.random.RandomState(), torch.Generator())
    except (KeyError, ValueError, TypeError, IndexError, OverflowError, RuntimeError) as error:
        raise UsageError(
            Reason.CONFIG_INVALID,
            f"this is not a training state: the state of a random generator is invalid ({error!r})",
        ) from None


def restore_rng(rng: Tensors, order: DeviceOrder) -> None:
    """Loads the result of `capture_rng`."""
    _load_rng(rng, random, np.random, torch.default_generator)
    for key, device in _by_key(order).items():
        if key in rng:
            torch.get_device_module(device).set_rng_state(rng[key], device)


def _load_rng(rng: Tensors, python: Any, numpy: Any, pytorch: torch.Generator) -> None:  # noqa: ANN401
    gauss = rng["python_gauss"].tolist()
    python.setstate((3, tuple(rng["python"].tolist()), gauss[0] if gauss else None))
    *keys, position, has_gauss = rng["numpy"].tolist()
    if not 0 <= position <= len(keys) == _MT19937_WORDS:  # NumPy would read beyond its state.
        raise ValueError("NumPy's state has the wrong size or position")
    numpy.set_state(("MT19937", keys, position, has_gauss, float(rng["numpy_gauss"])))
    pytorch.set_state(rng["torch"])


def _by_key(order: DeviceOrder) -> dict[str, torch.device]:
    """Returns each device under its key in a file, such as ``cuda`` and ``cuda.1``."""
    return {f"{x.type}.{i}" if i else x.type: x for i, x in enumerate(order.devices)}
