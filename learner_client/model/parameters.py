"""Reads and writes a model's parameters by fragment."""

import contextlib
import inspect
from collections.abc import Collection, Iterator, Sequence
from types import ModuleType
from typing import Final, Literal, Protocol, runtime_checkable

import torch
from torch import nn
from torch.optim import Optimizer

from decoupled_diloco.errors import invalid
from decoupled_diloco.layout import Fragment, Layout, Piece, Role, TensorSpec
from decoupled_diloco.layout.parts import impossible
from decoupled_diloco.rpc.frozen import FrozenTensor
from learner_client.model import checks, frozen
from learner_client.model.buffer_pool import host_vector
from learner_client.model.copying import carried_over, pack
from learner_client.model.handles import HostCapture
from learner_client.model.regions import Regions, WeightObserver
from learner_client.model.tensors import local_tensor
from learner_client.model.transfers import Staged, Transfers
from learner_client.model.views import whole_name
from learner_client.model.weight_copies import WeightCopies, WeightCopiesAdapter

_WRAPPERS: Final = frozenset({"_orig_mod", "_checkpoint_wrapped_module"})

_ROUNDED_AT_ONCE: Final = 1 << 17
"""Elements that are rounded at a time, so that they stay in the cache between the two copies."""


def plain_name(name: str) -> str:
    """Returns a name without the parts that ``torch.compile`` and activation checkpointing add.

    Learners of one run may differ in whether they use either.
    """
    return ".".join(part for part in name.split(".") if part not in _WRAPPERS)


class Parameters(Protocol):
    """Access to a model's trainable parameters, as one flat fp32 vector per fragment.

    Implement it to give ``Learner`` a model that is not an ``nn.Module``. If it wraps a
    `ModuleParameters`, keep that in an attribute, so that the learner can check its optimizers.
    """

    @property
    def tensors(self) -> tuple[TensorSpec, ...]:
        """The trainable tensors. Tied tensors appear once."""

    def read_fragment(self, fragment: Fragment, out: torch.Tensor) -> None:
        """Copies a fragment into ``out`` (fp32, CPU, ``fragment.num_elements``)."""

    def write_fragment(self, fragment: Fragment, vector: torch.Tensor) -> None:
        """Overwrites a fragment with ``vector`` (fp32, CPU), cast into the model's dtypes."""

    def local_view_of(self, fragment: Fragment, vector: torch.Tensor) -> torch.Tensor:
        """Returns the published copy ``vector`` rounded to the model's dtypes, in fp32.

        Outer gradients are computed against this value. An fp32 model returns ``vector`` itself.
        It is called on the background thread during training, so it must not touch the model.
        """


@runtime_checkable
class CapturesAhead(Protocol):
    """An optional method of ``Parameters``, for copies that finish while the next step runs."""

    def capture(self, fragment: Fragment, capture: HostCapture) -> None:
        """Copies a fragment as it is now; ``capture.vector`` holds it after ``capture.wait``."""


@runtime_checkable
class KeepsSteps(Protocol):
    """An optional method of ``Parameters``, for keeping delayed steps without reading the model."""

    def write_keeping_steps(
        self, fragment: Fragment, published: torch.Tensor, pushed: torch.Tensor
    ) -> None:
        """Sets a fragment to ``(now - pushed) + published``, computed in fp32 in this order."""


@runtime_checkable
class KnowsModel(Protocol):
    """Optional methods of ``Parameters`` that need the model itself."""

    observers: list[WeightObserver]

    def frozen_tensors(self) -> tuple[FrozenTensor, ...]:
        """Describes the frozen parameters for the join; reads all their values once."""

    def check_step(self, layout: Layout) -> None:
        """Raises ``UsageError`` if the inner step shows that the loop prevents correct merging."""


def write_keeping_steps(
    parameters: Parameters, fragment: Fragment, published: torch.Tensor, pushed: torch.Tensor
) -> None:
    """Writes a published copy plus the fragment's change since it was ``pushed``, on the host."""
    now = host_vector(fragment.num_elements)
    parameters.read_fragment(fragment, now)
    parameters.write_fragment(fragment, carried_over(now, pushed, published))


class ModuleParameters:
    """The ``Parameters`` of an ``nn.Module``, on any devices, in any mix of floating dtypes.

    Tied parameters count once, under their first name. By default, the embeddings are the weights
    of ``nn.Embedding`` and ``nn.EmbeddingBag`` and anything tied to them.

    A subclass's `write_fragment` gets every update. If the run keeps delayed steps, they are then
    added on the host, which has to wait for the device.

    Args:
        model: the model. Its parameter objects must not be replaced afterwards.
        embedding_names: names of the parameters to treat as embeddings, instead of the default.
        optimizers: searched for copies of the weights, which are updated with the parameters.
        weight_copies: as for ``Learner``.
        frozen_weights: as for ``Learner``.
        check_updates: as for ``Learner``, whose argument it replaces.

    Attributes:
        specs: the spec of every parameter that a layout may hold, trainable or frozen, by name.
        named: the same parameters by name.
        is_trained: whether each required a gradient when it was last read. Any thread may use it.
        frozen: the frozen parameters that learners compare, by name.
        shares_frozen: whether a new run is to merge those too.
        resized: names of those that it merges in any case, because an adapter needs them.
        module: the model.
        optimizers: as given.
        frozen_weights: as given.
        check_updates: as given.
        copies: finds the copies of the weights.
        observers: are notified of each write, and by a learner of each step.
        transfers: moves the weights between their devices and the host.

    Raises:
        UsageError: ``LAYOUT_IMPOSSIBLE`` if a parameter cannot be merged, ``CONFIG_INVALID``
            if an embedding name is not a trainable parameter, or ``check_updates`` is unknown.
    """

    def __init__(
        self,
        model: nn.Module,
        *,
        embedding_names: Collection[str] | None = None,
        optimizers: Sequence[Optimizer] = (),
        weight_copies: WeightCopiesAdapter | None = None,
        frozen_weights: str | None = None,
        check_updates: bool | Literal["strict"] | None = None,
    ) -> None:
        frozen_weights = frozen_weights or "auto"
        if frozen_weights not in frozen.FROZEN_MODES:
            modes = ", ".join(frozen.FROZEN_MODES)
            raise invalid(f"frozen_weights is {frozen_weights!r}; one of {modes}")
        if isinstance(check_updates, str) and check_updates != "strict":
            raise invalid(f'check_updates is {check_updates!r}; pass True, False or "strict"')
        names: dict[nn.Parameter, list[str]] = {}
        for name, parameter in model.named_parameters(remove_duplicate=False):
            names.setdefault(parameter, []).append(plain_name(name))
        mergeable = {p: names[p] for p in names if p.requires_grad or frozen.can_share(p)}
        merged = {p: names[p] for p in mergeable if p.requires_grad or frozen_weights == "shared"}
        embeddings = _embeddings(model, merged, embedding_names)
        self.specs = {
            name: _spec(name, aliases, parameter, is_embedding=parameter in embeddings)
            for parameter, (name, *aliases) in mergeable.items()
        }
        self.named = {found[0]: parameter for parameter, found in mergeable.items()}
        self.module = model
        self._tensors = tuple(self.specs[found[0]] for found in merged.values())
        compared = () if frozen_weights == "local" else names
        self.frozen = {names[p][0]: p for p in compared if p not in merged}
        self.shares_frozen = frozen.shares_frozen(frozen_weights, model, names)
        resized = frozen.resized_embeddings(model) if frozen_weights == "auto" else []
        self.resized = {names[parameter][0] for parameter in resized}
        self.copies = WeightCopies(optimizers, weight_copies)
        self.is_trained = {name: each.requires_grad for name, each in self.named.items()}
        self._dtypes = {name: each.dtype for name, each in self.named.items()}
        self._master_dtypes: dict[int, dict[str, torch.dtype]] = {}
        """By fragment, the dtypes of the master weights that existed at its last write."""
        self.optimizers = optimizers
        self.frozen_weights = frozen_weights
        self.check_updates = check_updates
        self.observers: list[WeightObserver] = []
        self._num_steps = 0
        self._merged: dict[int, str] | None = None
        self._regions: dict[int, tuple[Fragment, Regions]] = {}
        self.transfers = Transfers(merged)

    @property
    def tensors(self) -> tuple[TensorSpec, ...]:
        """See ``Parameters``."""
        return self._tensors

    def frozen_tensors(self) -> tuple[FrozenTensor, ...]:
        """See ``KnowsModel``."""
        return tuple(
            FrozenTensor(
                name=name,
                digest=digest,
                spec=self.specs.get(name),
                shared=(self.shares_frozen or name in self.resized) and name in self.specs,
            )
            for name, parameter in self.frozen.items()
            if (digest := frozen.digest_of_weights(parameter)) is not None
        )

    def check_step(self, layout: Layout) -> None:
        """See ``KnowsModel``."""
        if self._merged is None:
            # A pipeline stage has only some of the tensors, and tied ones under another name.
            names = {name for spec in layout.tensors for name in (spec.name, *spec.aliases)}
            self._merged = {id(x): k for k, x in self.named.items() if whole_name(k) in names}
        if self._num_steps % (1 + len(self.named) // checks.SHAPES_PER_STEP) == 0:
            checks.check_shapes(self._merged.values(), self.named, self.specs)
        walk_every = max(checks.CHECK_EVERY, len(self.named) // checks.TENSORS_PER_STEP)
        if self._num_steps % walk_every == 0:
            checks.check_all_merged(self.module, self._merged)
        self._num_steps += 1

    def weights(self, name: str) -> torch.Tensor:
        """Returns this rank's master weights of a parameter, or else its local tensor."""
        parameter = self.named[name]
        master = self.copies.of(parameter).master
        return local_tensor(parameter) if master is None else master

    def weights_in(self, regions: Regions) -> list[torch.Tensor]:
        """Returns the `weights` of each region, for use under ``no_grad``."""
        if not self.copies.may_exist(regions.parameters):
            return regions.within(regions.parameters)
        return regions.within([self.weights(name) for name, _ in regions.all])

    @contextlib.contextmanager
    def overwriting(self, fragment: int, regions: Regions) -> Iterator[list[torch.Tensor]]:
        """Yields `weights_in`, and propagates the block's writes to all their copies."""
        checks.check_shapes(regions.names, self.named, self.specs)
        self.copies.refresh()
        master_dtypes = {}
        has_copies = self.copies.may_exist(regions.parameters)
        pending = []
        for name, index in regions.all if has_copies else ():
            master, others = self.copies.of(self.named[name])
            if master is not None:
                master_dtypes[name] = master.dtype
            if master is not None or others:
                target = local_tensor(self.named[name])[index]
                weights = self.weights(name)[index]
                before = weights.clone() if others else weights
                pending.append((target, weights, before, [other[index] for other in others]))
        self._master_dtypes[fragment] = master_dtypes
        with contextlib.ExitStack() as observed:
            for observer in self.observers:
                observed.enter_context(observer.around_write(fragment, regions))
            yield self.weights_in(regions) if has_copies else regions.within(regions.parameters)
            if pending:
                self.transfers.copy([(target, weights) for target, weights, *_ in pending])
            for _, weights, before, others in pending:
                for other in others:
                    _shift(other, before, weights)

    def align_copies(self, *, is_final: bool) -> None:
        """Applies `WeightCopies.align` to this rank's parameters, which hold published values."""
        for parameter in self.named.values():
            self.copies.align(parameter, is_final=is_final)

    @torch.no_grad()
    def read_fragment(self, fragment: Fragment, out: torch.Tensor) -> None:
        """See ``Parameters``."""
        assert out.shape == (fragment.num_elements,), (out.shape, fragment.num_elements)
        pack(self._weights_of(fragment), out)

    def capture(self, fragment: Fragment, capture: HostCapture) -> None:
        """Reads a fragment into a capture. On a GPU, it does not wait for the transfer."""
        # This runs at every step, and `no_grad` would take longer than a small copy.
        with torch.set_grad_enabled(False):
            capture.wait = self.transfers.read(self._weights_of(fragment), capture.vector)

    def stage(self, fragment: Fragment, vector: torch.Tensor) -> None:
        """For a GPU, copies an update into pinned memory. Its `write_fragment` may be skipped.

        It is called on the background thread during training, so it must not touch the model.
        """
        self.transfers.stage(fragment.index, vector)

    def write_fragment(self, fragment: Fragment, vector: torch.Tensor) -> None:
        """See ``Parameters``."""
        assert vector.shape == (fragment.num_elements,), (vector.shape, fragment.num_elements)
        self._write(fragment, self.transfers.take_staged(fragment.index, vector))

    def keep_steps_on_devices(
        self, fragment: Fragment, published: torch.Tensor, pushed: torch.Tensor
    ) -> None:
        """Does the work of `write_keeping_steps` on the weights' own devices, without waiting."""
        self._write(fragment, self.transfers.take_staged(fragment.index, published, pushed))

    def _write(self, fragment: Fragment, staged: Staged) -> None:
        regions = self._regions_of(fragment)
        with torch.set_grad_enabled(False), self.overwriting(fragment.index, regions) as weights:
            self.transfers.write(weights, staged)

    def local_view_of(self, fragment: Fragment, vector: torch.Tensor) -> torch.Tensor:
        """See ``Parameters``."""
        dtypes = [self.written_dtype(fragment.index, piece.tensor) for piece in fragment.pieces]
        if all(dtype in (torch.float32, torch.float64) for dtype in dtypes):
            return vector
        view = host_vector(vector.numel())
        sizes = [piece.num_elements for piece in fragment.pieces]
        sources, targets = (x.split_with_sizes(sizes) for x in (vector, view))
        for source, target, dtype in zip(sources, targets, dtypes, strict=True):
            for at in range(0, len(source), _ROUNDED_AT_ONCE):
                part = slice(at, at + _ROUNDED_AT_ONCE)
                target[part].copy_(source[part].to(dtype))
        return view

    def note_for_push(self, fragment: int, names: Collection[str]) -> None:
        """Notes `is_trained` and `written_dtype` while a fragment's parameters are being read.

        A push needs both, but is encoded on a thread that must not touch the model.
        """
        for name in names:
            parameter = self.named[name]
            self.is_trained[name] = parameter.requires_grad
            self._dtypes[name] = parameter.dtype
        if fragment not in self._master_dtypes:  # It was restored, and has had no update since.
            masters = {name: self.copies.of(self.named[name]).master for name in names}
            dtypes = {name: master.dtype for name, master in masters.items() if master is not None}
            self._master_dtypes[fragment] = dtypes

    def written_dtype(self, fragment: int, name: str) -> torch.dtype:
        """Returns the dtype to which a parameter's last update in a fragment was rounded."""
        # Master weights that were created after the last write began as the rounded parameter.
        return self._master_dtypes.get(fragment, {}).get(name, self._dtypes[name])

    def _weights_of(self, fragment: Fragment) -> list[torch.Tensor]:
        regions = self._regions_of(fragment)
        self.note_for_push(fragment.index, regions.names)
        return self.weights_in(regions)

    def _regions_of(self, fragment: Fragment) -> Regions:
        known = self._regions.get(fragment.index)
        if known is None or known[0] is not fragment:
            regions = [(piece.tensor, _index(piece)) for piece in fragment.pieces]
            known = self._regions[fragment.index] = fragment, Regions(regions, self.named)
        return known[1]


def _index(piece: Piece) -> tuple[slice, ...]:
    return (*[slice(None)] * piece.dim, slice(piece.start, piece.stop)) if piece.shape else ()


def _shift(copy: torch.Tensor, before: torch.Tensor, after: torch.Tensor) -> None:
    """Shifts a weight copy by the weights' change. Non-finite elements get the new weights."""
    copy.add_((after.float() - before.float()).to(copy.device))
    copy.copy_(torch.where(copy.isfinite(), copy, after.to(copy)))


def _spec(
    name: str, aliases: list[str], parameter: nn.Parameter, *, is_embedding: bool
) -> TensorSpec:
    if parameter.is_meta:
        raise impossible(
            f"parameter {name!r} is on the meta device and has no values; materialise the model "
            "before it is trained",
            name,
        )
    return TensorSpec(
        name=name,
        shape=tuple(parameter.shape),
        dtype=str(parameter.dtype).removeprefix("torch."),
        role=Role.EMBEDDING if is_embedding else Role.BODY,
        aliases=tuple(aliases),
    )


def _embeddings(
    model: nn.Module,
    trainable: dict[nn.Parameter, list[str]],
    embedding_names: Collection[str] | None,
) -> set[torch.Tensor]:
    """Returns the parameters whose role is embedding."""
    if embedding_names is None:
        kinds = nn.Embedding | nn.EmbeddingBag
        weights = {module.weight for module in model.modules() if isinstance(module, kinds)}
        return set(getattr(model, "stand_ins", set)(weights))
    known = {whole_name(name) for names in trainable.values() for name in names}
    for name in embedding_names:
        if plain_name(name) not in known:
            raise invalid(
                f"embedding_names has {name!r}, which is not a trainable parameter of the model; "
                "the names are those of model.named_parameters()"
            )
    given = set(map(plain_name, embedding_names))
    return {x for x, names in trainable.items() if not given.isdisjoint(map(whole_name, names))}


# Finds the `ModuleParameters` to which a script's own ``Parameters`` pass their calls.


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
