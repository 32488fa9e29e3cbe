"""Copies the live training state of one process, and writes a checkpoint back into it."""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Final

import torch
from torch import nn
from torch.optim import SGD

from learner_client.checkpoint.locations import Location
from learner_client.checkpoint.outline import Tensors, flatten
from learner_client.checkpoint.rank_files import (
    Box,
    Index,
    ShardReader,
    index_of,
    rank_file,
    whole_box,
)
from learner_client.checkpoint.stateful import Stateful, StatefulObjects
from learner_client.checkpoint.training_state import (
    COPY_MARK,
    OBJECT_MARK,
    TrainingState,
    capture_rng,
    check_rng,
    load_training_state,
    model_mismatch,
    on_host,
    restore_rng,
    tensors_of,
)
from learner_client.data.position import DataPosition
from learner_client.model.inner_state import PREFIX, InnerState, OptimizerState
from learner_client.model.optimizers import layers_of, wrapped_by
from learner_client.model.parameters import plain_name
from learner_client.model.subclasses import is_encoded, write_values
from learner_client.model.tensors import local_tensor
from learner_client.model.weight_copies import WeightCopies, WeightCopiesAdapter

_LOG: Final = logging.getLogger("learner_client")
_STEP: Final = "step"


@dataclass(frozen=True, slots=True, kw_only=True)
class Loaded:
    """One rank's part of a checkpoint, read and checked but not yet applied.

    Attributes:
        writes: each live tensor with its saved values.
        inner: the optimizer state.
        extra: the states of the further objects.
        finish: restores the further objects and the random generators.
    """

    writes: list[tuple[torch.Tensor, torch.Tensor]]
    inner: Tensors
    extra: Tensors
    finish: Callable[[], None]


class ProcessState:
    """The model, optimizer state, random generators, data position and further objects.

    Args:
        model: the model, without DDP's wrapper.
        inner_state: its optimizer's state.
        stateful: as for ``Learner``.
        position: the position of ``batches``.
        weight_copies: as for ``Learner``.

    Attributes:
        objects: the further objects.
    """

    _rank, _world_size = 0, 1

    def __init__(
        self,
        model: nn.Module,
        inner_state: InnerState,
        stateful: Mapping[str, Stateful] | None,
        position: DataPosition,
        weight_copies: WeightCopiesAdapter | None,
    ) -> None:
        self._model = model
        self._inner = inner_state
        optimizers = inner_state.optimizers if isinstance(inner_state, OptimizerState) else ()
        self._optimizers = [x for each in optimizers for x in layers_of(each) if not wrapped_by(x)]
        self._is_partitioned = (
            isinstance(inner_state, OptimizerState) and inner_state.is_partitioned
        )
        self._copies = WeightCopies(optimizers, weight_copies)
        self.objects = StatefulObjects(stateful or {}, position, self._optimizers)
        self._finish: Callable[[], None] | None = None

    @property
    def can_capture(self) -> bool:
        """Whether `capture` may be called now."""
        return True

    @property
    def is_stateless(self) -> bool:
        """Whether the optimizer is SGD without momentum, which has no state to lose."""
        return bool(self._optimizers) and all(
            type(x) is SGD and not any(group["momentum"] for group in x.param_groups)
            for x in self._optimizers
        )

    def has_trained(self, *, as_long_as: TrainingState | None = None) -> bool:
        """Whether the optimizer holds trained state, of no fewer steps than a saved one.

        State without a step count loses to a saved one, because it may come from a warm-up step.
        """
        slots = [x for each in self._optimizers for x in each.state.values() if x]
        ours = [float(x[_STEP]) for x in slots if isinstance(x, Mapping) and _STEP in x]
        saved = {} if as_long_as is None else as_long_as.inner
        theirs = [float(x.max()) for key, x in saved.items() if key.endswith(f".{_STEP}")]
        return max(ours) >= max([1.0, *theirs]) if ours else bool(slots) and not saved

    def capture(self, merged: Collection[str], target: Location, keep: str) -> TrainingState:
        """Copies all but the learner's own state. Call it on the training thread, between steps.

        Args:
            merged: names of the parameters that the run merges. The others are frozen for good,
                so the script provides them, and they are not saved.
            target: the file that the caller will write. An island's ranks write beside it.
            keep: the token of the island's checkpoint that is there now.
        """
        weights, extra = self.objects.capture()
        return self._copied(self._tensors(merged) | weights, self._inner.capture(), extra)

    def restore(self, main: TrainingState, source: Location, *, is_own: bool) -> None:
        """Restores the model and optimizer from a checkpoint of any number of ranks.

        Args:
            main: the contents of the checkpoint's main file.
            source: that file.
            is_own: False for another learner's, whose data position and generators are left out.

        Raises:
            DilocoError: the checkpoint is incomplete or does not fit. Nothing is changed then.
        """
        loaded = self._read(index_of(main), source, main)
        self._inner.restore(loaded.inner)
        self._apply(loaded, is_own=is_own)

    def finish_restore(self) -> None:
        """Restores the rest, after the join and on the training thread, whose device is current."""
        finish, self._finish = self._finish, None
        if finish is not None:
            finish()

    def _box_of(self, _name: str, tensor: torch.Tensor) -> Box:
        return whole_box(tensor)

    @staticmethod
    def _copied(tensors: Tensors, inner: Tensors, extra: Tensors) -> TrainingState:
        model = {name: on_host(tensor) for name, tensor in tensors.items()}
        return TrainingState(
            model=model, inner=inner, learner={}, rng=capture_rng(), data={}, extra=extra
        )

    def _tensors(self, merged: Collection[str]) -> Tensors:
        """Returns the buffers, and the named parameters with their copies outside the optimizer."""
        merged = set(merged)
        in_optimizer = {
            local_tensor(value).data_ptr()
            for optimizer in self._optimizers
            for slots in optimizer.state.values()
            for value in (slots.values() if isinstance(slots, Mapping) else ())
            if isinstance(value, torch.Tensor) and not is_encoded(value)
        }
        self._copies.refresh()
        found: Tensors = {}
        for name, tensor in _live_tensors(self._model).items():
            if not isinstance(tensor, nn.Parameter):
                if _is_dense(tensor):
                    found[name] = tensor
            elif tensor.requires_grad or name in merged:
                master, others = self._copies.of(tensor)
                copies = others if master is None else [master, *others]
                outside = (x for x in copies if x.data_ptr() not in in_optimizer)
                found[name] = tensor
                found |= {f"{name}{COPY_MARK}{i}": x for i, x in enumerate(outside)}
        return found

    def _boxes(self, tensors: Tensors) -> dict[str, Box]:
        return {name: self._box_of(name, tensors[_original(name)]) for name in tensors}

    def _read(self, index: Index, source: Location, main: TrainingState | None) -> Loaded:
        @functools.cache
        def load(rank: int) -> TrainingState:
            if rank == 0 and main is not None:
                return main
            return load_training_state(rank_file(source, index["token"], rank))

        ranks, reader = index["ranks"], ShardReader(index, self._rank, load)
        saved = {name for holding in ranks for name in holding["boxes"]}
        weights = self.objects.weights_among(saved)
        live = self._tensors(saved) | weights
        boxes, writes = self._boxes(live), []
        for name, tensor in live.items():
            # Master weights that were not saved must still match the restored parameter.
            stored, original = name if name in saved else _original(name), live[_original(name)]
            shape = reader.shape_of(stored)
            if shape == tuple(original.shape):
                writes.append((tensor, reader.model_tensor(stored, boxes[name])))
            elif isinstance(original, nn.Parameter):
                raise model_mismatch(
                    f"{name} is {shape or 'missing'}, here {tuple(original.shape)}"
                )
            else:  # A buffer may grow in training, which must not cost the optimizer state.
                _LOG.warning("%s is not restored: the checkpoint has none of that shape", name)
        is_resized = len(ranks) != self._world_size
        has_own_share = self._is_partitioned and not is_resized and ranks[self._rank]["inner"]
        inner = {}
        for key in has_own_share or {key for holding in ranks for key in holding["inner"]}:
            name = key.removeprefix(PREFIX).rpartition(".")[0]
            is_another_stage = self._world_size > 1 and name in saved and name not in live
            if not is_another_stage:
                inner[key] = reader.inner_tensor(key, name, boxes.get(name))
        own = load(self._rank % len(ranks))
        check_rng(own.rng)
        # Copies, because a view would keep the whole file mapped. `TrainingState.capture` saves no
        # objects, so its integers go to the object named "data".
        extra = {key: x.clone() for key, x in own.extra.items()} or flatten(
            f"{OBJECT_MARK}data", own.data
        )
        rng = {key: x.clone() for key, x in own.rng.items()}

        def finish() -> None:
            self.objects.restore(extra | weights, is_resized=is_resized)
            if self._rank < len(ranks):  # An added rank must not repeat another's random numbers.
                restore_rng(rng)

        return Loaded(writes=writes, inner=inner, extra=extra, finish=finish)

    def _apply(self, loaded: Loaded, *, is_own: bool) -> None:
        for tensor, values in loaded.writes:
            # An expanded buffer cannot be written in place, and is a constant.
            if 0 not in local_tensor(tensor).stride() or tensor.numel() == 1:
                write_values(tensor, values)
        self._finish = loaded.finish if is_own else None
        self.objects.restore_optimizer(loaded.extra)


def _live_tensors(model: nn.Module) -> Tensors:
    """Like ``tensors_of``, but also for a model whose ``state_dict`` omits or copies weights."""
    found = tensors_of(model)
    listed = {id(x) for x in found.values()}
    others = {plain_name(name): x for name, x in model.named_parameters() if id(x) not in listed}
    return found | others


def _is_dense(buffer: torch.Tensor) -> bool:
    is_unset = nn.parameter.is_lazy(buffer) or buffer.is_meta
    return not is_unset and buffer.layout == torch.strided and not buffer.is_quantized


def _original(name: str) -> str:
    """Returns the parameter's name for that of a weight copy, and any other name unchanged."""
    return name.partition(COPY_MARK)[0]
