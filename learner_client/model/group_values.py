"""The values that an optimizer learns beside its parameters' state, such as Prodigy's step size.

They are kept in ``param_groups``, among the script's hyperparameters, or in ``state`` under a
string key. The rest of the state is useless without them, so they travel in its notes, as JSON.
"""

import contextlib
import inspect
import math
from collections.abc import Callable, Container, Iterable, Mapping, MutableMapping, Sequence
from typing import Any, Final, NamedTuple, NotRequired, TypedDict

import numpy as np
import torch
from torch.optim import Optimizer

from learner_client.model.optimizers import is_partitioned, layers_of, wrapped_by
from learner_client.model.tensors import leaves_of
from learner_client.model.weight_copies import has_unknown_keys

GROUPS: Final = "groups"
"""The key of the notes that lists each `SavedGroup`."""

_OF_THE_SCRIPT: Final = frozenset({"params", "param_names", "lr", "initial_lr"})
_COUNTERS: Final = ("step", "k")
"""The usual keys under which an optimizer counts a group's steps."""
_MAX_ELEMENTS: Final = 16
"""A larger tensor in a group is no scalar statistic, but rather a buffer for communication."""
_WATCHED_STEPS: Final = 16
"""The steps to watch for learned values after a restore. A scaler may skip the first few."""

Names = Callable[[], Mapping[torch.Tensor, Sequence[str]]]
"""Returns the names of the parameters that each stepped tensor holds."""


class SavedGroup(TypedDict):
    """The learned values of one group. It goes to the group that has any of its parameters.

    Attributes:
        owner: tells a wrapper's groups from those inside it, and groups from ``state``.
        place: its position, for a group that lists no parameters, as under ZeRO 3.
        ranks: the ranks of a donating island that hold these values.
    """

    owner: str
    place: str
    parameters: list[str]
    values: dict[str, Any]
    ranks: NotRequired[list[int]]


class _Group(NamedTuple):
    """A parameter group, or an optimizer's ``state``, which counts as a group of all parameters."""

    place: str
    owner: str
    optimizer: Optimizer
    values: MutableMapping[Any, Any]
    parameters: Sequence[torch.Tensor]


class GroupValues:
    """Saves and restores the learned values, meaning any that differ from what the script set.

    The learning rate and the constant options are thus left out, so each script keeps its own.
    """

    def __init__(self, optimizers: Sequence[Optimizer], names: Names) -> None:
        self._optimizers = optimizers
        self._names = names
        self._given = self._read_given()
        self._is_settled = False
        self._restored_keys: set[str] = set()
        self._steps_to_watch = 0

    def settle(self) -> None:
        """Counts what the script has set until now as given, such as a scheduler's options."""
        if not self._is_settled and not any(map(_has_trained, self._layers())):
            self._given = self._read_given()
        self._is_settled = True

    def capture(self) -> list[SavedGroup]:
        """Returns the groups that have learned something."""
        learned = [(group, values) for group in self._groups() if (values := self._learned(group))]
        names = self._names() if learned else {}
        return [
            SavedGroup(owner=x.owner, place=x.place, parameters=_names_in(x, names), values=values)
            for x, values in learned
        ]

    def prepare_restore(self, saved: Sequence[SavedGroup] | None) -> Callable[[], None]:
        """Decodes a result of `capture`, and returns the function that restores it.

        None stands for a state that was saved without its groups; see `find_lost`.
        """
        names = self._names() if saved else {}
        by_name = {(x["owner"], k): x for x in reversed(saved or ()) for k in x["parameters"]}
        by_place = {x["place"]: x for x in reversed(saved or ())}
        writes = []
        for group in self._groups():
            matches = [by_name.get((group.owner, name)) for name in _names_in(group, names)]
            if match := next(filter(None, matches or [by_place.get(group.place)]), None):
                device = next((x.device for x in group.parameters), torch.device("cpu"))
                writes.append((group, {k: _decode(x, device) for k, x in match["values"].items()}))

        def restore() -> None:
            self.settle()
            self._restored_keys = set()
            self._steps_to_watch = _WATCHED_STEPS if saved is None else 0
            for group, values in writes:
                _write(group, values)

        return restore

    def restore_by_number(self, saved: Mapping[str, Mapping[str, Any]]) -> None:
        """Loads plain values by "I.J", which is group J of the innermost optimizer I."""
        groups = {id(group.values): group for group in self._groups()}
        for i, layer in enumerate(each for each in self._layers() if not wrapped_by(each)):
            for j, group in enumerate(getattr(layer, "param_groups", ())):
                if id(group) in groups and (values := saved.get(f"{i}.{j}")):
                    _write(groups[id(group)], values)
                    self._restored_keys.update(values)

    def find_lost(self) -> list[str]:
        """Returns, once, the learned keys that the restored state lacked. Call it after a step."""
        if not self._steps_to_watch:
            return []
        self._steps_to_watch -= 1
        lost = {
            key
            for group in self._groups()
            for key in self._learned(group).keys() - self._restored_keys
            if has_unknown_keys(group.optimizer) and key not in _arguments_of(group.optimizer)
        }
        if lost:
            self._steps_to_watch = 0
        return sorted(lost)

    def repair(self, restarted: Container[torch.Tensor]) -> None:
        """Sets each broken value back to the given one, or else to zero.

        A group's step count begins again with the moments of any ``restarted`` parameter, or Adam's
        bias correction would not fit the zeros.
        """
        for group in self._groups():
            given = self._given.get(group.place, {})
            for key, value in _encode_all(group.values).items():
                if _is_broken(value, given.get(key)):
                    _reset(group, key, _decode(given.get(key), torch.device("cpu")))
                elif key == "step" and any(x in restarted for x in group.parameters):
                    _reset(group, key, 1)

    def _learned(self, group: _Group) -> dict[str, Any]:
        now = _encode_all(group.values)
        given = self._given.get(group.place)
        if given is None:  # The group was added later, and may have trained since.
            given = {key: x for key, x in _given_in(group).items() if key not in _COUNTERS}
            self._given[group.place] = given
        return {k: x for k, x in now.items() if given.get(k, ...) != x and not _has(x, math.isnan)}

    def _read_given(self) -> dict[str, dict[str, Any]]:
        return {group.place: _given_in(group) for group in self._groups()}

    def _layers(self) -> list[Optimizer]:
        return [layer for optimizer in self._optimizers for layer in layers_of(optimizer)]

    def _groups(self) -> Iterable[_Group]:
        """Looks the groups up anew, because ``load_state_dict`` replaces them."""
        found: dict[int, _Group] = {}  # By identity, since a wrapper may share its inner groups.
        for i, layer in enumerate(self._layers()):
            # ZeroRedundancyOptimizer mirrors its inner groups, and overwrites them at each step.
            depth = 0 if is_partitioned(layer) else len(layers_of(layer)) - 1
            groups = getattr(layer, "param_groups", ())
            for j, x in enumerate(groups):
                found[id(x)] = _Group(f"{i}.{j}", f"group {depth}", layer, x, x["params"])
            if isinstance(state := getattr(layer, "state", None), dict):
                own = [tensor for group in groups for tensor in group["params"]]
                found[id(state)] = _Group(f"{i}", f"state {depth}", layer, state, own)
        return found.values()


def rename_parameters(
    groups: Iterable[SavedGroup], rename: Callable[[str], Iterable[str]]
) -> list[SavedGroup]:
    """Returns the groups with the names that ``rename`` gives for each of their parameters."""
    return [
        {**group, "parameters": [new for old in group["parameters"] for new in rename(old)]}
        for group in groups
    ]


def is_carried(key: object, value: object) -> bool:
    """Whether `GroupValues` takes care of an item of an optimizer's ``state``."""
    return bool(_encode_all({key: value}))


def _given_in(group: _Group) -> dict[str, Any]:
    """Returns the values that stem from the script.

    An optimizer that has trained, or was loaded, may hold learned values that will not change
    again. They have a default, but are no argument of its constructor.
    """
    if group.owner.startswith("state"):
        return {}
    given = _encode_all(group.values)
    if _has_trained(group.optimizer):
        defaults = getattr(group.optimizer, "defaults", {})
        internal = defaults.keys() - _arguments_of(group.optimizer)
        given |= _encode_all({key: defaults[key] for key in internal})
    return given


def _has_trained(optimizer: Optimizer) -> bool:
    return bool(getattr(optimizer, "state", None))


def _arguments_of(optimizer: Optimizer) -> set[str]:
    """Returns the names of the constructor arguments of an optimizer's class and its bases."""
    constructors = (vars(x).get("__init__") for x in type(optimizer).__mro__)
    functions = filter(inspect.isfunction, constructors)
    return {name for function in functions for name in inspect.signature(function).parameters}


def _names_in(group: _Group, names: Mapping[torch.Tensor, Sequence[str]]) -> list[str]:
    return [name for tensor in group.parameters for name in names.get(tensor, ())]


def _write(group: _Group, values: Mapping[str, Any]) -> None:
    for key, value in values.items():
        # A schedule-free optimizer that was saved for an evaluation would refuse to step.
        if key in _OF_THE_SCRIPT or (key == "train_mode" and not value):
            continue
        held = group.values.get(key)
        if isinstance(held, torch.Tensor) and held.shape == getattr(value, "shape", None):
            held.detach().copy_(value)  # In place, since a CUDA graph may refer to it.
        else:
            group.values[key] = value


def _reset(group: _Group, key: str, first: float | torch.Tensor | None) -> None:
    """Sets a number or a tensor, and leaves a container alone."""
    value = group.values[key]
    if isinstance(value, torch.Tensor):
        value.detach().copy_(torch.as_tensor(0 if first is None else first))
    elif isinstance(value, int | float):
        group.values[key] = 0.0 if first is None else first


def _encode_all(values: Mapping[Any, object]) -> dict[str, Any]:
    """Returns a group's values as JSON, without those that have no such form."""
    encoded = {}
    for key, value in values.items():
        if isinstance(key, str) and key not in _OF_THE_SCRIPT:
            with contextlib.suppress(TypeError):
                encoded[key] = _encode(value)
    return encoded


def _encode(value: object) -> object:
    """Returns a value as JSON. Raises ``TypeError`` for an object or a large tensor."""
    match value.item() if isinstance(value, np.generic) else value:
        case None | int() | float() | str() as plain:
            return plain
        case torch.Tensor() as x if type(x) is torch.Tensor and _is_small(x):
            dtype = str(x.dtype).removeprefix("torch.")
            return {"tensor": x.tolist(), "dtype": dtype, "is_on_host": x.is_cpu}
        case list() as items:
            return [_encode(item) for item in items]
        case tuple() as row:
            return {"tuple": _encode(list(row))}
        case dict() as table if all(isinstance(key, str) for key in table):
            return {"dict": {key: _encode(item) for key, item in table.items()}}
    raise TypeError(type(value).__name__)


def _decode(encoded: object, device: torch.device) -> Any:  # noqa: ANN401 - any value
    match encoded:
        case {"tensor": values, "dtype": dtype, "is_on_host": is_on_host}:
            place = "cpu" if is_on_host else device
            return torch.tensor(values, dtype=getattr(torch, dtype), device=place)
        case {"tuple": items}:
            return tuple(_decode(items, device))
        case {"dict": table}:
            return {key: _decode(item, device) for key, item in table.items()}
        case list():
            return [_decode(item, device) for item in encoded]
    return encoded


def _is_small(tensor: torch.Tensor) -> bool:
    is_readable = tensor.layout == torch.strided and not (tensor.is_meta or tensor.is_complex())
    return is_readable and tensor.numel() <= _MAX_ELEMENTS


def _is_broken(encoded: object, given: object) -> bool:
    """Whether a value holds NaN, or has overflowed. Only one that began finite can overflow."""
    began_finite = given is not None and not _has(given, math.isinf)
    return _has(encoded, math.isnan) or (began_finite and _has(encoded, math.isinf))


def _has(encoded: object, fault: Callable[[float], bool]) -> bool:
    return any(isinstance(x, float) and fault(x) for x in leaves_of(encoded))
