"""``load_published``: writes a run's published model into a module."""

import logging
import os
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Final, NamedTuple

import torch
from torch import nn

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.layout import TensorSpec
from decoupled_diloco.security.credentials import Security
from learner_client.compat.prefixes import prefixes_in
from learner_client.config.environment import read_environment
from learner_client.errors import some_of
from learner_client.model.derived import replacing_weights
from learner_client.model.frozen import digest_of_weights
from learner_client.model.module_buffers import ModuleBuffers, persistent_buffers
from learner_client.model.parameters import plain_name
from learner_client.model.parts import unwrapped
from learner_client.model.placement import default_placement
from learner_client.model.tensors import local_tensor
from learner_client.published.sources import TIMEOUT_S, ModelLocation, open_published

_LOG = logging.getLogger(__name__)

_DTYPES: Final = (torch.float32, torch.bfloat16, torch.float16)


class RecordedWeight(NamedTuple):
    """A frozen parameter of the run's first learner.

    Attributes:
        name: its name in the run.
        digest: its `digest_of_weights`, in hexadecimal.
        dtype: as in ``bfloat16``; empty if it is quantized, or if the run has recorded none.
    """

    name: str
    digest: str
    dtype: str


def load_published(
    model: nn.Module,
    source: ModelLocation = "",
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
    with open_published(source, security, timeout_s) as published:
        targets = Targets(model, published.layout.tensors, published.unshared, published.buffers)
        targets.write(published.parameter, published.buffers)
    targets.warn_of_kept()
    return published.global_step


class Targets:
    """The tensors of a model that receive a run's, under the run's names.

    Args:
        model: as for `load_published`.
        unshared: names of the frozen parameters whose values the run does not hold.
        buffers: the run's, which the model must all have.
        takes_shards: whether a parameter may be a DTensor, of which this rank writes its part.

    Raises:
        UsageError: LAYOUT_MISMATCH if the parameters or the buffers do not fit.
    """

    def __init__(
        self,
        model: nn.Module,
        specs: Sequence[TensorSpec],
        unshared: Collection[str],
        buffers: Mapping[str, torch.Tensor],
        *,
        takes_shards: bool = False,
    ) -> None:
        self._model = unwrapped(model)
        self._specs = specs
        named = self._model.named_parameters(remove_duplicate=False)
        own = {plain_name(name): parameter for name, parameter in named}
        self._prefixes = prefixes_in([spec.name for spec in specs], own)
        self._parameters = self._renamed(own)
        frozen = self._check_parameters(unshared, takes_shards=takes_shards)
        held = self._renamed(persistent_buffers(self._model))
        for name, values in buffers.items():
            _check_tensor("buffer", name, held.get(name), tuple(values.shape))
        self._kept = {"frozen parameters": frozen, "buffers": [x for x in held if x not in buffers]}

    def check_frozen(self, recorded: Sequence[RecordedWeight], *, is_strict: bool) -> None:
        """Compares the parameters that both sides have. With DTensors, it is a collective.

        A difference is a warning, because the model may never read the tensor: PEFT, for example,
        keeps a classifier's random head beside the trained copy. A digest also cannot tell other
        weights from the same ones in another precision.

        Raises:
            UsageError: LAYOUT_MISMATCH with ``is_strict``, for a difference at equal dtypes.
        """
        different = []
        doubtful = []
        for name, digest, dtype in recorded:
            if name not in self._parameters:
                continue
            tensor = _gather(self._parameters[name])
            if (own := digest_of_weights(tensor)) is None or own.hex() == digest:
                continue
            is_plain = type(tensor) is torch.Tensor and tensor.dtype in _DTYPES
            casts = (digest_of_weights(tensor.to(x)) for x in _DTYPES if x != tensor.dtype)
            if is_plain and str(tensor.dtype) == f"torch.{dtype}":
                different.append(name)
            elif not is_plain or bytes.fromhex(digest) not in casts:
                doubtful.append(name)
        if different:
            message = (
                f"the frozen parameters {some_of(different)} differ between this evaluator and the "
                "run's first learner; load the same weights, or seed their initialization alike. "
                "If they are meant to differ or are never read, pass check_frozen=False"
            )
            if is_strict:
                raise UsageError(Reason.LAYOUT_MISMATCH, message, tensor=different[0])
            _LOG.warning("the figures may be another model's: %s", message)
        if doubtful:
            _LOG.warning(
                "the frozen parameters %s are not those of the run's first learner, so the figures "
                "may be another model's; if they differ only in precision, pass check_frozen=False",
                some_of(doubtful),
            )

    def write(
        self,
        read: Callable[[TensorSpec, torch.dtype], torch.Tensor],
        buffers: Mapping[str, torch.Tensor],
    ) -> None:
        """Overwrites the model. ``read`` gives each whole parameter once, in the run's order."""
        with replacing_weights(self._model):
            for spec in self._specs:
                # The model may hold tied weights as separate tensors.
                targets = {self._parameters[name] for name in (spec.name, *spec.aliases)}
                dtypes = {target.dtype for target in targets}
                whole = read(spec, dtypes.pop() if len(dtypes) == 1 else torch.float32)
                for target in targets:
                    (box,) = default_placement(spec.name, target).blocks or ()
                    part = whole[tuple(slice(*bounds) for bounds in box)]
                    if part.numel():
                        local_tensor(target).detach().copy_(part)
            own = {self._prefixes.removed(name): x for name, x in buffers.items()}
            ModuleBuffers(self._model).write(own)

    def warn_of_kept(self) -> None:
        """Names the model's tensors that the run does not hold."""
        for kind, names in self._kept.items():
            if names:
                text = "the run does not hold the %s %s; they keep their values"
                _LOG.warning(text, kind, some_of(names))

    def _renamed(self, tensors: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        return {name: x for own, x in tensors.items() for name in self._prefixes.added(own)}

    def _check_parameters(self, unshared: Collection[str], *, takes_shards: bool) -> list[str]:
        """Returns the names of the frozen parameters that the run does not know."""
        parameters = self._parameters
        loaded: dict[int, str] = {}
        for spec in self._specs:
            for name in (spec.name, *spec.aliases):
                tensor = parameters.get(name)
                _check_tensor("parameter", name, tensor, spec.shape, takes_shards=takes_shards)
                other = loaded.setdefault(id(tensor), spec.name)
                if other != spec.name:
                    raise _misfit(name, f"it ties {name!r} to {other!r}, and the run does not")
        known = loaded.keys() | {id(parameters[name]) for name in unshared if name in parameters}
        extra = [name for name, parameter in parameters.items() if id(parameter) not in known]
        # A store need not list its frozen parameters, so only a trainable one is a misfit.
        if trainable := [name for name in extra if parameters[name].requires_grad]:
            how = f"the run does not hold its trainable parameters {some_of(trainable)}"
            raise _misfit(trainable[0], how)
        return extra


def _check_tensor(
    kind: str,
    name: str,
    tensor: torch.Tensor | None,
    shape: tuple[int, ...],
    *,
    takes_shards: bool = False,
) -> None:
    if tensor is None:
        raise _misfit(name, f"it has no {kind} {name!r}")
    is_sharded = hasattr(tensor, "to_local") and not takes_shards
    if tensor.is_meta or nn.parameter.is_lazy(tensor) or is_sharded:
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


def _gather(parameter: Any) -> torch.Tensor:  # noqa: ANN401 - DTensor is slow to import
    tensor: torch.Tensor = parameter.detach()
    if hasattr(parameter, "full_tensor"):  # An offloaded shard must return to its mesh's device.
        tensor = parameter.detach().to(parameter.device_mesh.device_type).full_tensor()
    return tensor
