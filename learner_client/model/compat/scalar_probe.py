"""Finds out which scalars of an optimizer's state are tensors, for a state that does not say.

Releases up to 0.3.0 saved a Python number and a scalar tensor alike, and told them apart by
stepping a copy of the optimizer. Only such a state is probed here, and the copy cannot communicate.
"""

import contextlib
import copy
import logging
from collections import OrderedDict, defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.optim import LBFGS, Optimizer

from learner_client.model import slots
from learner_client.model.recipes import intercepting
from learner_client.model.slots import Forms, Stepped
from learner_client.model.tensors import local_tensor

_LOG: Final = logging.getLogger("learner_client")

Probed = dict[tuple[int, frozenset[str]], Forms]
"""The results so far in one restore, by the id of a parameter group and a set of keys."""


def infer_forms(saved: Mapping[str, Tensor], stepped: Stepped, probed: Probed | None) -> Forms:
    """Returns the forms of one parameter's state that was saved without any.

    The only lists that releases up to 0.3.0 saved were those of L-BFGS's history. Unless ``probed``
    is None, it probes for the scalars that would pass for numbers.
    """
    optimizer, group, parameter, _ = stepped
    if isinstance(optimizer, LBFGS):
        length = sum(key.startswith("ro:") for key in saved)
        return {key: {"list": length} for key in ("old_dirs", "old_stps", "ro")}
    unclear = frozenset(key for key, x in saved.items() if slots.seems_number(x, parameter))
    if probed is None or not unclear or optimizer.state.get(parameter):  # A live state shows them.
        return {}
    if (id(group), unclear) not in probed:
        tensors, forms = _first_state(stepped)
        probed[id(group), unclear] = {key: forms[key] for key in unclear & forms.keys()}
        if unknown := sorted(unclear - tensors.keys()):
            _LOG.warning(
                "the saved state does not say whether %s keeps %s as a number or a tensor, so it "
                'returns as a number; if the step fails, start once with recover="params"',
                type(optimizer).__name__,
                unknown[0],
            )
    return probed[id(group), unclear]


def _run_alone(func: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> object:  # noqa: ANN401
    """Ends the step at its first collective, for which no other rank would be ready."""
    if "c10d" in func.namespace:
        raise RuntimeError("a probe does not communicate")
    return func(*args, **kwargs)


def _first_state(stepped: Stepped) -> tuple[dict[str, Tensor], Forms]:
    """Returns the state that a step creates for a blank parameter, as far as that step gets."""
    alone = intercepting(_run_alone, without="the scalars of an old optimizer state are numbers")
    if alone is None:
        return {}, {}
    blank = nn.Parameter(torch.zeros_like(local_tensor(stepped.parameter)))
    blank.grad = torch.zeros_like(blank)
    state = defaultdict[Tensor, Any](dict)
    # It is the user's code, called in a way that it may not expect.
    with contextlib.suppress(Exception), alone:
        twin = object.__new__(type(stepped.optimizer))
        vars(twin).update(_detached(vars(stepped.optimizer)))
        vars(twin).pop("step", None)  # A scheduler binds one there, which steps the original.
        twin._optimizer_step_pre_hooks = OrderedDict()
        twin._optimizer_step_post_hooks = OrderedDict()
        twin.state = state
        twin.param_groups = [_detached(stepped.group) | {"params": [blank]}]
        twin.step()
    return slots.flatten(state[blank], stepped._replace(parameter=blank))


def _detached(values: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the values through which a step cannot change the training."""
    found: dict[str, Any] = {}
    for name, value in values.items():
        if isinstance(value, Tensor):
            found[name] = value.clone()
        elif not _refers_to_training(value):
            found[name] = copy.copy(value) if isinstance(value, list | dict | set) else value
    return found


def _refers_to_training(value: object) -> bool:
    if isinstance(value, Mapping):
        return any(map(_refers_to_training, (*value.keys(), *value.values())))
    if isinstance(value, Sequence | set) and not isinstance(value, str | bytes):
        return any(map(_refers_to_training, value))
    return isinstance(value, Tensor | Optimizer | nn.Module)
