"""Finds the copies of the weights that an optimizer keeps, so that updates reach them too.

An optimizer that computes a parameter from its own copy would otherwise undo every update. There
are two kinds of copy. *Master weights* are the parameter in higher precision: updates overwrite
them, and outer gradients are taken from them. Any other copy, such as the slow weights of
Lookahead or the ``z`` of a schedule-free optimizer, is shifted by as much as the parameter.
That keeps each learner's own distance from the weights, until `WeightCopies.align` removes it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from decoupled_diloco.errors import Reason, UsageError
from learner_client.model.devices import LateCopy
from learner_client.model.optimizers import MASTER_GROUPS, layers_of
from learner_client.model.subclasses import is_encoded
from learner_client.model.tensors import local_tensor, sample_of
from learner_client.model.views import View

_Copies = Tensor | Sequence[Tensor] | None
WeightCopiesAdapter = Mapping[Tensor, _Copies] | Callable[[Tensor], _Copies]
"""Gives the tensors that hold a parameter's weights, its master weights first; None for none."""

# The state keys of ASGD and the variants of Lookahead, which give the weights for an evaluation.
_EVALUATION_KEYS: Final = frozenset(
    {"ax", "slow_param", "slow_buffer", "lookahead_slow_buff", "cached_params"}
)
_SCHEDULE_FREE_KEYS: Final = frozenset({"x", "y", "z"})
# MADGRAD, D-Adaptation and Prodigy measure their progress from these.
KNOWN_KEYS: Final = _EVALUATION_KEYS | {"x0", "p0"}
_FULL_PRECISION: Final = (torch.float32, torch.float64)
_NUM_COMPARED: Final = 8
_MAX_DISTANCE: Final = 0.25
"""State whose squared distance from the weights is below this share of their variance is a copy."""


class Copies(NamedTuple):
    """This rank's copies of one parameter, each in the shape of its local tensor."""

    master: Tensor | None
    others: list[Tensor]


class WeightCopies:
    """Looks up the copies of a parameter in optimizers, or through the user's adapter.

    State is recognized by its key where that is known, else by being close to the weights.

    Args:
        optimizers: the optimizers that train the model; they may be wrappers.
        adapter: replaces the search for every parameter for which it returns something.
    """

    def __init__(
        self, optimizers: Sequence[Optimizer] = (), adapter: WeightCopiesAdapter | None = None
    ) -> None:
        self._adapter = adapter
        self._layers = [layer for optimizer in optimizers for layer in layers_of(optimizer)]
        self._is_master: dict[tuple[int, str], bool] = {}
        self._grouped: dict[Tensor, Tensor] = {}
        self._sizes: list[tuple[int, ...]] = []
        self._num_refreshes = 0
        self._unread: dict[tuple[int, str], LateCopy] = {}

    def of(self, parameter: Tensor) -> Copies:
        """Returns the copies of a parameter as they are now.

        Raises:
            UsageError: ``CONFIG_INVALID`` if the adapter returns a tensor of another size.
        """
        if isinstance(parameter, View):
            return self._of_view(parameter)
        found = list(self._from_adapter(parameter)) or list(self._from_optimizers(parameter))
        if not found:
            return Copies(None, [])
        local = local_tensor(parameter)
        # By address: a wrapper may share its state, and an fp32 parameter may be its own master.
        distinct = {local_tensor(x).data_ptr(): (x, is_master) for x, is_master in found}
        distinct.pop(local.data_ptr(), None)
        master, others = None, []
        for copy, is_master in distinct.values():
            shaped = local_tensor(copy).view(local.shape)
            if is_master and master is None:
                master = shaped
            else:
                others.append(shaped)
        return Copies(master, others)

    def may_exist(self, parameters: Sequence[Tensor]) -> bool:
        """Whether any of these parameters may have a copy. It is far cheaper than `of` for each."""
        if self._adapter is not None or self._grouped or self._is_master:
            return True
        return View in map(type, parameters) or any(
            "master" in str(key) or key in KNOWN_KEYS or _gives_evaluation_weights(layer, key)
            for layer in self._layers
            for key in set[str]().union(*filter(None, map(_state_of(layer).get, parameters)))
        )

    def align(self, parameter: Tensor, *, is_final: bool) -> None:
        """Sets the copies in the optimizers' state to the weights, which all learners then share.

        Args:
            parameter: the parameter.
            is_final: whether training has ended. Until then, only copies that are known to give
                evaluation weights are set, because moving an anchor makes the next step jump.
        """
        if isinstance(parameter, View) and parameter.stepped is not None:
            parameter = parameter.stepped
        master, others = self.of(parameter)
        chosen = {
            local_tensor(value).data_ptr()
            for layer in self._layers
            for key, value in _state_of(layer).get(parameter, {}).items()
            if (is_final or _gives_evaluation_weights(layer, key))
            and _fits(value, parameter)
            and not is_encoded(value)
        }
        for copy in others:
            if copy.data_ptr() in chosen:
                copy.copy_(local_tensor(parameter) if master is None else master)

    def refresh(self) -> None:
        """Searches the optimizers when their state has grown, and otherwise ever more rarely."""
        self._num_refreshes += 1
        sizes = [_sizes_of(layer) for layer in self._layers]
        has_grown = sizes != self._sizes
        self._sizes = sizes
        if has_grown or self._num_refreshes.bit_count() == 1:
            self._sample_state()
        # New state may be a copy that this very update must reach, which is worth a wait.
        for key in [k for k, x in self._unread.items() if has_grown or x.is_ready()]:
            samples = self._unread.pop(key).result()
            pairs = list(zip(samples[::2], samples[1::2], strict=True))
            if _are_close(pairs):
                self._is_master[key] = _are_masters(pairs)

    def _sample_state(self) -> None:
        for index, layer in enumerate(self._layers):
            self._grouped |= _grouped_masters(layer)
            # The copies in PyTorch's own optimizers are all in KNOWN_KEYS.
            if not type(layer).__module__.startswith("torch.optim."):
                for key, pairs in _candidates(layer).items():
                    if (index, key) not in self._is_master:
                        self._unread[index, key] = LateCopy(x for pair in pairs for x in pair)

    def _of_view(self, view: View) -> Copies:
        if view.stepped is None:
            return Copies(None, [])
        master, others = self.of(view.stepped)
        master = view.stepped if view.has_master else master
        return Copies(None if master is None else view.cut(master), list(map(view.cut, others)))

    def _from_adapter(self, parameter: Tensor) -> Iterator[tuple[Tensor, bool]]:
        for index, copy in enumerate(adapted_copies(self._adapter, parameter)):
            if not _fits(copy, parameter):
                raise UsageError(
                    Reason.CONFIG_INVALID,
                    f"weight_copies gives a {copy.dtype} tensor of shape {tuple(copy.shape)} for a "
                    f"parameter of shape {tuple(parameter.shape)}; return a floating-point view "
                    "of just that parameter's weights",
                )
            yield copy, index == 0 and _is_more_precise(copy, parameter)

    def _from_optimizers(self, parameter: Tensor) -> Iterator[tuple[Tensor, bool]]:
        if parameter in self._grouped:
            yield self._grouped[parameter], True
        for index, layer in enumerate(self._layers):
            for key, value in _state_of(layer).get(parameter, {}).items():
                if "master" in str(key) and getattr(value, "dtype", None) in _FULL_PRECISION:
                    is_master: bool | None = True
                elif key in KNOWN_KEYS or _gives_evaluation_weights(layer, key):
                    is_master = False
                else:
                    is_master = self._is_master.get((index, key))
                if is_master is not None and _fits(value, parameter):
                    yield value, is_master


def adapted_copies(adapter: WeightCopiesAdapter | None, parameter: Tensor) -> Sequence[Tensor]:
    """Returns what the user's adapter gives for a parameter, as a sequence."""
    if adapter is None:
        return ()
    given = adapter.get(parameter) if isinstance(adapter, Mapping) else adapter(parameter)
    return [given] if isinstance(given, Tensor) else given or ()


def _gives_evaluation_weights(optimizer: Optimizer, key: str) -> bool:
    is_schedule_free = "ScheduleFree" in type(optimizer).__name__
    return key in (_SCHEDULE_FREE_KEYS if is_schedule_free else _EVALUATION_KEYS)


def _state_of(optimizer: Optimizer) -> Mapping[Tensor, Mapping[str, Tensor]]:
    return getattr(optimizer, "state", {})


def _sizes_of(optimizer: Optimizer) -> tuple[int, ...]:
    state = _state_of(optimizer)
    first = next(iter(state.values()), None)
    num_groups = len(getattr(optimizer, "param_groups", ()))
    return num_groups, len(state), len(first) if isinstance(first, Mapping) else 0


def _grouped_masters(optimizer: Optimizer) -> dict[Tensor, Tensor]:
    return {
        parameter: master
        for name in MASTER_GROUPS
        if (master_groups := getattr(optimizer, name, None))
        for group, masters in zip(optimizer.param_groups, master_groups, strict=False)
        for parameter, master in zip(group["params"], masters["params"], strict=False)
        if _fits(master, parameter)
    }


def _candidates(optimizer: Optimizer) -> dict[str, list[tuple[Tensor, Tensor]]]:
    """Returns, by state key, samples of state and weights of the largest parameters."""
    state = _state_of(optimizer)
    parameters = [key for key in state if isinstance(key, Tensor) and local_tensor(key).numel()]
    parameters.sort(key=Tensor.numel, reverse=True)
    candidates: dict[str, list[tuple[Tensor, Tensor]]] = {}
    for parameter in parameters:
        for key, value in state[parameter].items():
            is_wanted = len(candidates.get(key, ())) < _NUM_COMPARED
            # Quantized state cannot be sampled, and is too coarse to hold the weights.
            if is_wanted and _fits(value, parameter) and not is_encoded(value):
                weights = local_tensor(parameter)
                pair = sample_of(local_tensor(value).view(weights.shape)), sample_of(weights)
                candidates.setdefault(key, []).append(pair)
    return candidates


def _are_close(pairs: Sequence[tuple[Tensor, Tensor]]) -> bool:
    # Against the variance, not the norm: constant state must not pass for constant weights.
    distance = sum(float((x.float() - w.float()).square().sum()) for x, w in pairs)
    variance = sum(float((w.float() - w.float().mean()).square().sum()) for _, w in pairs)
    return distance < _MAX_DISTANCE * variance


def _are_masters(pairs: Sequence[tuple[Tensor, Tensor]]) -> bool:
    return any(_is_more_precise(x, w) for x, w in pairs) and all(
        torch.equal(x.to(w.dtype), w) for x, w in pairs
    )


def _is_more_precise(copy: Tensor, parameter: Tensor) -> bool:
    return copy.dtype.itemsize > parameter.dtype.itemsize


def _fits(value: object, parameter: Tensor) -> bool:
    if not isinstance(value, Tensor) or not value.is_floating_point():
        return False
    copy, local = local_tensor(value), local_tensor(parameter)
    return copy.shape == local.shape or (copy.numel() == local.numel() and copy.is_contiguous())
