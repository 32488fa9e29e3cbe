"""Takes optimizer state that is close to the weights for a copy of them, which updates move.

Some optimizers keep such a copy, and compute the parameters from it. If the fleet's updates reached
only the parameters, the next step would undo them. A *master* is a copy in higher precision that
rounds exactly to the weights.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Sequence
from typing import Final

import torch
from torch import Tensor
from torch.optim import Optimizer

from decoupled_diloco.errors import Reason
from learner_client.model.devices import LateCopy
from learner_client.model.subclasses import is_encoded
from learner_client.model.tensors import local_tensor, sample_of
from learner_client.model.weight_copies import (
    fits,
    has_unknown_keys,
    is_more_precise,
    is_origin,
    state_of,
)
from learner_client.private_names import Warn

_NUM_COMPARED: Final = 8
_MAX_DISTANCE: Final = 0.25
"""State whose squared distance from the weights is below this share of their variance is a copy."""


class CloseState:
    """A `CopyFinder` that compares samples of each key's state with the weights.

    Args:
        layers: the optimizers and all that they wrap.
        warn: is told once of each state that only this finder has given.
    """

    def __init__(self, layers: Sequence[Optimizer], warn: Warn = lambda *_: None) -> None:
        self._layers = layers
        self._warn = warn
        self._is_master: dict[tuple[int, str], bool] = {}
        """Has an item for each copy that was found, by the optimizer's index and the state key."""
        self._pending: dict[tuple[int, str], LateCopy] = {}
        self._reported: set[tuple[type, str]] = set()

    def search(self, *, has_grown: bool) -> None:
        """Samples state that may be a copy. If the state ``has_grown``, it is judged at once."""
        for index, layer in enumerate(self._layers):
            if has_unknown_keys(layer):
                for key, pairs in _sample_state(layer).items():
                    if (index, key) not in self._is_master:
                        self._pending[index, key] = LateCopy(x for pair in pairs for x in pair)
        # New state may be a copy that this very update must reach, which is worth a wait.
        if has_grown:
            self._judge(list(self._pending))

    def refresh(self) -> None:
        """Judges the samples that have reached the host, without waiting for the others."""
        self._judge([key for key, x in self._pending.items() if x.is_ready()])

    def has_found(self) -> bool:
        """Whether `copies_of` may yield anything."""
        return bool(self._is_master)

    def copies_of(self, parameter: Tensor, known: Container[int]) -> Iterator[tuple[Tensor, bool]]:
        """Yields each copy whose address is not ``known``, and whether it is a master."""
        for index, layer in enumerate(self._layers):
            for key, value in state_of(layer).get(parameter, {}).items():
                is_copy = (index, key) in self._is_master and fits(value, parameter)
                if is_copy and local_tensor(value).data_ptr() not in known:
                    self._report(layer, key)
                    yield value, self._is_master[index, key]

    def _report(self, optimizer: Optimizer, key: str) -> None:
        if (type(optimizer), key) not in self._reported:
            self._reported.add((type(optimizer), key))
            self._warn(
                Reason.COPIES_GUESSED,
                f"the state {key!r} of {type(optimizer).__name__} is close to the weights, so the "
                "fleet's updates move it with them. If it is a copy that they must reach, name it "
                "with weight_copies=... (docs/training-loop.md). If it must stay as it is, pass "
                "weight_copies=lambda p: p",
            )

    def _judge(self, keys: Sequence[tuple[int, str]]) -> None:
        for key in keys:
            samples = self._pending.pop(key).result()
            pairs = list(zip(samples[::2], samples[1::2], strict=True))
            if _are_close(pairs):
                self._is_master[key] = _are_masters(pairs)


def _sample_state(optimizer: Optimizer) -> dict[str, list[tuple[Tensor, Tensor]]]:
    """Returns, by state key, samples of state and weights of the largest parameters."""
    state = state_of(optimizer)
    parameters = [key for key in state if isinstance(key, Tensor) and local_tensor(key).numel()]
    parameters.sort(key=Tensor.numel, reverse=True)
    candidates: dict[str, list[tuple[Tensor, Tensor]]] = {}
    for parameter in parameters:
        for key, value in state[parameter].items():
            is_wanted = len(candidates.get(key, ())) < _NUM_COMPARED
            is_wanted = is_wanted and not is_origin(optimizer, key)
            # Quantized state cannot be sampled, and is too coarse to hold the weights.
            if is_wanted and fits(value, parameter) and not is_encoded(value):
                weights = local_tensor(parameter)
                pair = sample_of(local_tensor(value).view(weights.shape)), sample_of(weights)
                candidates.setdefault(key, []).append(pair)
    return candidates


def _are_close(pairs: Sequence[tuple[Tensor, Tensor]]) -> bool:
    # Against the variance, not the norm: constant state must not pass for constant weights.
    distance = sum(
        float((state.float() - weights.float()).square().sum()) for state, weights in pairs
    )
    variance = sum(
        float((weights.float() - weights.float().mean()).square().sum()) for _, weights in pairs
    )
    return distance < _MAX_DISTANCE * variance


def _are_masters(pairs: Sequence[tuple[Tensor, Tensor]]) -> bool:
    return any(is_more_precise(state, weights) for state, weights in pairs) and all(
        torch.equal(state.to(weights.dtype), weights) for state, weights in pairs
    )
