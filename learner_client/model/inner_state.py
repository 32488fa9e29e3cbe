"""Inner state: the inner optimizer's state, keyed by parameter name so a peer can load it.

It is captured on the training thread between steps, and sent or saved as safetensors. It is never
pickled.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, Protocol

import torch
from torch.optim import LBFGS, SGD, Adam, AdamW, Optimizer

from decoupled_diloco.codecs.base import Payload
from decoupled_diloco.errors import Reason, UsageError, invalid
from learner_client.compat.prefixes import prefixes_in
from learner_client.core.progress import note_progress
from learner_client.model import safetensors_io, slots
from learner_client.model.compat.scalar_probe import Probed, infer_forms
from learner_client.model.group_values import GROUPS, GroupValues, is_carried
from learner_client.model.optimizers import Slots, is_partitioned, layers_of, wrapped_by
from learner_client.model.parameters import plain_name
from learner_client.model.parts import Model
from learner_client.model.placed import PlacedModel, placed
from learner_client.model.placement import PlacementProvider
from learner_client.model.safetensors_io import NotedTensors, noted, notes_of
from learner_client.model.slots import Forms, Stepped, kind_of
from learner_client.model.tensors import (
    decoded,
    local_tensor,
    plain_copy,
    private_copy,
    write_values,
)
from learner_client.model.views import View
from learner_client.model.weight_copies import KNOWN_KEYS, WeightCopiesAdapter, adapted_copies

PREFIX: Final = "optimizer."
ALLOWS_INFINITY: Final = "allows infinity"
"""The key of a note that lets a state hold infinities. NaN still makes it invalid."""
_CHECKED_AT_ONCE: Final = 1 << 20
"""Elements per check for finiteness, whose temporaries are twice as large as its input."""
_SUMMED: Final = (torch.float32, torch.bfloat16)
_HISTORY: Final = ("old_dirs", "old_stps", "ro")
_HISTORY_BYTES, _HISTORY_EXTRA_BYTES = 48, 1 << 19
"""The synchronizer relays 64 bytes per parameter and a little more; see `inner_state_limit`."""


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


class OptimizerState:
    """The ``InnerState`` of ``torch.optim`` optimizers.

    Tensors are named ``optimizer.<parameter name>.<key>``, such as ``optimizer.0.weight.exp_avg``.
    ``step`` and other numbers become zero-dimensional tensors. A parameter that was never trained
    has no state. For a DTensor, the state is this rank's shard, and ``Island`` combines the shards.
    Quantized state, such as that of torchao's low-bit AdamW, is captured as plain values and
    quantized again when restored.

    The captured dictionary also carries the values that training has changed in ``param_groups``,
    such as Prodigy's step size. The learning rate and the constant options stay the script's.

    A restore reproduces the state exactly, and never steps the optimizer.

    Args:
        model: provides the parameter names. Tied parameters use their first name. It may be a list
            of model parts, as for ``Island``.
        optimizer: one optimizer, or several with disjoint parameters. For a wrapper, the state of
            the wrapped optimizer is used.
        weight_copies: as for ``Learner``. Needed if the optimizer steps copies of the parameters
            instead of the parameters themselves.
        placement: as for ``Island``, which reads it from here. Needed if the optimizer steps flat
            partitions.

    Attributes:
        optimizers: as given.
        weight_copies: as given.
        placement: as given.
        groups: the learned values that belong to no single parameter.

    Raises:
        UsageError: ``CONFIG_INVALID`` as ``check``.
    """

    def __init__(
        self,
        model: Model,
        optimizer: Optimizer | Sequence[Optimizer],
        *,
        weight_copies: WeightCopiesAdapter | None = None,
        placement: PlacementProvider | None = None,
    ) -> None:
        self._model = placed(model, placement)
        self.placement = placement
        self.optimizers = tuple(optimizer) if isinstance(optimizer, Sequence) else (optimizer,)
        self.weight_copies = weight_copies
        if not self.optimizers:
            raise invalid("the list of optimizers is empty; give those that train the model")
        self.check()
        self.groups = GroupValues(self.optimizers, self._names_by_tensor)

    def use_model(self, model: torch.nn.Module) -> None:
        """Uses the names and views of an island's ``PlacedModel`` from now on."""
        self._model = model

    def check(self) -> None:
        """Validates the current parameter groups.

        Raises:
            UsageError: ``CONFIG_INVALID`` if a parameter is not in the model or is in two
                optimizers, or if an optimizer's state cannot be found.
        """
        for optimizer in {x.optimizer for x in self._parameters().values()}:
            if not (hasattr(optimizer, "state") or wrapped_by(optimizer)):
                raise invalid(
                    f"{type(optimizer).__name__} has no attribute 'state', and holds no optimizers "
                    "that do; pass an inner_state of your own, and call learner.step"
                )

    def capture(self) -> dict[str, torch.Tensor]:
        """See ``InnerState``.

        Raises:
            UsageError: ``CONFIG_INVALID`` if the optimizer keeps more than a few numbers that
                belong to no parameter, or state that only a pickle could hold.
        """
        return copied(self.live())

    def live(self) -> NotedTensors:
        """Like `capture`, without a copy. The notes have the forms, the keys and the groups."""
        local = self._local_parameters()
        known = {*(id(x.parameter) for x in local.values()), *map(id, self._memories)}
        for optimizer in {x.optimizer for x in local.values()}:
            if not all(id(k) in known or is_carried(k, x) for k, x in optimizer.state.items()):
                raise invalid(
                    f"{type(optimizer).__name__} keeps state that belongs to no parameter; "
                    "inner state is moved by parameter name only"
                )
        state = NotedTensors()
        forms = Forms()
        keys = dict[str, set[str]]()
        for name, stepped in local.items():
            tensors, own_forms = _flat(stepped)
            state |= {f"{PREFIX}{name}.{key}": x for key, x in tensors.items()}
            forms |= {f"{PREFIX}{name}.{key}": x for key, x in own_forms.items()}
            keys.setdefault(type(stepped.optimizer).__name__, set()).update(map(_root, tensors))
        listed = {kind: sorted(own) for kind, own in keys.items()}
        return noted(state, {"keys": listed, "forms": forms, GROUPS: self.groups.capture()})

    def restore(self, state: Mapping[str, torch.Tensor]) -> None:
        """See ``InnerState``; the optimizer's state may still be empty.

        Raises:
            UsageError: ``LAYOUT_MISMATCH`` if it is the state of another model or optimizer,
                ``NON_FINITE`` if a value is NaN or infinite.
        """
        self.prepare_restore(state)()

    @torch.no_grad()
    def prepare_restore(self, state: Mapping[str, torch.Tensor]) -> Callable[[], None]:
        """Checks a state, and returns the function that restores it. Raises as `restore`."""
        # A restarted script may not have added a parameter group yet; its state starts fresh.
        known = {plain_name(name) for name, _ in self._model.named_parameters()}
        local = self._local_parameters()
        notes = notes_of(state)
        given, forms = _by_parameter(state), _by_parameter(notes.get("forms", {}))
        removed = prefixes_in(given, known).removed
        given = {removed(name): tensors for name, tensors in given.items()}
        if unknown := sorted(given.keys() - known):
            raise _mismatch(f"the state of {unknown[0]!r} matches no parameter of this model")
        # An overriding method may still use the state after calling this one.
        may_keep = isinstance(state, NotedTensors) and state.is_disposable
        may_keep = may_keep and type(self).restore is OptimizerState.restore
        by_tensor: dict[torch.Tensor, list[str]] = {}
        for name in filter(given.__contains__, local):
            check_finite({f"{key} of {name!r}": x for key, x in given[name].items()})
            _check_fits(name, given[name], local[name], notes.get("keys"))
            by_tensor.setdefault(local[name].parameter, []).append(name)
        built: dict[torch.Tensor, Slots] = {}
        writes = []
        probed: Probed | None = None if "keys" in notes else {}
        for tensor, names in by_tensor.items():
            first = given[names[0]]
            stepped = local[names[0]]
            own_forms = forms.get(names[0]) or infer_forms(first, stepped, probed)
            if stepped.view is None:
                built[tensor], more = slots.unflatten(first, own_forms, stepped, may_keep=may_keep)
            else:
                states = [(local[name], given[name]) for name in names]
                built[tensor], more = slots.unflatten_views(states, own_forms)
            writes += more
        restore_groups = self.groups.prepare_restore(notes.get(GROUPS))

        @torch.no_grad()
        def restore() -> None:
            restore_groups()
            for target, values in writes:
                write_values(target, values)
                note_progress()
            for optimizer, _, parameter, _ in local.values():
                if parameter in built:
                    optimizer.state[parameter] = built[parameter]
                else:
                    optimizer.state.pop(parameter, None)

        return restore

    def local_names(self) -> set[str]:
        """Returns the names of the parameters whose state this rank keeps."""
        return set(self._local_parameters())

    @property
    def is_partitioned(self) -> bool:
        """Whether other ranks keep the state of some parameters."""
        return any(is_partitioned(x) for each in self.optimizers for x in layers_of(each))

    def is_stateless(self) -> bool:
        """Whether the state is known to stay empty in training, as with plain SGD."""
        return all(_known_keys(x) == set() for x in self._local_parameters().values())

    def is_stateful(self) -> bool:
        """Whether training is known to create state, as with Adam."""
        local = self._local_parameters().values()
        return any(_known_keys(x) and x.parameter.requires_grad for x in local)

    @torch.no_grad()
    def repair(self) -> None:
        """Sets NaN or infinite state to zero; in place, since CUDA graphs may refer to it."""
        restarted = set[torch.Tensor]()
        whole = {x.parameter: x._replace(view=None) for x in self._local_parameters().values()}
        for stepped in whole.values():
            (optimizer, _, parameter, _), (tensors, forms) = stepped, _flat(stepped)
            zero = torch.zeros((), device="cpu")
            broken = {key: zero for key, x in tensors.items() if not is_finite(x)}
            if broken and isinstance(optimizer, LBFGS):
                del optimizer.state[parameter]
            elif broken:
                restarted.add(parameter)
                if "step" in tensors:  # Otherwise Adam's bias correction would not fit the zeros.
                    broken["step"] = torch.ones((), device="cpu")
                for key, value in broken.items():
                    write_values(tensors[key], value)
                # Python numbers were copied into tensors, so they must be converted back.
                optimizer.state[parameter], _ = slots.unflatten(tensors, forms, stepped)
        self.groups.repair(restarted)

    @property
    def _memories(self) -> set[torch.Tensor]:
        """The tensors that placements name. Some may hold nothing but padding on this rank."""
        return self._model.memories if isinstance(self._model, PlacedModel) else set()

    def _names_by_tensor(self) -> dict[torch.Tensor, list[str]]:
        names: dict[torch.Tensor, list[str]] = {}
        for name, stepped in self._parameters().items():
            names.setdefault(stepped.parameter, []).append(name)
        return names

    def _local_parameters(self) -> dict[str, Stepped]:
        """As `_parameters`, without those whose state another rank keeps."""
        return {k: x for k, x in self._parameters().items() if not is_partitioned(x.optimizer)}

    def _parameters(self) -> dict[str, Stepped]:
        """Returns the stepped tensors by parameter name, each with its innermost optimizer."""
        held: dict[torch.Tensor, Stepped] = {}
        for optimizer in self.optimizers:
            own = {
                parameter: Stepped(layer, group, parameter)
                for layer in layers_of(optimizer)
                for group in getattr(layer, "param_groups", ())
                for parameter in group["params"]
            }
            for parameter in own.keys() & held:
                raise invalid(
                    f"two optimizers train one parameter of shape {tuple(parameter.shape)}; "
                    "give each parameter to one, tied ones too"
                )
            held |= own
        named = {}
        unused = held.keys() - self._memories
        for name, parameter in self._model.named_parameters():
            view = parameter if isinstance(parameter, View) else None
            if (own_tensor := parameter if view is None else view.stepped) is None:
                continue
            for tensor in (own_tensor, *adapted_copies(self.weight_copies, own_tensor)):
                if stepped := held.get(tensor) or (view is not None and self._unlisted(view)):
                    is_part = view is not None and view.shape != local_tensor(tensor).shape
                    named[plain_name(name)] = stepped._replace(view=view if is_part else None)
                    unused.discard(tensor)
        if unused:
            raise invalid(
                f"the optimizer has {len(unused)} parameters that the model lacks; give the model "
                "whose parameters it trains or, if they are master weights, name them with "
                "weight_copies=..."
            )
        return named

    def _unlisted(self, view: View) -> Stepped | None:
        """ZeRO 3 lists master weights in its optimizer's groups only while it steps them."""
        optimizer, *others = (layers_of(x)[-1] for x in self.optimizers)
        is_listing = any(group["params"] for group in optimizer.param_groups)
        if others or view.stepped is None or not view.has_master or is_listing:
            return None
        return Stepped(optimizer, optimizer.param_groups[0], view.stepped)


def copied(tensors: Mapping[str, torch.Tensor], *, is_private: bool = False) -> NotedTensors:
    """Copies tensors, or this rank's shards of them, to the CPU. It keeps their notes.

    With ``is_private``, no script may get the copies; see `private_copy`.
    """
    result = noted({}, notes_of(tensors))
    for name, tensor in tensors.items():
        note_progress()
        result[name] = private_copy(tensor) if is_private else plain_copy(tensor)
    return result


def encode_state(state: Mapping[str, torch.Tensor]) -> Payload:
    """Encodes a captured state as one safetensors payload."""
    tensors = safetensors_io.make_lazy(state)
    return b"".join(safetensors_io.iter_file(tensors, safetensors_io.metadata_for(notes_of(state))))


def decode_state(payload: Payload) -> dict[str, torch.Tensor]:
    """Decodes an untrusted payload into new tensors.

    Raises:
        DilocoError: ``CORRUPT`` if it is not valid safetensors.
    """
    reader = safetensors_io.Reader(len(payload))
    reader.feed(payload)
    return reader.finish()


def is_finite(tensor: torch.Tensor) -> bool:
    """Whether a tensor is free of NaN and infinity. Of a DTensor, this rank's shard."""
    if not tensor.is_floating_point():
        return True
    local = decoded(local_tensor(tensor))
    is_flat = local.is_cpu and local.layout == torch.strided and local.is_contiguous()
    # Any NaN or infinity shows in the sum, which is ten times as fast as the test of each value.
    if is_flat and local.dtype in _SUMMED and local.detach().sum().isfinite():
        return True
    is_split = is_flat and local.numel() > _CHECKED_AT_ONCE
    portions = local.view(-1).split(_CHECKED_AT_ONCE) if is_split else [local]  # type: ignore[no-untyped-call]
    return all(bool(portion.isfinite().all()) for portion in portions)


def has_nan(tensor: torch.Tensor) -> bool:
    """Whether a plain tensor holds NaN. It needs little memory unless the tensor is not finite."""
    return not is_finite(tensor) and bool(tensor.isnan().any())


def check_finite(state: Mapping[str, torch.Tensor]) -> None:
    """Raises ``NON_FINITE`` unless all tensors are finite."""
    for key, value in state.items():
        note_progress()
        if not is_finite(value):
            raise UsageError(Reason.NON_FINITE, f"state {key} is not finite")


def parameter_of(key: str) -> str:
    """Returns the name of the parameter that a key of the state belongs to."""
    return key.removeprefix(PREFIX).rpartition(".")[0]


def _flat(stepped: Stepped) -> tuple[dict[str, torch.Tensor], Forms]:
    """Flattens a parameter's state. L-BFGS keeps the newest history that fits into a recovery."""
    own = stepped.optimizer.state.get(stepped.parameter, {})
    if isinstance(stepped.optimizer, LBFGS) and own.get("old_dirs"):
        vector = own["old_dirs"][0]
        num_pairs = (_HISTORY_BYTES * vector.numel() + _HISTORY_EXTRA_BYTES) // (2 * vector.nbytes)
        own = {k: x[-num_pairs:] if k in _HISTORY else x for k, x in own.items() if k != "al"}
    tensors, forms = slots.flatten(own, stepped)
    return {key: _cut(stepped, x) for key, x in tensors.items()}, forms


def _cut(stepped: Stepped, tensor: torch.Tensor) -> torch.Tensor:
    """Returns a view's part of state that has the stepped tensor's shape, and other state whole."""
    if stepped.view is None or tensor.shape != stepped.parameter.shape:
        return tensor
    return stepped.view.cut(tensor)


def _root(key: str) -> str:
    return key.partition(":")[0]


def _by_parameter(state: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
    found: dict[str, dict[str, Any]] = {}
    for full, value in state.items():
        name, _, key = full.removeprefix(PREFIX).rpartition(".")
        if not full.startswith(PREFIX) or not name or not key:
            raise _mismatch(f"{full!r} is not an inner state name ({PREFIX}<parameter>.<key>)")
        found.setdefault(name, {})[key] = value
    return found


def _known_keys(stepped: Stepped) -> set[str] | None:
    """Returns the keys that Adam or SGD keep with these options, and None for other optimizers."""
    if type(stepped.optimizer) is SGD:
        return {"momentum_buffer"} if stepped.group["momentum"] else set()
    if type(stepped.optimizer) in (Adam, AdamW):
        return {"step", "exp_avg", "exp_avg_sq", *["max_exp_avg_sq"] * stepped.group["amsgrad"]}
    return None


def _check_fits(
    name: str,
    tensors: Mapping[str, torch.Tensor],
    stepped: Stepped,
    saved_keys: Mapping[str, list[str]] | None,
) -> None:
    """Refuses the state of another optimizer, on which the next step would fail.

    It checks against whatever is known: the keys of Adam and SGD, the class that saved the state,
    or else the keys that this optimizer already has.
    """
    kind = type(stepped.optimizer).__name__
    known = _known_keys(stepped)
    held, _ = _flat(stepped)
    # A wrapper such as Lookahead may add its copy of the weights later.
    given, live = ({*map(_root, x)} - KNOWN_KEYS for x in (tensors, held))
    if known is not None:
        fits = given == known
    elif isinstance(stepped.optimizer, LBFGS):
        fits = "n_iter" in given
    elif saved_keys is not None:
        classes = (x.__name__ for x in type(stepped.optimizer).__mro__)
        fits = given == live or any(given <= set(saved_keys.get(x, ())) for x in classes)
    else:
        fits = given == live or not live
    if not fits:
        raise _mismatch(
            f"state of {name!r} has {sorted(given)}, which this {kind} does not keep; every "
            "learner needs the same optimizer with the same options"
        )
    for key in (known or set()) - {"step"}:
        ours = kind_of(held.get(key, _cut(stepped, stepped.parameter)))
        if (theirs := kind_of(tensors[key])) != ours:
            raise _mismatch(f"state {key} of {name!r} is {theirs}, this optimizer keeps {ours}")


def _mismatch(message: str) -> UsageError:
    return UsageError(Reason.LAYOUT_MISMATCH, message)
