"""Keeps a script that restarts from setting the fleet back with weights that it has loaded.

A learner pushes the difference between its weights and the published copy. A script that loads its
first weights inside the ``with`` block loads them again after a restart, and that difference would
undo the training of the whole fleet. So would a last checkpoint with averaged weights swapped in.

From `ReplacedWeights.on_join`, a sample holds the *expected* weights: those after the join or the
last step, plus the updates that the learner has written since. It is compared only at the first
step and after the last, where it also tells whether the script has chosen a final model of its own.
Every change in between is the script's own business.
"""

import contextlib
import math
from collections.abc import Iterator
from typing import Final

import torch
from torch import Tensor

from decoupled_diloco.errors import Reason
from learner_client.model.devices import LateCopy, is_capturing
from learner_client.model.optimizers import hookable_layers
from learner_client.model.parameters import ModuleParameters
from learner_client.model.regions import Regions, WeightObserver
from learner_client.model.tensors import NUM_SPREAD, local_tensor, spread_elements
from learner_client.model.views import is_source
from learner_client.private_names import Warn

_NUM_TENSORS: Final = 6
_NUM_AT_JOIN: Final = 4096
"""Elements of a tensor that are compared at the first step. Few change sign in fine-tuning."""
_REVERSED_BY_STEP: Final = 0.005
"""A step reverses this share of a tensor's squared norm only if it is a third of the tensor."""
_ROUNDING: Final = 2**-6
"""Two roundings of one number to bf16 differ by less than this share."""

_UNDONE_WARNING: Final = (
    "the script loaded other weights after joining a trained run, which would set the fleet back, "
    "so the published copy was restored; load checkpoints before entering the learner, or pass "
    "check_updates=False if the change is intended"
)
_NOT_SAVED_WARNING: Final = (
    "the weights have changed since the last optimizer step, as when averaged ones are swapped in, "
    "so a restart discards the local progress in the last checkpoint; change them after the with "
    "block, or pass check_updates=False if they are to reach the fleet"
)


class ReplacedWeights(WeightObserver):
    """Follows a few trained tensors. In an island, it reads rank 0's part of them.

    Unless it ``protects`` the fleet, it only answers `have_changed`.
    """

    def __init__(self, parameters: ModuleParameters, warn: Warn, *, protects: bool) -> None:
        self._protects = protects
        self._parameters = parameters
        self._warn = warn
        named = parameters.named
        trained = (name for name, each in named.items() if each.requires_grad and is_source(each))
        self._all_names = names = [name for name in trained if local_tensor(named[name]).numel()]
        # Biases and norms say little: they are close to 0 or to 1 in every model.
        names = [name for name in names if named[name].ndim > 1] or names
        self._names = names[: -1 : math.ceil(len(names) / _NUM_TENSORS) or 1] + names[-1:]
        self._expected: list[Tensor] = []
        self._is_load_possible = False
        self._before_step: list[Tensor] = []
        self._frozen_at_join = b""
        self._hooks = contextlib.ExitStack()

    def on_join(self, *, is_trained: bool) -> None:
        """Takes the present weights as the fleet's, and waits for the optimizers' first step."""
        self._is_load_possible = self._protects and is_trained and bool(self._names)
        self._expected = self._sample()
        if self._is_load_possible:
            self._frozen_at_join = self._sample_frozen()
            for optimizer in self._parameters.optimizers:
                for layer in hookable_layers(optimizer):
                    self._hooks.enter_context(layer.register_step_pre_hook(self._on_optimizer))

    def _on_optimizer(self, *_: object) -> None:
        if not (torch.compiler.is_compiling() or self._before_step or is_capturing()):
            self._before_step = self._sample()

    @contextlib.contextmanager
    def around_write(self, fragment: int, regions: Regions) -> Iterator[None]:
        """Expects the values that the block writes, but no earlier change by the script."""
        if not self._expected or regions.names.isdisjoint(self._names):
            yield
            return
        before = self._sample()
        yield
        self._expected = [
            torch.where(new != old, new, expected)
            for old, new, expected in zip(before, self._sample(), self._expected, strict=True)
        ]

    def on_step(self) -> bool:
        """See `WeightObserver`. The first step in a trained run waits for the device."""
        must_restore = self._is_load_possible and self._was_loaded()
        if must_restore:
            self._warn(Reason.WEIGHTS_REPLACED, _UNDONE_WARNING)
        self._is_load_possible = False
        self._hooks.close()
        self._expected = self._sample()
        return must_restore

    def _was_loaded(self) -> bool:
        """Whether the first step began with weights that were not computed from the published ones.

        Rescaling, clipping, pruning and rounding reverse no sign, and a reset of some layers leaves
        the others alone. The training since a checkpoint has changed nearly all tensors, and some
        signs.
        """
        if self._sample_frozen() != self._frozen_at_join:
            return False  # A script that merges an adapter into its base resets the adapter.
        pairs = _on_host(self._expected, self._before_step or self._sample())
        if not self._before_step:
            # No hook has seen the step, which reverses a few small weights by itself.
            shares = (-(old * new).clamp(max=0).sum() / old.square().sum() for old, new in pairs)
            return 2 * sum(bool(share > _REVERSED_BY_STEP) for share in shares) > len(pairs)
        num_changed = sum(2 * int((old != new).sum()) > len(old) for old, new in pairs)
        is_any_reversed = any(bool((old * new < 0).any()) for old, new in pairs)
        return 4 * num_changed > 3 * len(pairs) and is_any_reversed

    def follow_all(self) -> None:
        """Follows every trained tensor from now on. Call it right after a step."""
        self._names = self._all_names
        self._before_step = []
        self._expected = self._sample()

    def have_changed(self) -> bool:
        """Whether the script has changed the model since its last step. It may wait."""
        # A load into the model leaves its master weights alone. Otherwise they differ by rounding.
        named = self._parameters.named
        pairs = _on_host(self._expected, [self._spread(named[name]) for name in self._names])
        is_near = all(torch.allclose(old, new, _ROUNDING, _ROUNDING**4) for old, new in pairs)
        return not (is_near and self._are_as_expected())

    def _are_as_expected(self) -> bool:
        return all(torch.equal(old, new) for old, new in _on_host(self._expected, self._sample()))

    def distrusts_weights(self, *, is_finished: bool) -> bool:
        """Whether the weights have changed since the last step, which a restart must not push."""
        have_changed = self._protects and not self._are_as_expected()
        if have_changed and not is_finished:
            self._warn(Reason.WEIGHTS_REPLACED, _NOT_SAVED_WARNING)
        return have_changed

    def on_leave(self) -> None:
        """Removes the hooks of a script that has taken no step."""
        self._hooks.close()

    def release(self) -> None:
        """Frees the samples on the devices, and follows no tensor any more."""
        self._names = self._all_names = []
        self._expected = []
        self._before_step = []

    def _sample(self) -> list[Tensor]:
        """Copies elements of the followed weights, on their devices and in the model's precision.

        It reads master weights, because a loop may copy those into the model only after the step.
        """
        parameters = self._parameters
        samples = []
        for name in self._names:
            parameter = parameters.named[name]
            weights = parameters.weights(name) if parameter.dtype.itemsize < 4 else parameter
            samples.append(self._spread(weights).to(parameter.dtype, copy=True))
        return samples

    def _spread(self, weights: Tensor) -> Tensor:
        return spread_elements(weights, _NUM_AT_JOIN if self._is_load_possible else NUM_SPREAD)

    def _sample_frozen(self) -> bytes:
        if self._parameters.frozen_weights == "local":
            return b""
        frozen = (each for each in self._parameters.named.values() if not each.requires_grad)
        samples = LateCopy(map(spread_elements, frozen)).result()
        return b"".join(sample.float().numpy().tobytes() for sample in samples)


def _on_host(old: list[Tensor], new: list[Tensor]) -> list[tuple[Tensor, Tensor]]:
    """Pairs two samples by tensor, in fp32 on the CPU. It waits for the device."""
    values = [sample.float() for sample in LateCopy([*old, *new]).result()]
    return list(zip(values[: len(old)], values[len(old) :], strict=True))
