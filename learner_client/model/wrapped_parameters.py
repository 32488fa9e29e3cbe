"""Finds the `ModuleParameters` to which a script's own ``Parameters`` pass their calls."""

from __future__ import annotations

import contextlib
import inspect
from types import ModuleType

from torch import nn

from learner_client.model.parameters import ModuleParameters


def module_parameters_in(parameters: object) -> list[ModuleParameters]:
    """Returns the object itself if it is a `ModuleParameters`, or else the ones that it wraps.

    A wrapper holds them, or further wrappers, as attributes or in a list, tuple or dictionary.
    """
    found = []
    seen = set()
    pending = [] if isinstance(parameters, nn.Module) else [parameters]
    while pending:
        current = pending.pop()
        if id(current) in seen:
            continue
        seen.add(id(current))
        if isinstance(current, ModuleParameters):
            found.append(current)
        elif current is parameters or _may_wrap(current):
            pending += _held_by(current)
    return found


def checked_parameters(parameters: object, *, is_asked: bool) -> ModuleParameters | None:
    """Returns the `ModuleParameters` whose weights the update checks should observe, if any.

    A wrapper may train other weights than the module's. It is therefore checked only if it passes
    on ``check_step``, or if the script asks for checks, here or in the wrapped object.
    """
    found = module_parameters_in(parameters)
    if len(found) != 1:
        return None
    is_declared = is_asked or found[0].check_updates is not None
    return found[0] if is_declared or hasattr(parameters, "check_step") else None


def _may_wrap(value: object) -> bool:
    """Asks only the class, because the ``__getattr__`` of an unrelated object may raise."""
    kind = type(value)
    can_write = hasattr(kind, "write_fragment") or hasattr(kind, "__getattr__")
    return can_write and not issubclass(kind, nn.Module | type | ModuleType)


def _held_by(wrapper: object) -> list[object]:
    held: list[object] = []
    for _, member in inspect.getmembers_static(wrapper):
        value = member
        if inspect.ismemberdescriptor(member):
            with contextlib.suppress(AttributeError):  # A slot may be empty.
                value = member.__get__(wrapper)
        if isinstance(value, dict):
            held += value.values()
        else:
            held += value if isinstance(value, list | tuple) else [value]
    return held
