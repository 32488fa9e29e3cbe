"""Saves and restores a training loop's other objects, such as a scaler or a loader.

`StatefulObjects.capture` runs with every checkpoint. A restore has two phases. Tensors that are
shaped like the model, such as averaged weights, are written with it, because an island reshards
them. `StatefulObjects.restore` loads the rest after the join, before the schedulers first move.
"""

import contextlib
import copy
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Final, Protocol, runtime_checkable

import numpy as np
import torch
from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader

from decoupled_diloco.errors import invalid
from learner_client.checkpoint.outline import Tensors, flatten, json_from, json_tensor, unflatten
from learner_client.checkpoint.schedulers import apply_rates, parts_of, plain_scheduler
from learner_client.checkpoint.training_state import OBJECT_MARK
from learner_client.data.position import DataPosition
from learner_client.model.devices import DeviceOrder
from learner_client.model.tensors import plain_copy

_DEVICES: Final = "devices"
"""The key of each copied tensor's device. A process without an accelerator writes none."""
_PEAKS: Final = ("base_lrs", "max_lrs", "eta_min", "min_lrs")
"""The attributes in which schedulers keep rates from the script."""


@runtime_checkable
class Stateful(Protocol):
    """An object that a learner saves and restores with its own state."""

    def state_dict(self) -> Mapping[str, Any]:
        """Returns tensors, arrays, numbers, strings and None, in lists, tuples and dicts."""

    def load_state_dict(self, state: Any, /) -> object:  # noqa: ANN401 - what state_dict returned
        """Loads the result of `state_dict`."""


class StatefulObjects:
    """Saves and restores named objects. One that fails is skipped, so that the rest is kept.

    Each tensor returns to the device that it came from, by that device's number in ``devices``.

    Attributes:
        problems: one sentence for each failure so far.

    Raises:
        UsageError: ``CONFIG_INVALID`` unless ``given`` maps names to `Stateful` objects.
    """

    def __init__(
        self,
        given: Mapping[str, Stateful],
        position: DataPosition,
        optimizers: Sequence[Optimizer],
        devices: Callable[[], DeviceOrder],
    ) -> None:
        if not isinstance(given, Mapping) or not all(
            isinstance(name, str) and name.isidentifier() and isinstance(value, Stateful)
            for name, value in given.items()
        ):
            raise invalid(
                "stateful must map identifiers to objects with state_dict and load_state_dict, as "
                'in stateful={"scaler": scaler}'
            )
        given = {name: plain_scheduler(x) for name, x in given.items()}
        self._position = position
        self._devices = devices
        self._rates = GivenRates(optimizers)
        self._options = _ScheduleOptions(given)
        self._objects: dict[str, Stateful] = {
            "data position": position,
            "learning rates": self._rates,
            "schedule options": self._options,
            **given,
        }
        self.problems: set[str] = set()

    def capture(self) -> tuple[Tensors, Tensors]:
        """Returns the live tensors that are resharded like the model, and copies of the rest."""
        weights: Tensors = {}
        copies: Tensors = {}
        devices: dict[str, torch.device] = {}
        for name, value in self._objects.items():
            try:
                tensors = flatten(OBJECT_MARK + name, value.state_dict())
                like_model = {k: x for k, x in tensors.items() if _is_weight(value, k, x)}
                copies |= {k: plain_copy(x) for k, x in tensors.items() if k not in like_model}
                devices |= {k: x.device for k, x in tensors.items() if k not in like_model}
                weights |= like_model
            except Exception as error:  # It is the user's code.
                self.problems.add(f"the state of {name!r} is not saved: {error}")
        if (order := self._devices()).is_in_use:
            copies[_DEVICES] = json_tensor({k: order.number_of(x) for k, x in devices.items()})
        return weights, copies

    def weights_among(self, saved: Collection[str]) -> Tensors:
        """Returns the live tensors of the objects' weights, for the names among ``saved``."""
        owners = {key.partition("/")[0] for key in saved}
        return {
            key: tensor
            for name, value in self._objects.items()
            if OBJECT_MARK + name in owners  # Asking a loader for its state would start it.
            for key, tensor in flatten(OBJECT_MARK + name, value.state_dict()).items()
            if key in saved
        }

    def restore(self, tensors: Tensors, *, is_resized: bool, with_data: bool = True) -> None:
        """Loads the saved objects. A loader's state is skipped if the number of ranks changed."""
        for name, value in self._objects.items():
            is_left_out = (is_resized or not with_data) and isinstance(value, DataLoader)
            is_left_out |= value is self._position and not with_data
            if is_left_out or OBJECT_MARK + name not in tensors:
                continue
            try:
                own = tensors | self._on_devices(OBJECT_MARK + name, value, tensors)
                state = self._options.applied(name, unflatten(OBJECT_MARK + name, own))
                if isinstance(value, LRScheduler):
                    self._rates.load_scheduler(value, state)
                else:
                    value.load_state_dict(state)
            except Exception as error:  # It is the user's code.
                self.problems.add(f"the state of {name!r} is not restored: {error!r}")
        if is_resized:
            self._position.forget_loader_state()

    def _on_devices(self, name: str, owner: Stateful, tensors: Tensors) -> Tensors:
        """Moves an object's tensors to their saved devices, or else to their current devices."""
        keys = {key for key in tensors if key.startswith(f"{name}/")}
        if not keys or not (order := self._devices()).is_in_use:
            return {}
        devices = {}
        if _DEVICES in tensors:
            devices = {k: order.device_of(x) for k, x in json_from(tensors[_DEVICES]).items()}
        elif owner is not self._position and not isinstance(owner, DataLoader):
            with contextlib.suppress(Exception):  # It may have no state before it has loaded one.
                devices = {k: x.device for k, x in flatten(name, owner.state_dict()).items()}
        return {key: tensors[key].to(devices[key]) for key in keys & devices.keys()}


class _ScheduleOptions:
    """Records the schedulers' initial values, so that a restart can use the script's new ones."""

    def __init__(self, given: Mapping[str, Stateful]) -> None:
        self._created = {
            name: _plain_values(value.state_dict())
            for name, value in given.items()
            if not isinstance(value, Optimizer | nn.Module)
            and any(isinstance(x, Optimizer) for x in getattr(value, "__dict__", {}).values())
            and not hasattr(value, "param_groups")
        }
        self._saved: Mapping[str, Mapping[str, Any]] = {}

    def state_dict(self) -> dict[str, dict[str, Any]]:
        return self._created

    def load_state_dict(self, state: Mapping[str, Mapping[str, Any]]) -> None:
        self._saved = state

    def applied(self, name: str, state: Any) -> Any:  # noqa: ANN401 - any state
        """Returns a saved state, with the script's new values wherever training changed nothing."""
        then = self._saved.get(name, {})
        now = self._created.get(name, {})
        if not then:
            return state
        saved = _plain_values(state)
        options = then.keys() & now.keys() - {"_last_lr"}  # `GivenRates` scales that one.
        constant = (key for key in options if saved.get(key) == then[key])
        return {**state, **{key: copy.deepcopy(now[key]) for key in constant}}


class GivenRates:
    """Records the script's learning rates, so that a restart can tell if they have changed."""

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        self._optimizers = optimizers
        self._saved: Mapping[str, Any] = {}
        # The current rate of an optimizer that has trained is no longer the one in the script.
        self._given = [
            _number(group.get("initial_lr", None if each.state else group.get("lr")))
            for each in optimizers
            for group in getattr(each, "param_groups", ())
        ]

    def load_scheduler(self, scheduler: LRScheduler, state: dict[str, Any]) -> None:
        """Loads a scheduler's position. If the script's rates have changed, it scales to match."""
        all_groups = (x for each in self._optimizers for x in getattr(each, "param_groups", ()))
        pairs = zip(all_groups, self._given, self._saved.get("given", ()), strict=False)
        factors = {id(group): now / then for group, now, then in pairs if now is not None and then}
        parts = _with_parts(scheduler)
        peaks = [{k: getattr(x, k) for k in _PEAKS if hasattr(x, k)} for x in parts]
        scheduler.load_state_dict(state)
        groups = scheduler.optimizer.param_groups
        if any(factors.get(id(group), 1) != 1 for group in groups):
            for part, own in zip(parts, peaks, strict=True):
                rates = zip(groups, part.get_last_lr(), strict=False)
                vars(part).update(own, _last_lr=[x * factors.get(id(g), 1) for g, x in rates])
        apply_rates(scheduler)

    def state_dict(self) -> dict[str, object]:
        """Returns each group's rate in the script."""
        return {"given": self._given}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Keeps the rates for comparison, and does not change the optimizer."""
        self._saved = state


def _plain_values(values: Mapping[str, Any]) -> dict[str, Any]:
    """Returns copies of the values that consist only of numbers, strings and None."""
    return {key: copy.deepcopy(x) for key, x in values.items() if _is_plain(x)}


def _is_plain(value: object) -> bool:
    if isinstance(value, list | tuple):
        return all(map(_is_plain, value))
    if isinstance(value, dict):
        return all(isinstance(key, str) and _is_plain(x) for key, x in value.items())
    return value is None or isinstance(value, int | float | str | np.number)


def _number(rate: object) -> float | None:
    rate = rate.tolist() if isinstance(rate, torch.Tensor) else rate
    return float(rate) if isinstance(rate, int | float) else None


def _with_parts(scheduler: LRScheduler) -> list[LRScheduler]:
    return [scheduler, *(x for part in parts_of(scheduler) for x in _with_parts(part))]


def _is_weight(owner: Stateful, key: str, tensor: torch.Tensor) -> bool:
    return "/" in key and (isinstance(owner, nn.Module) or hasattr(tensor, "to_local"))
