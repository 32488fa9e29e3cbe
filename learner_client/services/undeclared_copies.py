"""Warns if the optimizer's state holds a copy of the weights that updates do not reach."""

from __future__ import annotations

from typing import Final

import torch
from torch import Tensor

from decoupled_diloco.errors import Reason
from learner_client.model.devices import LateCopy
from learner_client.model.observers import WeightObserver
from learner_client.model.parameters import ModuleParameters
from learner_client.model.subclasses import is_encoded
from learner_client.model.tensors import local_tensor, spread_elements
from learner_client.model.weight_copies import WeightCopies, fits, has_unknown_keys, state_of
from learner_client.private_names import Warn

_SAMPLED_STEP: Final = 4
"""By this inner step, the weights differ from a fixed copy of their start, even in a warm-up."""


class UndeclaredCopies(WeightObserver):
    """Compares the unknown state of one parameter per optimizer with its weights, once.

    If a state equals the weights after a step, the optimizer computes the weights from it. The
    check changes nothing, and reads its samples a step later, so it never waits for a device.
    """

    def __init__(self, copies: WeightCopies, warn: Warn) -> None:
        self._copies = copies
        self._warn = warn
        self._num_steps = 0
        self._unread: list[tuple[str, str, LateCopy]] = []

    def on_step(self) -> bool:
        """See `WeightObserver`."""
        self._num_steps += 1
        while self._unread:
            optimizer, key, copy = self._unread.pop()
            state, weights = copy.result()
            if weights.any() and torch.equal(state.to(weights.dtype), weights):
                self._unread.clear()
                self._warn(
                    Reason.STATE_NOT_MERGED,
                    f"the state {key!r} of {optimizer} holds the weights, but updates do not reach "
                    "it, so the optimizer may undo them all; name it with weight_copies=... "
                    "(docs/training-loop.md)",
                )
        if self._num_steps == _SAMPLED_STEP:
            self._sample()
        return False

    def _sample(self) -> None:
        for layer in filter(has_unknown_keys, self._copies.layers):
            state = state_of(layer)
            stepped = [x for x, slots in state.items() if _is_readable(x) and slots]
            # Only the parameters of the lowest precision may have master weights.
            chosen = max(stepped, key=lambda x: (-x.dtype.itemsize, x.numel()), default=None)
            if chosen is None:
                continue
            master, others = self._copies.of(chosen)
            known = {local_tensor(x).data_ptr() for x in (chosen, master, *others) if x is not None}
            for key, value in state[chosen].items():
                is_candidate = _is_readable(value) and fits(value, chosen)
                if is_candidate and local_tensor(value).data_ptr() not in known:
                    copy = LateCopy(map(spread_elements, (value, chosen)))
                    self._unread.append((type(layer).__name__, key, copy))


def _is_readable(value: object) -> bool:
    return isinstance(value, Tensor) and value.layout is torch.strided and not is_encoded(value)


def check_undeclared_copies(parameters: ModuleParameters, warn: Warn) -> None:
    """Adds the check to a model, unless its copies are declared or a finder looks for them."""
    if parameters.copies.finder is None and parameters.copies.adapter is None:
        parameters.observers.append(UndeclaredCopies(parameters.copies, warn))
