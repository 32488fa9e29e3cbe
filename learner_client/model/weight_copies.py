"""Finds the copies of the weights that an optimizer keeps, so that updates reach them too.

An optimizer that computes a parameter from its own copy would otherwise undo every update. There
are two kinds of copy. *Master weights* are the parameter in higher precision: updates overwrite
them, and outer gradients are taken from them. Any other copy, such as the slow weights of
Lookahead or the ``z`` of a schedule-free optimizer, is shifted by as much as the parameter.
That keeps each learner's own distance from the weights, until `WeightCopies.align` removes it.
"""

import functools
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from decoupled_diloco.errors import Reason, invalid
from learner_client.model.devices import LateCopy
from learner_client.model.optimizers import MASTER_GROUPS, layers_of
from learner_client.model.tensors import is_encoded, local_tensor, sample_of
from learner_client.model.views import View
from learner_client.private_names import Warn

_Copies = Tensor | Sequence[Tensor | None] | None
WeightCopiesAdapter = Mapping[Tensor, _Copies] | Callable[[Tensor], _Copies]
"""Maps a parameter to the tensors that hold its weights, master weights first, or to None."""

# The state keys under which ASGD and the variants of Lookahead keep evaluation weights.
_EVALUATION_KEYS: Final = frozenset(
    {"ax", "slow_param", "slow_params", "slow_buffer", "lookahead_slow_buff", "cached_params"}
)
_SCHEDULE_FREE_KEYS: Final = frozenset({"x", "y", "z"})
# MADGRAD and D-Adaptation compute the weights from these; but see `is_origin`.
KNOWN_KEYS: Final = _EVALUATION_KEYS | {"x0", "p0"}
_FULL_PRECISION: Final = (torch.float32, torch.float64)
_NUM_COMPARED: Final = 8
_MAX_DISTANCE: Final = 0.25
"""State whose squared distance from the weights is below this share of their variance is a copy."""


class Copies(NamedTuple):
    """This rank's copies of one parameter, each in the shape of its local tensor."""

    master: Tensor | None
    others: list[Tensor]


class CloseState:
    """Takes state under an unknown key for a copy if samples of it are close to the weights.

    It takes such state for master weights if it has a higher precision and rounds exactly to them.

    Args:
        warn: is told once of each state that only this finder has given.
    """

    def __init__(self, layers: Sequence[Optimizer], warn: Warn = lambda *_: None) -> None:
        self._layers = layers
        self._warn_once = functools.cache(warn)
        self._is_master: dict[tuple[int, str], bool] = {}
        """Has an item for each copy that was found, by the optimizer's index and the state key."""
        self._pending: dict[tuple[int, str], LateCopy] = {}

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
                    self._warn_once(
                        Reason.COPIES_GUESSED,
                        f"the state {key!r} of {type(layer).__name__} is close to the weights, so "
                        "the fleet's updates move it with them. If it is a copy that they must "
                        "reach, name it with weight_copies=... (docs/training-loop.md). If it must "
                        "stay as it is, pass weight_copies=lambda p: p",
                    )
                    yield value, self._is_master[index, key]

    def _judge(self, keys: Sequence[tuple[int, str]]) -> None:
        for key in keys:
            samples = self._pending.pop(key).result()
            pairs = list(zip(samples[::2], samples[1::2], strict=True))
            if _are_close(pairs):
                self._is_master[key] = _are_masters(pairs)


class WeightCopies:
    """Looks up the copies of a parameter in optimizers, or through the user's adapter.

    State is recognized by the keys that optimizers are known to use for it.

    Args:
        optimizers: the optimizers that train the model; they may be wrappers.
        adapter: replaces the search for every parameter for which it returns something.

    Attributes:
        finder: adds further copies, for the parameters that the adapter leaves out.
    """

    def __init__(
        self, optimizers: Sequence[Optimizer] = (), adapter: WeightCopiesAdapter | None = None
    ) -> None:
        self.adapter = adapter
        self.layers = [layer for optimizer in optimizers for layer in layers_of(optimizer)]
        self.finder = CloseState(layers=())
        self._grouped: dict[Tensor, Tensor] = {}
        self._sizes: list[tuple[int, ...]] = []
        self._num_refreshes = 0

    def of(self, parameter: Tensor) -> Copies:
        """Returns the copies of a parameter as they are now.

        Raises:
            UsageError: ``CONFIG_INVALID`` if the adapter returns a tensor of another size.
        """
        if isinstance(parameter, View):
            return self._of_view(parameter)
        found = list(self._from_adapter(parameter)) or self._from_optimizers(parameter)
        if not found:
            return Copies(None, [])
        local = local_tensor(parameter)
        # By address: a wrapper may share its state, and an fp32 parameter may be its own master.
        distinct = {local_tensor(x).data_ptr(): (x, is_master) for x, is_master in found}
        distinct.pop(local.data_ptr(), None)
        master = None
        others = []
        for copy, is_master in distinct.values():
            shaped = local_tensor(copy).view(local.shape)
            if is_master and master is None:
                master = shaped
            else:
                others.append(shaped)
        return Copies(master, others)

    def may_exist(self, parameters: Sequence[Tensor]) -> bool:
        """Whether any of these parameters may have a copy. It is far cheaper than `of` for each."""
        if self.adapter is not None or self._grouped or self.finder.has_found():
            return True
        for layer in self.layers:
            keys = frozenset[str]().union(*filter(None, map(state_of(layer).get, parameters)))
            if _may_name_copies(type(layer).__name__, keys):
                return True
        return View in map(type, parameters)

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
            for layer in self.layers
            for key, value in state_of(layer).get(parameter, {}).items()
            if (is_final or _gives_evaluation_weights(type(layer).__name__, key))
            and fits(value, parameter)
            and not is_encoded(value)
        }
        for copy in others:
            if copy.data_ptr() in chosen:
                copy.copy_(local_tensor(parameter) if master is None else master)

    def refresh(self) -> None:
        """Searches the optimizers when their state has grown, and otherwise ever more rarely."""
        self._num_refreshes += 1
        sizes = [_sizes_of(layer) for layer in self.layers]
        has_grown = sizes != self._sizes
        self._sizes = sizes
        if has_grown or self._num_refreshes.bit_count() == 1:
            for layer in self.layers:
                self._grouped |= _grouped_masters(layer)
            self.finder.search(has_grown=has_grown)
        self.finder.refresh()

    def _of_view(self, view: View) -> Copies:
        if view.stepped is None:
            return Copies(None, [])
        master, others = self.of(view.stepped)
        master = view.stepped if view.has_master else master
        return Copies(None if master is None else view.cut(master), list(map(view.cut, others)))

    def _from_adapter(self, parameter: Tensor) -> Iterator[tuple[Tensor, bool]]:
        for index, copy in enumerate(adapted_copies(self.adapter, parameter)):
            if not fits(copy, parameter):
                raise invalid(
                    f"weight_copies gives a {copy.dtype} tensor of shape {tuple(copy.shape)} for a "
                    f"parameter of shape {tuple(parameter.shape)}; return a floating-point view "
                    "of just that parameter's weights"
                )
            yield copy, index == 0 and is_more_precise(copy, parameter)

    def _from_optimizers(self, parameter: Tensor) -> list[tuple[Tensor, bool]]:
        found = [(self._grouped[parameter], True)] if parameter in self._grouped else []
        for layer in self.layers:
            for key, value in state_of(layer).get(parameter, {}).items():
                is_precise = getattr(value, "dtype", None) in _FULL_PRECISION
                is_master = is_precise and "master" in str(key)
                is_known = is_master or _is_known_key(type(layer).__name__, key)
                if is_known and fits(value, parameter) and not is_origin(layer, key):
                    found.append((value, is_master))
        if self.finder.has_found():
            known = {local_tensor(x).data_ptr() for x in (parameter, *(x for x, _ in found))}
            found += self.finder.copies_of(parameter, known)
        return found


def adapted_copies(adapter: WeightCopiesAdapter | None, parameter: Tensor) -> Sequence[Tensor]:
    """Returns what the user's adapter gives for a parameter, as a sequence."""
    if adapter is None:
        return ()
    given = adapter.get(parameter) if isinstance(adapter, Mapping) else adapter(parameter)
    return [given] if isinstance(given, Tensor) else [x for x in given or () if x is not None]


@functools.lru_cache  # Every copy of a fragment asks this, and the keys rarely change.
def _may_name_copies(optimizer_class: str, keys: frozenset[str]) -> bool:
    return any("master" in str(key) or _is_known_key(optimizer_class, key) for key in keys)


def _is_known_key(optimizer_class: str, key: str) -> bool:
    return key in KNOWN_KEYS or _gives_evaluation_weights(optimizer_class, key)


def _gives_evaluation_weights(optimizer_class: str, key: str) -> bool:
    is_schedule_free = "ScheduleFree" in optimizer_class
    return key in (_SCHEDULE_FREE_KEYS if is_schedule_free else _EVALUATION_KEYS)


def is_origin(optimizer: Optimizer, key: str) -> bool:
    """Whether state holds the first weights, from which Prodigy measures the distance covered.

    That state must not be shifted. Otherwise the distance would include steps that updates have
    undone, and the step size would grow until the model diverges.
    """
    return key == "p0" and any("Prodigy" in x.__name__ for x in type(optimizer).__mro__)


def has_unknown_keys(optimizer: Optimizer) -> bool:
    """Whether an optimizer may have copies beyond `KNOWN_KEYS`. PyTorch's own have none."""
    return not type(optimizer).__module__.startswith("torch.optim.")


def state_of(optimizer: Optimizer) -> Mapping[Tensor, Mapping[str, Tensor]]:
    """Returns an optimizer's state by parameter; a wrapper may have none."""
    return getattr(optimizer, "state", {})


def _sizes_of(optimizer: Optimizer) -> tuple[int, ...]:
    state = state_of(optimizer)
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
        if fits(master, parameter)
    }


def is_more_precise(copy: Tensor, parameter: Tensor) -> bool:
    """Whether a copy has a wider dtype than its parameter."""
    return copy.dtype.itemsize > parameter.dtype.itemsize


def fits(value: object, parameter: Tensor) -> bool:
    """Whether a value could hold this rank's weights of a parameter."""
    if not isinstance(value, Tensor) or not value.is_floating_point():
        return False
    copy = local_tensor(value)
    local = local_tensor(parameter)
    return copy.shape == local.shape or (copy.numel() == local.numel() and copy.is_contiguous())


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
    floats = [(state.float(), weights.float()) for state, weights in pairs]
    distance = sum(float((state - weights).square().sum()) for state, weights in floats)
    variance = sum(float((weights - weights.mean()).square().sum()) for _, weights in floats)
    return distance < _MAX_DISTANCE * variance


def _are_masters(pairs: Sequence[tuple[Tensor, Tensor]]) -> bool:
    are_exact = (torch.equal(state.to(weights.dtype), weights) for state, weights in pairs)
    return any(is_more_precise(state, weights) for state, weights in pairs) and all(are_exact)
