"""Inner state: the inner optimizer's state, keyed by parameter name so a peer can load it.

It is captured on the training thread between steps, and sent or saved as safetensors. It is never
pickled.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Final, Protocol, runtime_checkable

import torch
from torch.optim import LBFGS, Optimizer

from decoupled_diloco.codecs.base import Payload
from decoupled_diloco.errors import DilocoError, Reason, UsageError
from learner_client.core.progress import note_progress
from learner_client.model import lbfgs_state, safetensors_io
from learner_client.model.optimizers import (
    Slots,
    is_partitioned,
    layers_of,
    parameters_of,
    slots_of,
)
from learner_client.model.parameters import plain_name
from learner_client.model.parts import Model, module_of
from learner_client.model.state_probe import StateProbe
from learner_client.model.subclasses import decoded, plain_copy, write_values
from learner_client.model.tensors import local_tensor
from learner_client.model.weight_copies import KNOWN_KEYS, WeightCopiesAdapter, adapted_copies

PREFIX: Final = "optimizer."
_CHECKED_AT_ONCE: Final = 1 << 20
"""Elements per check for finiteness, whose temporaries are twice as large as its input."""


class DisposableState(dict[str, torch.Tensor]):
    """A state that the caller of ``restore`` does not use again, so its tensors need no copy."""


class InnerState(Protocol):
    """Training state that is not merged but is sent to recovering peers, such as Adam's moments."""

    def capture(self) -> dict[str, torch.Tensor]:
        """Copies the state to the host. Called on the training thread, between steps.

        Returns:
            Contiguous CPU tensors by name. They must not share memory with the live state.
        """

    def restore(self, state: Mapping[str, torch.Tensor]) -> None:
        """Loads a captured state completely or not at all. Called while the loop is not training.

        Raises:
            DilocoError: the state does not fit. Nothing is changed in that case.
        """


@runtime_checkable
class Repairable(Protocol):
    """Optional methods of an ``InnerState``."""

    def is_stateless(self) -> bool:
        """Whether the state is empty even after training, as that of plain SGD."""

    def repair(self) -> None:
        """Resets NaN or infinite state to its initial value."""


class OptimizerState:
    """The ``InnerState`` of ``torch.optim`` optimizers.

    Tensors are named ``optimizer.<parameter name>.<key>``, such as ``optimizer.0.weight.exp_avg``.
    ``step`` and other numbers become zero-dimensional tensors. Hyperparameters (``param_groups``)
    are not included, and a parameter that was never trained has no state. For a DTensor, the state
    is this rank's shard, and ``Island`` combines the shards. Quantized state, such as that of
    torchao's low-bit AdamW, is captured as plain values and quantized again when restored.

    Args:
        model: provides the parameter names. Tied parameters use their first name. It may be a list
            of model parts, as for ``Island``.
        optimizer: one optimizer, or several with disjoint parameters. For a wrapper, the state of
            the wrapped optimizer is used.
        weight_copies: as for ``Learner``. Needed if the optimizer steps copies of the parameters
            instead of the parameters themselves.

    Attributes:
        optimizers: as given.
        weight_copies: as given.

    Raises:
        UsageError: ``CONFIG_INVALID`` as ``check``.
    """

    def __init__(
        self,
        model: Model,
        optimizer: Optimizer | Sequence[Optimizer],
        *,
        weight_copies: WeightCopiesAdapter | None = None,
    ) -> None:
        self._model = module_of(model)
        self.optimizers = tuple(optimizer) if isinstance(optimizer, Sequence) else (optimizer,)
        self.weight_copies = weight_copies
        if not self.optimizers:
            raise _unfit("the list of optimizers is empty; give those that train the model")
        self.check()

    def check(self) -> None:
        """Validates the current parameter groups.

        Raises:
            UsageError: ``CONFIG_INVALID`` if a parameter is not in the model or is in two
                optimizers.
        """
        self._parameters()

    def capture(self) -> dict[str, torch.Tensor]:
        """See ``InnerState``.

        Raises:
            UsageError: ``CONFIG_INVALID`` if the optimizer keeps state that belongs to no
                parameter, or that is neither a tensor nor a number.
        """
        return self.capture_some(lambda _: True)

    def capture_some(self, is_wanted: Callable[[str], bool]) -> dict[str, torch.Tensor]:
        """Like `capture`, for the parameters whose names are wanted."""
        parameters = self._local_parameters()
        known = {id(parameter) for _, parameter in parameters.values()}
        for optimizer in {optimizer for optimizer, _ in parameters.values()}:
            if any(id(key) not in known for key in optimizer.state):
                raise _unfit(
                    f"{type(optimizer).__name__} keeps state that belongs to no parameter; "
                    "inner state is moved by parameter name only"
                )
        return {
            f"{PREFIX}{name}.{key}": _copied(value, f"{name}.{key}")
            for name, held in parameters.items()
            if is_wanted(name)
            for key, value in _flat_slots(*held).items()
        }

    def restore(self, state: Mapping[str, torch.Tensor]) -> None:
        """See ``InnerState``; the optimizer's state may still be empty.

        Raises:
            UsageError: ``LAYOUT_MISMATCH`` if names, keys, shapes or dtypes do not match this
                optimizer, ``NON_FINITE`` if a value is NaN or infinite.
        """
        self.prepare_restore(state)()

    @torch.no_grad()
    def prepare_restore(self, state: Mapping[str, torch.Tensor]) -> Callable[[], None]:
        """Raises as `restore` and changes nothing. It returns the function that restores."""
        # A restarted script may not have added a parameter group yet; its state starts fresh.
        known = {plain_name(name) for name, _ in self._model.named_parameters()}
        local = self._local_parameters()
        given = _by_parameter(state)
        for name in given:
            if name not in known:
                raise _mismatch(f"the state of {name!r} matches no parameter of this model")
        # An overriding method may still use the state after calling this one.
        may_keep = isinstance(state, DisposableState)
        may_keep = may_keep and type(self).restore is OptimizerState.restore
        probe = StateProbe()
        checked = {
            name: _checked(name, given[name], *local[name], probe=probe, may_keep=may_keep)
            for name in local.keys() & given
        }

        @torch.no_grad()
        def restore() -> None:
            for name, (optimizer, parameter) in local.items():
                if name not in checked:
                    optimizer.state.pop(parameter, None)
                    continue
                slots = checked[name]
                if not isinstance(optimizer, LBFGS):
                    slots = {key: _moved(given[name][key], target) for key, target in slots.items()}
                optimizer.state[parameter] = slots
                note_progress()

        return restore

    def local_names(self) -> set[str]:
        """Returns the names of the parameters whose state this rank keeps."""
        return set(self._local_parameters())

    @property
    def is_partitioned(self) -> bool:
        """Whether other ranks keep the state of some parameters."""
        return any(is_partitioned(x) for each in self.optimizers for x in layers_of(each))

    def is_stateless(self) -> bool:
        """See ``Repairable``."""
        asked = set()
        for optimizer, parameter in self._local_parameters().values():
            if optimizer not in asked and parameter.requires_grad:
                asked.add(optimizer)
                if isinstance(optimizer, LBFGS) or _target(optimizer, parameter, StateProbe()):
                    return False
        return True

    @torch.no_grad()
    def repair(self) -> None:
        """See ``Repairable``. It writes in place, since CUDA graphs may refer to the memory."""
        probe = StateProbe()
        for optimizer, parameter in self._local_parameters().values():
            slots = _flat_slots(optimizer, parameter)
            broken = [key for key, value in slots.items() if not is_finite(value)]
            if not broken:
                continue
            if isinstance(optimizer, LBFGS):
                del optimizer.state[parameter]
                continue
            try:
                fresh = probe.first_slots(optimizer, parameter)
            except UsageError:
                fresh = {}
            # Step counts restart too, or Adam's bias correction would not fit the new moments.
            counts = [key for key, value in fresh.items() if not getattr(value, "ndim", 0)]
            for key in slots.keys() & {*broken, *counts}:
                value = _as_tensor(fresh.get(key, 0.0), key)
                optimizer.state[parameter][key] = _moved(value, slots[key])

    def _local_parameters(self) -> dict[str, tuple[Optimizer, torch.Tensor]]:
        """As `_parameters`, without those whose state another rank keeps."""
        return {name: x for name, x in self._parameters().items() if not is_partitioned(x[0])}

    def _parameters(self) -> dict[str, tuple[Optimizer, torch.Tensor]]:
        """Returns the stepped tensors by parameter name, each with its innermost optimizer."""
        held: dict[torch.Tensor, Optimizer] = {}
        for optimizer in self.optimizers:
            own = {p: layer for layer in layers_of(optimizer) for p in parameters_of(layer)}
            for parameter in own.keys() & held:
                raise _unfit(
                    f"two optimizers train one parameter of shape {tuple(parameter.shape)}; "
                    "give each parameter to one, tied ones too"
                )
            held |= own
        named = {}
        for name, parameter in self._model.named_parameters():
            for tensor in (parameter, *adapted_copies(self.weight_copies, parameter)):
                if tensor in held:
                    named[plain_name(name)] = held.pop(tensor), tensor
        if held:
            raise _unfit(
                f"the optimizer has {len(held)} parameters that the model lacks; give the model "
                "whose parameters it trains or, if they are master weights, name them with "
                "weight_copies=..."
            )
        return named


def encode_state(state: Mapping[str, torch.Tensor]) -> Payload:
    """Encodes a captured state as one safetensors payload."""
    return safetensors_io.encode(state)


def decode_state(payload: Payload) -> dict[str, torch.Tensor]:
    """Decodes an untrusted payload into new tensors.

    Raises:
        DilocoError: ``CORRUPT`` if it is not valid safetensors.
    """
    try:
        return safetensors_io.decode(payload)
    except ValueError as error:
        raise not_safetensors(len(payload), error) from None


def not_safetensors(num_bytes: int, error: ValueError) -> DilocoError:
    """Returns the error for a payload that cannot be decoded."""
    return DilocoError(
        Reason.CORRUPT, f"inner state of {num_bytes} bytes is not safetensors: {error}"
    )


def _target(optimizer: Optimizer, parameter: torch.Tensor, probe: StateProbe) -> Slots:
    """Returns a parameter's state, or blank tensors for the state that a first step creates."""
    return slots_of(optimizer, parameter) or probe.blank_slots(optimizer, parameter)


def _flat_slots(optimizer: Optimizer, parameter: torch.Tensor) -> Slots:
    slots = slots_of(optimizer, parameter)
    return lbfgs_state.flatten(slots) if isinstance(optimizer, LBFGS) else slots


def _by_parameter(state: Mapping[str, torch.Tensor]) -> dict[str, dict[str, torch.Tensor]]:
    slots: dict[str, dict[str, torch.Tensor]] = {}
    for full, value in state.items():
        name, _, key = full.removeprefix(PREFIX).rpartition(".")
        if not full.startswith(PREFIX) or not name or not key:
            raise _mismatch(f"{full!r} is not an inner state name ({PREFIX}<parameter>.<key>)")
        slots.setdefault(name, {})[key] = value
    return slots


def _checked(
    name: str,
    slots: dict[str, torch.Tensor],
    optimizer: Optimizer,
    parameter: torch.Tensor,
    *,
    probe: StateProbe,
    may_keep: bool,
) -> Slots:
    """Validates a given state and returns the slots to load it into. Changes nothing.

    With ``may_keep``, the given tensors themselves become the slots of a parameter without state,
    where their device and layout fit. Existing slots stay, since CUDA graphs may refer to them.
    """
    note_progress()
    for key, value in slots.items():
        if not is_finite(value):
            raise UsageError(Reason.NON_FINITE, f"state {key} of {name!r} is not finite")
    if isinstance(optimizer, LBFGS):
        return lbfgs_state.unflatten(slots, optimizer, copy=not may_keep)
    target = _target(optimizer, parameter, probe)
    # A wrapper such as Lookahead may add its copy of the weights later, and recreates it.
    if slots.keys() - (KNOWN_KEYS - target.keys()) != target.keys():
        raise _mismatch(
            f"state of {name!r} has {sorted(slots)}, this optimizer keeps {sorted(target)}; every "
            "learner needs the same optimizer with the same options"
        )
    for key, slot in target.items():
        value, wanted = slots[key], _as_tensor(slot, f"{name}.{key}")
        if value.shape != wanted.shape or value.dtype != wanted.dtype:
            raise _mismatch(
                f"state {key} of {name!r} is {value.dtype} {tuple(value.shape)}, this optimizer "
                f"keeps {wanted.dtype} {tuple(wanted.shape)}"
            )
    if may_keep and not slots_of(optimizer, parameter):
        return {k: slots[k] if _can_replace(x, slots[k]) else x for k, x in target.items()}
    return target


def _can_replace(slot: object, value: torch.Tensor) -> bool:
    return (
        type(slot) is torch.Tensor
        and (slot.device, slot.layout) == (value.device, value.layout)
        and slot.stride() == value.stride()
    )


def is_finite(value: object) -> bool:
    """Whether a tensor or number is free of NaN and infinity. Of a DTensor, this rank's shard."""
    if isinstance(value, torch.Tensor):
        if not value.is_floating_point():
            return True
        local = decoded(local_tensor(value))
        is_flat = local.is_cpu and local.layout == torch.strided and local.is_contiguous()
        is_split = is_flat and local.numel() > _CHECKED_AT_ONCE
        slabs = local.view(-1).split(_CHECKED_AT_ONCE) if is_split else [local]  # type: ignore[no-untyped-call]
        return all(bool(slab.isfinite().all()) for slab in slabs)
    return not isinstance(value, float) or math.isfinite(value)


def _moved(value: torch.Tensor, target: object) -> object:
    """Copies ``value`` into a tensor ``target``, or returns it as a Python number."""
    if isinstance(target, torch.Tensor):
        if target is not value:
            write_values(target, value)
        return target
    return value.item()


def _copied(value: object, name: str) -> torch.Tensor:
    note_progress()
    return plain_copy(_as_tensor(value, name))


def _as_tensor(value: object, name: str) -> torch.Tensor:
    if isinstance(value, torch.Tensor):
        return local_tensor(value)
    if isinstance(value, bool | int):
        return torch.tensor(value, device="cpu")
    if isinstance(value, float):
        return torch.tensor(value, dtype=torch.float64, device="cpu")
    raise _unfit(
        f"the optimizer keeps a {type(value).__name__} as {name}; only tensors and numbers can be "
        "moved"
    )


def _mismatch(message: str) -> UsageError:
    return UsageError(Reason.LAYOUT_MISMATCH, message)


def _unfit(message: str) -> UsageError:
    return UsageError(Reason.CONFIG_INVALID, message)
