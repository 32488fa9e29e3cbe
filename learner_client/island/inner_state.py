"""An island's inner state. Peers see whole tensors, but every rank keeps only its own shards."""

from __future__ import annotations

import zlib
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import torch
from torch import Tensor

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from learner_client.island.blocks import Holder, is_complete, placement_of
from learner_client.island.boxes import Box, whole_box
from learner_client.island.byte_streams import ByteStream, SpreadTensor
from learner_client.island.calls import Calls
from learner_client.island.parameters import IslandParameters
from learner_client.island.ranks import Ranks
from learner_client.island.state_transfer import StateTransfers
from learner_client.model.inner_state import (
    PREFIX,
    DisposableState,
    InnerState,
    OptimizerState,
    Repairable,
    is_finite,
)
from learner_client.model.safetensors_io import Spec
from learner_client.sync.state_transfer import Incoming, Outgoing

_TOKEN: Final = "island"
"""The only key of the states that rank 0's learner sees. Its tensor is a token of the real one."""

_Row = tuple[str, Sequence[int], str, str, Box]
"""A whole tensor's key, shape and dtype, and a rank's own key and box of it."""


class IslandInnerState:
    """Combines the inner states of all ranks into one ``DividedState`` for rank 0's learner.

    The state of a sharded parameter must be a scalar or be sharded like the parameter. With
    ``ZeroRedundancyOptimizer``, each parameter's state is on one rank. State that belongs to no
    parameter is assumed to be equal on all ranks.

    Args:
        ranks: the island's ranks.
        calls: their background channel.
        parameters: describes which rank holds which shard.
        local: this rank's state. For DTensors it captures and restores the local tensors.
    """

    def __init__(
        self, ranks: Ranks, calls: Calls, parameters: IslandParameters, local: InnerState
    ) -> None:
        self._ranks, self._calls, self._local = ranks, calls, local
        self._model = model = parameters.model
        self._own_names: dict[str, list[str]] = defaultdict(list)
        for name in model.boxes:
            self._own_names[model.name_of(name)].append(name)
        self._optimizer = local if isinstance(local, OptimizerState) else None
        self._transfers = StateTransfers(calls, parameters.carrier)
        ranks.orders |= {
            "give": self._give,
            "expect": self._expect,
            "take": self._take,
            "repair": self._repair,
        }

    # -- on rank 0 -------------------------------------------------------------------------

    def capture(self) -> dict[str, Tensor]:
        """See ``InnerState``. Each rank copies its shards, and replicas share the copying."""
        token = self._calls.held.new_token()
        number = self._calls.held.number(token)
        with self._ranks.order("give", number):
            self._give(number)
        return {_TOKEN: token}

    def outgoing(self, state: Mapping[str, Tensor], donate: pb.Donate) -> Outgoing:
        """See ``DividedState``."""
        return self._transfers.outgoing(state[_TOKEN], donate)

    @property
    def max_lanes(self) -> int:
        """See ``DividedState``."""
        return self._transfers.max_lanes

    def incoming(self, header: pb.RecoverHeader, max_bytes: int) -> Incoming:
        """See ``DividedState``."""

        def expect(specs: Sequence[Spec], state: dict[str, Tensor]) -> Tensor:
            token = self._calls.held.new_token()
            rows = [(key, shape, _name_of(dtype)) for key, shape, dtype in specs]
            with self._ranks.order("expect", number := self._calls.held.number(token), rows):
                self._expect(number, rows)
            if specs:
                state[_TOKEN] = token
            return token

        return self._transfers.incoming(header, max_bytes, expect)

    def restore(self, state: Mapping[str, Tensor]) -> None:
        """See ``InnerState``. ``state`` is what `incoming` has received."""
        number = self._calls.held.number(state[_TOKEN]) if state else None
        with self._ranks.order("take", number):
            self._take(number)

    def is_stateless(self) -> bool:
        """See ``Repairable``."""
        return isinstance(self._local, Repairable) and self._local.is_stateless()

    def repair(self) -> None:
        """See ``Repairable``."""
        with self._ranks.order("repair"):
            self._repair()

    # -- on every rank ---------------------------------------------------------------------

    def _repair(self) -> None:
        if isinstance(self._local, Repairable):
            self._ranks.on_each(self._local.repair)

    def _give(self, number: int) -> None:
        with self._calls.in_order():
            state = self._ranks.on_each(self._captured)
            rows = self._ranks.on_each(lambda: [self._describe(*x) for x in state.items()])
            tensors = sorted(self._combined(rows).values(), key=lambda x: -x.dtype.itemsize)
            for tensor in tensors:
                if not is_complete(tensor.placement, tensor.shape):
                    why = f"only some of the ranks that shard state {tensor.name} have it"
                    raise UsageError(Reason.LAYOUT_MISMATCH, why)
            self._calls.held.shares[number] = ByteStream(self._ranks.rank, tensors, state)

    def _captured(self) -> dict[str, Tensor]:
        if self._optimizer is not None and self._optimizer.is_partitioned:
            return self._local.capture()
        if self._optimizer is not None and type(self._local).capture is OptimizerState.capture:
            return self._optimizer.capture_some(self._is_giver)
        return {k: x for k, x in self._local.capture().items() if self._is_giver(_parameter_of(k))}

    def _is_giver(self, name: str) -> bool:
        """Whether this rank is the one among a shard's replicas that gives its state."""
        if name not in self._model.boxes:
            return True
        whole_name = self._model.name_of(name)
        holders = self._model.placements[whole_name].get(self._model.boxes[name], ())
        turn = zlib.crc32(whole_name.encode())
        return bool(holders) and holders[turn % len(holders)] == (self._ranks.rank, name)

    def _describe(self, key: str, value: Tensor) -> _Row:
        name, shape = _parameter_of(key), tuple(value.shape)
        box, whole_name = whole_box(shape), self._model.name_of(name)
        if shape and (own := self._shard_of(name)) is not None:
            if shape != tuple(stop - start for start, stop in own):
                raise _not_like_parameter(key)
            shape, box = self._model.specs[whole_name].shape, own
        return _renamed(key, whole_name), shape, _name_of(value.dtype), key, box

    def _shard_of(self, name: str) -> Box | None:
        """Returns this rank's box of one of its parameters, unless that is the whole."""
        box = self._model.boxes.get(name)
        is_whole = box is None or box == whole_box(
            self._model.specs[self._model.name_of(name)].shape
        )
        return None if is_whole else box

    def _combined(self, own: Sequence[_Row]) -> dict[str, SpreadTensor]:
        kinds: dict[str, tuple[tuple[int, ...], str]] = {}
        held: dict[str, list[tuple[Holder, Box]]] = defaultdict(list)
        for rank, rows in enumerate(self._ranks.share(own)):
            for key, shape, dtype, local, box in rows:
                if kinds.setdefault(key, (tuple(shape), dtype)) != (tuple(shape), dtype):
                    why = f"state {key} has different shapes or dtypes on the ranks"
                    raise UsageError(Reason.LAYOUT_MISMATCH, why)
                held[key].append((Holder(rank, local), tuple((a, b) for a, b in box)))
        return {
            key: SpreadTensor(key, shape, getattr(torch, dtype), placement_of(held[key]))
            for key, (shape, dtype) in kinds.items()
        }

    def _expect(self, number: int, specs: Sequence[Sequence[Any]]) -> None:
        """Allocates this rank's shards of a peer's state."""
        with self._calls.in_order():
            rows = self._ranks.on_each(lambda: self._wanted(specs))
            state = self._ranks.on_each(lambda: DisposableState(map(_allocate, rows)))
            known = self._combined(rows)
            tensors = [
                known.get(key) or SpreadTensor(key, tuple(shape), getattr(torch, dtype), {})
                for key, shape, dtype in specs
            ]
            self._calls.held.shares[number] = ByteStream(self._ranks.rank, tensors, state)

    def _wanted(self, specs: Sequence[Sequence[Any]]) -> list[_Row]:
        stepped = None if self._optimizer is None else self._optimizer.local_names()
        rows: list[_Row] = []
        for key, shape, dtype in specs:
            if (whole_name := self._model.name_of(_parameter_of(key))) not in self._model.specs:
                rows.append((key, shape, dtype, key, whole_box(shape)))
                continue
            for name in self._own_names.get(whole_name, ()):
                box = self._shard_of(name) if shape else None
                if box is not None and tuple(shape) != self._model.specs[whole_name].shape:
                    raise _not_like_parameter(key)
                if stepped is None or name in stepped:
                    rows.append((key, shape, dtype, _renamed(key, name), box or whole_box(shape)))
        return rows

    def _take(self, number: int | None) -> None:
        with self._calls.in_order():
            shares = self._calls.held.shares
            state = DisposableState() if number is None else shares.pop(number).local
            # All ranks validate first, so that either all restore or none does.
            self._ranks.on_each(self._ranks.on_each(lambda: self._prepared(state)))

    def _prepared(self, state: DisposableState) -> Callable[[], None]:
        if self._optimizer is not None and type(self._local).restore is OptimizerState.restore:
            return self._optimizer.prepare_restore(state)
        for key, value in state.items():
            if not is_finite(value):
                raise UsageError(Reason.NON_FINITE, f"state {key} is not finite")
        return lambda: self._local.restore(state)


def _parameter_of(key: str) -> str:
    return key.removeprefix(PREFIX).rpartition(".")[0]


def _renamed(key: str, name: str) -> str:
    """Returns a key with another name for its parameter."""
    prefix = PREFIX if key.startswith(PREFIX) else ""
    return prefix + name + key.removeprefix(prefix).removeprefix(_parameter_of(key))


def _name_of(dtype: torch.dtype) -> str:
    return str(dtype).removeprefix("torch.")


def _allocate(row: _Row) -> tuple[str, Tensor]:
    _, _, dtype, key, box = row
    shape = [stop - start for start, stop in box]
    return key, torch.empty(shape, dtype=getattr(torch, dtype), device="cpu")


def _not_like_parameter(key: str) -> UsageError:
    return UsageError(
        Reason.LAYOUT_MISMATCH,
        f"state {key} is neither a number nor of the shape of its sharded parameter, so an "
        'island cannot move it; use recover="params" with this optimizer',
    )
