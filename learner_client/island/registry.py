"""The states of all ranks of an island. Each rank copies, writes and reads only its own."""

from __future__ import annotations

import contextlib
import contextvars
import secrets
import socket
import threading
import zlib
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any, Final, TypeVar

import torch
import xxhash
from torch import Tensor

from decoupled_diloco import machine
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.values.urls import path_or_url
from learner_client.checkpoint import resharding
from learner_client.checkpoint.locations import Location
from learner_client.checkpoint.memory import CopyNeed
from learner_client.checkpoint.outline import Tensors, json_tensor
from learner_client.checkpoint.periodic import write_checkpoint
from learner_client.checkpoint.rank_files import (
    INDEX,
    Holding,
    Index,
    ShardReader,
    index_of,
    rank_file,
    remove_leftovers,
)
from learner_client.checkpoint.registry import Extent, Registry
from learner_client.checkpoint.resharding import (
    Box,
    Kind,
    Piece,
    TensorShard,
    Whole,
    renamed,
    shape_of,
)
from learner_client.checkpoint.training_state import COPY_MARK, OBJECT_MARK, TrainingState
from learner_client.checkpoint.transfer import Incoming, OutgoingTensors
from learner_client.core.progress import ProgressMeter, note_progress
from learner_client.island.blocks import Holder, placement_of
from learner_client.island.byte_streams import ByteStream, SpreadTensor
from learner_client.island.calls import Calls
from learner_client.island.parameters import IslandParameters
from learner_client.island.ranks import Ranks
from learner_client.island.saved_copies import IslandCopies, Numbered
from learner_client.island.state_transfer import StateTransfers
from learner_client.model.handles import Published
from learner_client.model.inner_state import OptimizerState, copied, parameter_of
from learner_client.model.placed import PlacedModel
from learner_client.model.safetensors_io import NotedTensors, Spec, notes_of
from learner_client.model.subclasses import plain_copy
from learner_client.model.tensors import bytes_of, local_tensor
from learner_client.model.views import box_of

T = TypeVar("T")

_PROGRESS_EVERY_S: Final = 0.2


class IslandRegistry(Registry):
    """Presents the states of all ranks to rank 0's learner. Creating it is a collective.

    Args:
        ranks: the island's ranks.
        calls: their background channel.
        parameters: describes which rank holds which shard.
        *own: this rank's arguments of `Registry`.
    """

    def __init__(self, ranks: Ranks, calls: Calls, parameters: IslandParameters, *own: Any) -> None:  # noqa: ANN401
        super().__init__(*own)
        self._ranks, self._background = ranks, ranks.for_another_thread()
        self._rank, self._world_size = ranks.rank, ranks.world_size
        # One thread, so that the ranks use `_background` in the same order.
        self._pool = ThreadPoolExecutor(1, thread_name_prefix="island-checkpoint")
        self._calls, self._transfers = calls, StateTransfers(calls, parameters.carrier)
        self.saved_copies: IslandCopies = parameters.saved_copies
        self._whole = model = parameters.model
        self._shards: list[dict[str, TensorShard]] = [{} for _ in range(ranks.world_size)]
        for name, placement in model.placements.items():
            for box, holders in placement.items():
                for rank, own_name, _ in holders:
                    self._shards[rank][own_name] = self._shard(name, box)
        described = repr([self._is_partitioned, *(sorted(x.items()) for x in self._shards)])
        self._layout = xxhash.xxh3_128_hexdigest(described.encode())
        self._own = {name: self._shard(model.name_of(name), x) for name, x in model.boxes.items()}
        for_files = self._measure, self._save, self._load
        for order in (*for_files, self._give, self._expect, self._take, self._repair):
            ranks.orders[order.__name__] = order

    def close(self) -> None:
        """Waits until this rank's files are written."""
        self._pool.shutdown()

    # -- on rank 0; see `Registry` -----------------------------------------------------------

    @property
    def can_capture(self) -> bool:
        """See `Registry`."""
        return self._ranks.are_listening

    def capture(
        self,
        merged: Collection[str],
        target: Location,
        keep: str,
        published: Mapping[int, Published],
    ) -> TrainingState:
        """See `Registry`. The other ranks start to write their files."""
        released = self._calls.held.take_released()
        checkpoint_id = secrets.token_hex(6)
        copies = self.saved_copies.numbered(published)
        return self._on_all(
            self._save, list(merged), str(target), checkpoint_id, keep, released, copies
        )

    def copy_needs(self, merged: Collection[str]) -> list[CopyNeed]:
        """See `Registry`."""
        return self._on_all(self._measure, list(merged))

    def restore(self, main: TrainingState, path: Location, extent: Extent) -> None:
        """See `Registry`."""
        self._on_all(self._load, index_of(main), str(path), extent, main=main)
        self._calls.run("refresh")

    @property
    def max_lanes(self) -> int:
        """See `Registry`."""
        return self._transfers.max_lanes

    def outgoing(self, donate: pb.Donate) -> OutgoingTensors:
        """See `Registry`. Replicas share the copying."""
        held = self._calls.held
        state = held.add(NotedTensors())
        state.notes = self._on_all(self._give, held.number(state), held.take_released())
        return self._transfers.outgoing(state, donate)

    def incoming(self, header: pb.RecoverHeader, max_bytes: int) -> Incoming:
        """See `Registry`."""

        def expect(specs: Sequence[Spec], state: NotedTensors) -> None:
            self._check_not_empty([name for name, _, _ in specs])
            rows = [(key, shape, _name_of(dtype)) for key, shape, dtype in specs]
            number = self._calls.held.number(self._calls.held.add(state))
            self._on_all(self._expect, number, rows, state.notes)

        return self._transfers.incoming(header, max_bytes, expect)

    def take(self, received: NotedTensors) -> None:
        """See `Registry`."""
        self._on_all(self._take, self._calls.held.number(received))

    def repair(self) -> None:
        """See `Registry`."""
        self._on_all(self._repair)

    def _on_all(self, order: Callable[..., T], *arguments: object, **own: object) -> T:
        with self._ranks.order(order.__name__, *arguments):
            return order(*arguments, **own)

    # -- on every rank: files --------------------------------------------------------------

    def _measure(self, merged: list[str]) -> list[CopyNeed]:
        sizes = self._copied_sizes(merged)
        place = _digest_of(socket.gethostname(), sorted(self._own.items()), sorted(sizes.items()))
        rows = self._ranks.share((place, sum(sizes.values()), machine.memory_groups()))
        places = [x for x, _, _ in rows]
        # As in `_save`, only the first of a machine's equal ranks makes a copy.
        return [
            CopyNeed(size * (places.index(x) == rank), [machine.MemoryGroup(*y) for y in groups])
            for rank, (x, size, groups) in enumerate(rows)
        ]

    def _save(  # noqa: PLR0917 - orders are called by position
        self,
        merged: list[str],
        target: str,
        checkpoint_id: str,
        keep: str,
        released: list[int],
        published: Numbered,
    ) -> TrainingState:
        self._free(released)
        weights, extra = self.objects.capture()
        changed = self._ranks.share(sorted(self._on_each(self._changed_frozen)))
        live = self._on_each(lambda: self._tensors(set(merged).union(*changed)) | weights)
        boxes = self._on_each(lambda: self._boxes(live))
        inner, copy = self._on_each(self._live_inner)
        kinds = self._on_each(lambda: self._kinds(inner))
        buffers = {k: x for k, x in live.items() if _is_buffer(k, x)}
        # Equal ranks are saved once per machine, since machines may not share a disk.
        place = _digest_of(socket.gethostname(), boxes, kinds, notes_of(inner))
        has_twin = self._ranks.share(place).count(place) > 1
        heavy = [x for name, x in live.items() if has_twin and name not in buffers]
        places = self._ranks.share(self._on_each(lambda: _digest_of(place, *heavy)))
        if (source := places.index(places[self._rank])) != self._rank:
            live, inner, kinds = buffers, {}, {}
        state = self._on_each(lambda: self._keep(copied(live), copy(inner), extra))
        state = replace(state, learner=self.saved_copies.own_ranges(published))
        holding = Holding(
            boxes={name: boxes[name] for name in live},
            inner=list(kinds),
            source=source,
            kinds=kinds,
            is_partitioned=self._is_partitioned,
        )
        index = Index(token=checkpoint_id, ranks=self._ranks.share(holding))

        def write() -> None:
            if not self._ranks.is_root:
                main = path_or_url(target)
                remove_leftovers(main, keep=keep, rank=self._rank)
                write_checkpoint(rank_file(main, checkpoint_id, self._rank), state)

        written = self._pool.submit(self._background.on_each, write)
        return replace(state, extra=extra | {INDEX: json_tensor(index)}, other_ranks=written)

    def _load(
        self, index: Index, path: str, extent: Extent, main: TrainingState | None = None
    ) -> None:
        def read() -> Callable[[], None]:
            with self._sharing_progress():
                reader = ShardReader(path_or_url(path), index, self._rank, main, self._names())
                return self._read(reader, extent)

        if isinstance(self._model, PlacedModel):
            self._model.before_write(self._model.blocks)
        # All ranks validate first, so that either all restore or none does.
        self._on_each(self._on_each(read))

    @contextlib.contextmanager
    def _sharing_progress(self) -> Iterator[None]:
        """Lets the progress of every rank count on rank 0. It ends when all ranks are done."""
        meter, done = ProgressMeter(), threading.Event()

        def share() -> None:
            rows: list[tuple[bool, int]] = [(False, 0)]
            while not all(is_done for is_done, _ in rows):
                before = rows
                rows = self._background.share((done.wait(_PROGRESS_EVERY_S), meter.count))
                if rows != before:
                    note_progress()

        sharing = self._pool.submit(contextvars.copy_context().run, share)
        try:
            with meter.tracking():
                yield
        finally:
            done.set()
            sharing.result()

    # -- on every rank: peers --------------------------------------------------------------

    def _give(self, number: int, released: list[int]) -> dict[str, Any]:
        """Keeps this rank's part of the state as a stream, and returns the notes for the peer."""
        with self._calls.in_order():
            self._free(released)
            inner, copy = self._on_each(self._live_inner)
            notes = dict(notes_of(inner))
            notes["forms"] = {self._whole_key(k): x for k, x in notes.get("forms", {}).items()}
            rows = self._ranks.share((self._own, self._on_each(lambda: self._kinds(inner)), notes))
            shards = [{name: TensorShard(*x) for name, x in own.items()} for own, _, _ in rows]
            wholes = resharding.combine(shards, [kinds for _, kinds, _ in rows])
            given = {key: _one_per_box(key, whole) for key, whole in wholes.items()}
            keys = [x.key for whole in given.values() for x in whole.pieces if x.rank == self._rank]
            state = self._on_each(lambda: copy({key: inner[key] for key in keys}))
            order = sorted(given, key=lambda key: -getattr(torch, given[key].dtype).itemsize)
            self._hold(number, {key: given[key] for key in order}, state)
        holders = {
            key: ranks
            for key, whole in wholes.items()
            if len(ranks := sorted({x.rank for x in whole.pieces}))
            < sum(parameter_of(whole.pieces[0].key) in own for own in shards)
        }
        notes = resharding.merged_notes(own for _, _, own in rows)
        return notes | {"layout": self._layout, "holders": holders}

    def _expect(self, number: int, specs: Sequence[Sequence[Any]], notes: Any) -> None:  # noqa: ANN401 - JSON
        """Allocates this rank's part of a peer's state."""

        def select() -> dict[str, tuple[str, Box]]:
            rank = self._rank if notes.get("layout") == self._layout else None
            holders = {} if rank is None else notes["holders"]
            shapes = {key: x for key, x, _ in specs if rank in holders.get(key, [rank])}
            stepped = self._own if self._optimizer is None else self._optimizer.local_names()
            shards = {name: x for name, x in self._own.items() if name in stepped}
            return resharding.select(shapes, shards, elsewhere=self._whole.specs, rank=rank)

        def allocate() -> NotedTensors:
            state = NotedTensors()
            for key, (listed, box) in taken.items():
                dtype = getattr(torch, wholes[listed].dtype)
                state[key] = torch.empty(shape_of(box), dtype=dtype, device="cpu")
            forms = resharding.own_forms(notes.get("forms", {}), self._own)
            state.notes, state.is_disposable = notes | {"forms": forms}, True
            return state

        with self._calls.in_order():
            wholes = {key: Whole(shape, dtype, []) for key, shape, dtype in specs}
            taken = self._on_each(select)
            for rank, each in enumerate(self._ranks.share(taken)):
                for key, (listed, box) in each.items():
                    wholes[listed].pieces.append(Piece(rank, key, box))
            self._hold(number, wholes, self._on_each(allocate))

    def _take(self, number: int) -> None:
        with self._calls.in_order():
            state = self._calls.held.shares.pop(number).local
            self._on_each(self._on_each(lambda: self._prepared(state)))

    def _repair(self) -> None:
        self._on_each(super().repair)

    # -- on every rank: shared -------------------------------------------------------------

    def _box_of(self, name: str, tensor: Tensor) -> Box:
        return [list(extent) for extent in box_of(name, tensor)]

    def _shard(self, name: str, box: Sequence[Sequence[int]]) -> TensorShard:
        return TensorShard(name, list(self._whole.specs[name].shape), list(map(list, box)))

    def _whole_key(self, key: str) -> str:
        return renamed(key, self._whole.name_of(parameter_of(key)))

    def _free(self, released: list[int]) -> None:
        """Frees the copies of the last checkpoint and the last donation."""
        self.release()
        self._calls.held.drop(released)

    def _live_inner(self) -> tuple[Tensors, Callable[[Tensors], Tensors]]:
        """Returns the optimizer's state, uncopied if possible, and the way to copy parts of it."""
        if self._optimizer is not None and type(self._inner).capture is OptimizerState.capture:
            return self._optimizer.live(), copied
        return self._inner.capture(), lambda state: state

    def _kinds(self, state: Tensors) -> dict[str, Kind]:
        """Describes a state. It reads the tensors of which another rank may have a replica."""

        def digest(key: str, tensor: Tensor) -> str:
            name = parameter_of(key)
            if name in self._own and list(tensor.shape) == shape_of(self._own[name].box) != []:
                placement = self._whole.placements[self._own[name].name]
                if len(placement.get(self._whole.boxes[name], ())) < 2:
                    return ""
            return _digest_of(tensor)

        local = {key: local_tensor(x) for key, x in state.items()}
        return {key: (x.shape, _name_of(x.dtype), digest(key, x)) for key, x in local.items()}

    def _hold(self, number: int, wholes: Mapping[str, Whole], own: Tensors) -> None:
        tensors = []
        for key, (shape, dtype, pieces) in wholes.items():
            held = ((Holder(x.rank, x.key), tuple((a, b) for a, b in x.box)) for x in pieces)
            tensors.append(
                SpreadTensor(key, tuple(shape), getattr(torch, dtype), placement_of(held))
            )
        self._calls.held.shares[number] = ByteStream(self._rank, tensors, own)

    def _on_each(self, work: Callable[[], T]) -> T:
        """Like ``Ranks.on_each``, but no failure of ``work`` passes for the loss of a rank."""

        def guarded() -> T:
            try:
                return work()
            except Exception as error:
                if isinstance(error, DilocoError) and error.reason is not Reason.UNAVAILABLE:
                    raise
                raise DilocoError(
                    Reason.CHECKPOINT_FAILED, f"rank {self._rank}: {error}"
                ) from error

        return self._ranks.on_each(guarded)


def _one_per_box(key: str, whole: Whole) -> Whole:
    """Picks one of each box's replicas. They take turns from tensor to tensor."""
    replicas: dict[str, list[Piece]] = {}
    for piece in whole.pieces:
        replicas.setdefault(str(piece.box), []).append(piece)
    turn = zlib.crc32(key.encode())
    return whole._replace(pieces=[x[turn % len(x)] for x in replicas.values()])


def _digest_of(*values: object) -> str:
    """Hashes plain values and this rank's part of tensors, copying one tensor at a time."""
    digest = xxhash.xxh3_128()
    for value in values:
        note_progress()
        is_tensor = isinstance(value, Tensor)
        digest.update(bytes_of(plain_copy(value).view(-1)) if is_tensor else repr(value).encode())  # type: ignore[arg-type]
    return digest.hexdigest()


def _is_buffer(name: str, tensor: Tensor) -> bool:
    is_weight = name.startswith(OBJECT_MARK) or COPY_MARK in name
    return not is_weight and not isinstance(tensor, torch.nn.Parameter)


def _name_of(dtype: torch.dtype) -> str:
    return str(dtype).removeprefix("torch.")
