"""Captures and restores the state of one process, for checkpoints, snapshots and peers alike.

Each part of the state is of one of four kinds, which decides where it may be restored from.

=========  ===============================================  ==================  ==================
Kind       Parts                                            Name in a file      Comes from
=========  ===============================================  ==================  ==================
merged     the weights, and their copies                    ``model``           the run, or a file
averaged   the persistent buffers                           ``model``           the run, or a file
shareable  the optimizer's state, with its learned groups   ``inner``           any learner
private    generators, data position, ``stateful`` objects  ``rng``, ``extra``  its own file only
=========  ===============================================  ==================  ==================

A file holds all four. A peer, or another learner's file, provides only the shareable part. Files
and peers both read that part with `Registry._inner_tensors` and load it with `Registry._prepared`,
so that neither can miss a piece of it.

Only the training thread calls a registry's methods that read or write the state. At a start, it
runs `restore` for a file or `take` for a peer, and `finish_restore` after the join. Both check the
whole state before they write any of it. Between steps, `capture` and `outgoing` make host copies,
which other threads write or send until `release` frees them.
"""

import contextlib
import logging
import weakref
from collections.abc import Callable, Collection, Mapping
from typing import Final, Literal

import torch
from torch import nn

from decoupled_diloco import machine
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.storage.locations import Location
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from learner_client.checkpoint import resharding
from learner_client.checkpoint.compat import numbered_groups_in
from learner_client.checkpoint.memory import CopyNeed
from learner_client.checkpoint.outline import Tensors, flatten
from learner_client.checkpoint.rank_files import ShardReader, index_of
from learner_client.checkpoint.resharding import TensorShard
from learner_client.checkpoint.saved_copies import SavedCopies, read_ranges
from learner_client.checkpoint.stateful import Stateful, StatefulObjects
from learner_client.checkpoint.training_state import (
    COPY_MARK,
    OBJECT_MARK,
    TrainingState,
    capture_rng,
    check_rng,
    model_mismatch,
    restore_rng,
    tensors_of,
)
from learner_client.checkpoint.transfer import Incoming, IncomingTensors, OutgoingTensors
from learner_client.data.position import DataPosition
from learner_client.errors import some_of
from learner_client.model.boxes import Box
from learner_client.model.devices import DeviceOrder
from learner_client.model.group_values import GROUPS, GroupValues
from learner_client.model.handles import Published
from learner_client.model.inner_state import InnerState, OptimizerState, check_finite, copied
from learner_client.model.optimizers import has_own_state_dict, layers_of, wrapped_by
from learner_client.model.parameters import plain_name
from learner_client.model.safetensors_io import NotedTensors, noted, notes_of
from learner_client.model.tensors import (
    is_dense,
    is_encoded,
    local_tensor,
    plain_copy,
    sample_of,
    write_values,
)
from learner_client.model.views import box_of, is_source, whole_name, whole_shape
from learner_client.model.weight_copies import WeightCopies, WeightCopiesAdapter

_LOG: Final = logging.getLogger("learner_client")
_STEP: Final = "step"

Extent = Literal["all", "all but data", "optimizer", "published"]
"""How much of a checkpoint is restored, besides the model. Data includes the generators.

``published`` only fills `Registry.saved_copies`, and leaves the model alone.
"""

Errand = Callable[[Callable[[], None]], None]
"""Runs a function on the training thread, and waits for it."""


class Registry:
    """Copies the states to the host, and loads them again. An island has a subclass for its ranks.

    Only one copy exists at a time: making a copy releases the last checkpoint's copy.

    Args:
        model: the model without its wrappers; None if it is no module, and so cannot be saved.
        stateful: as for ``Learner``.
        position: the position of ``batches``.
        weight_copies: as for ``Learner``.

    Attributes:
        can_save: whether files can hold the states. Peers need only the optimizer.
        is_partitioned: whether the optimizer divides the parameters among ranks.
        objects: the objects in ``stateful``, with the data position and the learning rates.
        copies: finds the copies of the weights, which a checkpoint holds too.
        saved_copies: the published copies of a checkpoint, from `restore` until `finish_restore`.
    """

    _rank = 0
    _world_size = 1

    def __init__(
        self,
        model: nn.Module | None,
        inner_state: InnerState,
        stateful: Mapping[str, Stateful] | None,
        position: DataPosition,
        weight_copies: WeightCopiesAdapter | None,
    ) -> None:
        self.can_save = model is not None
        self._model = nn.Module() if model is None else model
        self._inner = inner_state
        self._optimizer = inner_state if isinstance(inner_state, OptimizerState) else None
        optimizers = () if self._optimizer is None else self._optimizer.optimizers
        layers = [x for each in optimizers for x in layers_of(each)]
        self._optimizers = [x for x in layers if not wrapped_by(x)]
        self.is_partitioned = self._optimizer is not None and self._optimizer.is_partitioned
        self._groups = GroupValues((), dict) if self._optimizer is None else self._optimizer.groups
        self.copies = WeightCopies(optimizers, weight_copies)
        self.objects = StatefulObjects(stateful or {}, position, self._optimizers, self._devices)
        self.saved_copies = SavedCopies()
        named = list((stateful or {}).values())
        unsaved = (x for x in layers if has_own_state_dict(x) and x not in named)
        self._unsaved = {type(x).__name__ for x in unsaved}
        self._finish: Callable[[], None] | None = None
        self._on_host: list[weakref.ref[NotedTensors]] = []
        self._frozen: dict[tuple[str, torch.Size], torch.Tensor] | None = None
        self._changed: set[str] = set()

    # -- the optimizer ---------------------------------------------------------------------

    @property
    def is_stateless(self) -> bool:
        """Whether the optimizer is known to have no state to lose."""
        return self._optimizer is not None and self._optimizer.is_stateless()

    @property
    def num_steps(self) -> float | None:
        """The optimizer's step count, or None if it is fresh.

        State without a count returns 0, so that a file beats it: it may be from a warm-up step.
        """
        slots = [x for each in self._optimizers for x in each.state.values() if _is_set(x)]
        counts = [float(x[_STEP]) for x in slots if isinstance(x, Mapping) and _STEP in x]
        return (max(counts) or None) if counts else (0 if slots else None)

    def check_step(self) -> str:
        """Returns a warning if the first steps after a restore show that state is missing."""
        if not (lost := self._groups.find_lost()):
            return ""
        return (
            f"the restored optimizer state lacks the values {some_of(lost)} that the optimizer "
            "learns in its groups, so its steps may be far too short or too long; to take "
            "a peer's state instead, start this learner again without its checkpoint"
        )

    def repair(self) -> None:
        """Resets the parts of the optimizer's state that are not finite."""
        if hasattr(self._inner, "repair"):
            self._inner.repair()

    # -- files -----------------------------------------------------------------------------

    @property
    def can_capture(self) -> bool:
        """Whether `capture` may be called now."""
        return True

    def capture(
        self,
        merged: Collection[str],
        target: Location,
        keep: str,
        published: Mapping[int, Published],
    ) -> TrainingState:
        """Copies all state except the resume point. Call it on the training thread, between steps.

        Args:
            merged: names of the parameters that the run merges. The script provides the others,
                so they are saved only if training has changed them.
            target: the file that the caller will write. An island's ranks write beside it.
            keep: the id of the island checkpoint now at ``target``, whose files must survive.
            published: the copies applied last, of which an island's ranks save their ranges.
        """
        self.release()
        weights, extra = self.objects.capture()
        live = self._tensors({*merged, *self._changed_frozen()}) | weights
        return self._copy(live, self._inner_tensors(), extra)

    def copy_needs(self, merged: Collection[str]) -> list[CopyNeed]:
        """Measures what `capture` would copy now, on each rank. It copies nothing."""
        return [CopyNeed(sum(self._copied_sizes(merged).values()), machine.memory_groups())]

    def release(self) -> None:
        """Frees the last result of `capture`. A write that has not read all of it then fails."""
        for reference in self._on_host:
            if (tensors := reference()) is not None:
                tensors.update({name: x.to("meta") for name, x in tensors.items()})

    def restore(self, main: TrainingState, path: Location, extent: Extent) -> None:
        """Restores the model and optimizer from a checkpoint of any number of ranks.

        ``main`` is the main file at ``path``. `finish_restore` loads the objects and generators.

        Raises:
            DilocoError: the checkpoint is incomplete or does not fit. Nothing is changed then.
        """
        self._read(ShardReader(path, index_of(main), 0, main, self._names()), extent)()

    def finish_restore(self) -> None:
        """Restores the objects and generators, on the training thread, whose device is current."""
        self.saved_copies.keep({})
        self._groups.settle()
        finish = self._finish
        self._finish = None
        if finish is not None:
            finish()
        if self._frozen is None:
            self._frozen = self._sample_frozen()

    # -- peers -----------------------------------------------------------------------------

    @property
    def max_lanes(self) -> int:
        """The ranks that can receive a peer's state themselves; 0 if only this process can."""
        return 0

    def outgoing(self, donate: pb.Donate) -> OutgoingTensors:
        """Copies the optimizer's state for a peer. Call it on the training thread."""
        self.release()
        return OutgoingTensors(self._copy_inner(self._inner_tensors()))

    def incoming(self, header: pb.RecoverHeader, max_bytes: int, errand: Errand) -> Incoming:
        """Returns the receiver for a donor's header. Raises as `IncomingTensors`.

        The receiver runs in the background, and may use the optimizer only through ``errand``.
        """
        return IncomingTensors(header.encoding, max_bytes)

    def take(self, received: NotedTensors) -> None:
        """Restores what `incoming` has received, whole or not at all. Raises ``DilocoError``."""
        shapes = {key: x.shape for key, x in received.items()}
        self._check_not_empty(shapes)
        state = noted({key: received[key] for key in resharding.select(shapes, {})}, received.notes)
        state.is_disposable = True
        received.clear()
        self._prepared(state, is_checked=False)()

    # -- shared with an island's ranks -----------------------------------------------------

    def _copy_inner(self, tensors: Tensors) -> Tensors:
        """Copies live optimizer state to the host. A script's own ``capture`` has done so."""
        return tensors if self._plain_optimizer is None else copied(tensors)

    def _devices(self) -> DeviceOrder:
        return DeviceOrder(self._model.parameters())

    def _check_not_empty(self, keys: Collection[str]) -> None:
        """Raises ``LAYOUT_MISMATCH`` if a peer's state has no keys, although it should."""
        if not keys and self._optimizer is not None and self._optimizer.is_stateful():
            raise DilocoError(
                Reason.LAYOUT_MISMATCH,
                "the donor has trained but sent an empty optimizer state; its optimizer keeps "
                "the state where the library cannot see it, so pass an inner_state of your own",
            )

    def _prepared(self, state: Tensors, *, is_checked: bool = True) -> Callable[[], None]:
        """Checks a state as far as that is possible, and returns the function that restores it.

        Without ``is_checked``, a script's own ``InnerState`` gets no check for non-finite values.
        """
        if self._optimizer is not None and type(self._inner).restore is OptimizerState.restore:
            return self._optimizer.prepare_restore(state)
        if is_checked:
            check_finite(state)
        restore_groups = self._groups.prepare_restore(notes_of(state).get(GROUPS))

        def restore() -> None:
            self._inner.restore(state)
            restore_groups()  # The script's own method may have dropped the notes.

        return restore

    @property
    def _plain_optimizer(self) -> OptimizerState | None:
        """The optimizer's state, unless the script has its own way to capture it."""
        capture = getattr(self._inner.capture, "__func__", None)
        return self._optimizer if capture is OptimizerState.capture else None

    def _inner_tensors(self) -> Tensors:
        """Returns the live state of a `_plain_optimizer`, and a copy of any other."""
        if (plain := self._plain_optimizer) is not None:
            return plain.live()
        state = self._inner.capture()
        groups = {} if self._optimizer is None else {GROUPS: self._groups.capture()}
        return noted(state, {**notes_of(state), **groups})

    def _copy(self, model: Tensors, inner: Tensors, extra: Tensors) -> TrainingState:
        """Copies live tensors, and the result of `_inner_tensors` unless that is a copy."""
        self.objects.problems |= {
            f"{name} has a state_dict of its own, of which only the state of each parameter is "
            'saved; if it keeps more, also pass it as stateful={"optimizer": optimizer}'
            for name in self._unsaved
        }
        model = copied(model, is_private=True)
        is_live = self._plain_optimizer is not None
        inner = copied(inner, is_private=True) if is_live else noted(inner, notes_of(inner))
        self._on_host = [weakref.ref(model), weakref.ref(inner)]
        rng = capture_rng(self._devices())
        return TrainingState(model=model, inner=inner, learner={}, rng=rng, data={}, extra=extra)

    def _copied_sizes(self, merged: Collection[str]) -> dict[str, int]:
        """Returns the bytes of each tensor to copy. A script's own ``InnerState`` is left out."""
        live: Tensors = {}
        with contextlib.suppress(Exception):  # The first checkpoint will report it.
            live |= self._tensors(merged)
            live |= {} if self._optimizer is None else self._optimizer.live()
        return {name: local_tensor(x).numel() * x.dtype.itemsize for name, x in live.items()}

    def _sample_frozen(self) -> dict[tuple[str, torch.Size], torch.Tensor]:
        """Returns the bytes of a few elements of each frozen parameter, by name and local shape."""
        frozen = {k: x for k, x in self._model.named_parameters() if not x.requires_grad}
        local = {k: local_tensor(x) for k, x in frozen.items() if is_dense(x) and not is_encoded(x)}
        return {
            (plain_name(name), x.shape): plain_copy(sample_of(x)).view(-1).view(torch.uint8)
            for name, x in local.items()
            if x.numel() and x.untyped_storage().nbytes()  # Offloaded weights have no memory.
        }

    def _changed_frozen(self) -> set[str]:
        """Returns the frozen parameters that training has changed, such as an averaged copy."""
        first = self._frozen or {}
        now = self._sample_frozen() if first else {}
        changed = (key for key, x in now.items() if not torch.equal(x, first.get(key, x)))
        self._changed |= {whole_name(name) for name, _ in changed}
        return self._changed

    def _tensors(self, frozen: Collection[str]) -> Tensors:
        """Returns the buffers, the trainable parameters, the ``frozen`` ones, and their copies.

        A copy that is part of the optimizer's state is left out, because it is saved there.
        """
        in_optimizer = {
            local_tensor(value).data_ptr()
            for optimizer in self._optimizers
            for slots in optimizer.state.values()
            for value in (slots.values() if isinstance(slots, Mapping) else ())
            if isinstance(value, torch.Tensor) and not is_encoded(value)
        }
        self.copies.refresh()
        found: Tensors = {}
        for name, tensor in _live_tensors(self._model).items():
            if not isinstance(tensor, nn.Parameter):
                if is_dense(tensor):
                    found[name] = tensor
            # A restore reads the other weights from the ranks that have their master weights.
            elif (tensor.requires_grad or whole_name(name) in frozen) and is_source(tensor):
                master, others = self.copies.of(tensor)
                copies = others if master is None else [master, *others]
                outside = (x for x in copies if x.data_ptr() not in in_optimizer)
                found[name] = tensor
                found |= {f"{name}{COPY_MARK}{i}": x for i, x in enumerate(outside)}
        return found

    def _names(self) -> set[str]:
        tied = (plain_name(x) for x, _ in self._model.named_parameters(remove_duplicate=False))
        return set(map(whole_name, [*_live_tensors(self._model), *tied]))

    def _boxes(self, tensors: Tensors) -> dict[str, Box]:
        return {name: box_of(name, tensors[_original(name)]) for name in tensors}

    def _first_name(self, name: str) -> str:
        """Returns a parameter's name in the whole model. A pipeline stage may use a tied one."""
        return whole_name(name)

    def _stored_name(self, name: str, saved: Collection[str]) -> str:
        """Returns a tensor's name in the file. An unsaved weight copy loads from its parameter."""
        original = _original(name)
        names = whole_name(original), self._first_name(original)
        choices = (x + ending for ending in (name.removeprefix(original), "") for x in names)
        return next((x for x in choices if x in saved), names[0])

    def _read(self, reader: ShardReader, extent: Extent) -> Callable[[], None]:
        """Reads and checks this rank's part, and returns the function that restores it."""
        ranges = read_ranges(reader, self._rank, self._world_size)
        if extent == "published":
            return lambda: self.saved_copies.keep(ranges)
        saved = reader.shapes
        weights = self.objects.weights_among(saved)
        live = self._tensors(saved) | weights
        boxes = self._boxes(live)
        writes = []
        shards = {}
        for name, tensor in live.items():
            stored = self._stored_name(name, saved)
            original = live[_original(name)]
            if saved.get(stored) == (shape := whole_shape(original)):
                writes.append((tensor, reader.model_tensor(stored, boxes[name])))
            elif isinstance(original, nn.Parameter):
                raise model_mismatch(f"{name} is {saved.get(stored, 'missing')}, here {shape}")
            else:  # A buffer may grow in training, which must not cost the optimizer state.
                _LOG.warning("%s is not restored: the checkpoint has none of that shape", name)
            if isinstance(tensor, nn.Parameter):
                shards[name] = TensorShard(stored, shape, boxes[name])
        size = self._world_size
        inner = reader.inner(shards, world_size=size, is_partitioned=self.is_partitioned)
        restore_inner = self._prepared(inner)
        has_groups = GROUPS in inner.notes
        own = reader.file()
        check_rng(own.rng)
        # Copies, because a view would keep the whole file mapped. `TrainingState.capture` saves no
        # objects, so its integers go to the object named "data".
        extra: Tensors = copied(own.extra) or flatten(f"{OBJECT_MARK}data", own.data)
        rng = copied(own.rng)
        num_ranks = reader.num_ranks

        def finish() -> None:
            if extent != "optimizer":
                is_resized = num_ranks != size
                with_data = extent == "all"
                self.objects.restore(extra | weights, is_resized=is_resized, with_data=with_data)
            # An added rank must not repeat another's random numbers.
            if extent == "all" and self._rank < num_ranks:
                restore_rng(rng, self._devices())

        def restore() -> None:
            restore_inner()
            for tensor, values in writes:
                # An expanded buffer cannot be written in place, and is a constant.
                if 0 not in local_tensor(tensor).stride() or tensor.numel() == 1:
                    write_values(tensor, values)
            self._changed |= {x.name for k, x in shards.items() if not live[k].requires_grad}
            if not has_groups:
                self._groups.restore_by_number(numbered_groups_in(extra))
            self.saved_copies.keep(ranges)
            self._finish = finish

        return restore


def num_steps_in(state: TrainingState) -> float:
    """Returns a file's counterpart of `Registry.num_steps`."""
    counts = [float(x.max()) for key, x in state.inner.items() if key.endswith(f".{_STEP}")]
    return max([*counts, 1 if state.inner else 0])


def _live_tensors(model: nn.Module) -> Tensors:
    """Like ``tensors_of``, but also for a model whose ``state_dict`` omits or copies weights."""
    found = tensors_of(model)
    listed = {id(x) for x in found.values()}
    others = {plain_name(name): x for name, x in model.named_parameters() if id(x) not in listed}
    return found | others


def _is_set(state: object) -> bool:
    """Whether an item of an optimizer's ``state`` is set. A mere look-up leaves an empty one."""
    return isinstance(state, torch.Tensor) or bool(state)


def _original(name: str) -> str:
    """Returns the name of a weight copy's parameter, and any other name unchanged."""
    return name.partition(COPY_MARK)[0]
