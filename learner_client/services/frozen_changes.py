"""Warns of frozen parameters that change although the run does not hold them.

The run merges and exports only the tensors in its layout, which usually omits frozen parameters.
Whatever a learner learns in an omitted tensor is lost.
"""

from typing import Final

import torch
from torch import Tensor, nn

from decoupled_diloco.errors import Reason
from learner_client.errors import some_of
from learner_client.model.devices import LateCopy
from learner_client.model.parameters import plain_name
from learner_client.model.tensors import local_tensor, sample_of
from learner_client.services.script import Script

_FIRST_CHECK: Final = 16
_MIN_CHANGE: Final = 0.02
"""Relative to the weights. It is above the rounding of bf16, which unmerging an adapter leaves."""


class FrozenChanges:
    """Finds learned state among the frozen parameters, such as a codebook or averaged weights.

    It reads samples at the first inner step, and then at ever longer intervals. In an island, it
    reads rank 0's part of the model.
    """

    def __init__(self, script: Script) -> None:
        self._script = script
        self._model: nn.Module | None = None
        self._names: set[str] = set()
        self._first_samples: dict[str, Tensor] = {}
        self._pending: tuple[list[str], LateCopy] | None = None
        self._num_steps = 0

    def on_join(self) -> None:
        """Notes the frozen parameters outside the layout, which should be equal on all learners."""
        session = self._script.session
        if session is None or self._script.options.is_local:
            return
        self._model = session.module
        merged = {spec.name for spec in session.exchange.layout.tensors}
        self._names = {tensor.name for tensor in session.frozen} - merged

    def before_step(self) -> None:
        """Warns, at most once, if one of them has changed."""
        self._num_steps += 1
        self._compare()
        is_power_of_two = self._num_steps.bit_count() == 1
        if self._num_steps == 1 or (self._num_steps >= _FIRST_CHECK and is_power_of_two):
            samples = self._take_samples()
            copy = LateCopy(samples.values())
            self._pending = list(samples), copy
            if not copy.is_late:
                self._compare()

    def _compare(self) -> None:
        """Compares pending samples with each parameter's first. After a warning, the checks end."""
        if self._pending is None:
            return
        names, copy = self._pending
        self._pending = None
        samples = {name: x.float() for name, x in zip(names, copy.result(), strict=True)}
        self._first_samples = samples | self._first_samples
        changed = [name for name, now in samples.items() if _differ(self._first_samples[name], now)]
        if changed:
            self._names = set()
            self._first_samples = {}
            self._script.warn(
                Reason.STATE_NOT_MERGED,
                f"the frozen parameters {some_of(changed)} change in training, but the run does "
                "not merge or export them; begin the run with "
                'frozen_weights="shared", or make them buffers and name them in merged_buffers',
            )

    def _take_samples(self) -> dict[str, Tensor]:
        if self._model is None or not self._names:
            return {}
        return {
            plain_name(name): sample_of(local_tensor(parameter))
            for name, parameter in self._model.named_parameters()
            if plain_name(name) in self._names and _is_readable(parameter)
        }


def _is_readable(parameter: Tensor) -> bool:
    """Whether a parameter can be sampled, unlike quantized, sparse and offloaded ones."""
    if not parameter.is_floating_point() or parameter.is_meta or parameter.dtype.itemsize < 2:
        return False
    local = local_tensor(parameter)
    is_dense = type(local) is Tensor and local.layout is torch.strided
    return is_dense and local.untyped_storage().nbytes() > 0


def _differ(first: Tensor, now: Tensor) -> bool:
    return first.shape == now.shape and bool((now - first).norm() > _MIN_CHANGE * first.norm())
