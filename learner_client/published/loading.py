"""``load_published``: writes a run's published model into a module."""

from __future__ import annotations

import logging
import os

import torch
from torch import nn

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.security.credentials import Security
from learner_client.config.environment import read_environment
from learner_client.core.prefixes import prefixes_in
from learner_client.errors import some_of
from learner_client.model.module_buffers import ModuleBuffers, persistent_buffers
from learner_client.model.parameters import plain_name
from learner_client.model.wrappers import unwrapped
from learner_client.published.model import PublishedModel
from learner_client.published.sources import TIMEOUT_S, Source, open_published

_LOG = logging.getLogger(__name__)


def load_published(
    model: nn.Module,
    source: Source = "",
    *,
    security: Security | None = None,
    timeout_s: float = TIMEOUT_S,
) -> int:
    """Loads a run's newest published parameters and persistent buffers into a model.

    It does not join or disturb the run, so any process or thread may call it in mid-run. Values
    are cast to the model's dtypes and copied to its devices. Frozen parameters that the run does
    not hold keep their values. The model is checked first, and is unchanged if it does not fit.

    Args:
        model: plain, compiled or in a trainer's wrapper; not one that a learner is
            training, for which there is ``Learner.adopt_published``.
        source: a run directory, a store, a snapshot, the URL of snapshots in object storage, or the
            ``host:port`` of a running synchronizer (several as a sequence or separated by commas).
            ``DILOCO_ADDRESS`` by default.
        security: TLS and authentication settings for an address. Defaults to the ``DILOCO_*``
            variables.
        timeout_s: seconds for which to retry an address that fails.

    Returns:
        The global step of the loaded parameters.

    Raises:
        UsageError: LAYOUT_MISMATCH if the model does not fit, RUN_NOT_FOUND or SNAPSHOT_NOT_FOUND
            if the path holds no model.
        DilocoError: the source is damaged or does not answer.
    """
    source = source or read_environment(os.environ).required("address")
    model = unwrapped(model)
    parameters: dict[str, torch.Tensor] = {
        plain_name(name): parameter
        for name, parameter in model.named_parameters(remove_duplicate=False)
    }
    buffers = persistent_buffers(model)
    with open_published(source, security, timeout_s) as published:
        prefixes = prefixes_in([spec.name for spec in published.layout.tensors], parameters)
        parameters, buffers = (
            {name: tensor for own, tensor in each.items() for name in prefixes.added(own)}
            for each in (parameters, buffers)
        )
        _check_parameters(parameters, published)
        for name, values in published.buffers.items():
            _check_tensor("buffer", name, buffers.get(name), tuple(values.shape))
        for spec in published.layout.tensors:
            # The model may hold tied weights as separate tensors.
            for target in {parameters[name] for name in (spec.name, *spec.aliases)}:
                target.detach().copy_(published.parameter(spec, target.dtype))
        ModuleBuffers(model).write({prefixes.removed(k): x for k, x in published.buffers.items()})
    if kept := [name for name in buffers if name not in published.buffers]:
        _LOG.warning("the run does not hold the buffers %s; they keep their values", some_of(kept))
    return published.global_step


def _check_parameters(parameters: dict[str, torch.Tensor], published: PublishedModel) -> None:
    loaded: dict[int, str] = {}
    for spec in published.layout.tensors:
        for name in (spec.name, *spec.aliases):
            _check_tensor("parameter", name, parameters.get(name), spec.shape)
            other = loaded.setdefault(id(parameters[name]), spec.name)
            if other != spec.name:
                raise _misfit(name, f"it ties {name!r} to {other!r}, and the run does not")
    unshared = {id(parameters[name]) for name in published.unshared if name in parameters}
    known = loaded.keys() | unshared
    extra = [name for name, parameter in parameters.items() if id(parameter) not in known]
    # Stores of earlier releases do not list their frozen parameters.
    if trainable := [name for name in extra if parameters[name].requires_grad]:
        raise _misfit(
            trainable[0], f"the run does not hold its trainable parameters {some_of(trainable)}"
        )
    if extra:
        _LOG.warning(
            "the run does not hold the frozen parameters %s; they keep their values", some_of(extra)
        )


def _check_tensor(
    kind: str, name: str, tensor: torch.Tensor | None, shape: tuple[int, ...]
) -> None:
    if tensor is None:
        raise _misfit(name, f"it has no {kind} {name!r}")
    if tensor.is_meta or nn.parameter.is_lazy(tensor) or hasattr(tensor, "to_local"):
        raise UsageError(
            Reason.LAYOUT_MISMATCH,
            f"{kind} {name!r} is sharded, lazy or on the meta device; materialize the model, load "
            "into it, and shard it afterwards",
            tensor=name,
        )
    if tuple(tensor.shape) != shape:
        raise _misfit(name, f"{kind} {name!r} has shape {tuple(tensor.shape)}, the run's {shape}")


def _misfit(name: str, how: str) -> UsageError:
    return UsageError(
        Reason.LAYOUT_MISMATCH,
        f"the model does not fit the run: {how}; build it as the learners do",
        tensor=name,
    )
