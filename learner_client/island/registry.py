"""The states of all ranks of an island. Each rank copies, writes and reads only its own."""

from __future__ import annotations

import contextlib
import contextvars
import functools
import secrets
import socket
import threading
import zlib
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, TypeVar

import torch
import xxhash
from torch import Tensor

from decoupled_diloco import machine
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.threads import thread_pool
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.values.urls import path_or_url
from learner_client.checkpoint import resharding
from learner_client.checkpoint.checksums import digest_of_values, digests_of
from learner_client.checkpoint.locations import Location
from learner_client.checkpoint.memory import CopyNeed
from learner_client.checkpoint.outline import Tensors, json_tensor
from learner_client.checkpoint.periodic import write_checkpoint
from learner_client.checkpoint.rank_files import (
    Index,
    ShardReader,
    index_of,
    rank_file,
    remove_leftovers,
)
from learner_client.checkpoint.registry import Extent, Registry
from learner_client.checkpoint.resharding import Kind, Shape, TensorShard, Whole
from learner_client.checkpoint.training_state import COPY_MARK, INDEX, OBJECT_MARK, TrainingState
from learner_client.checkpoint.transfer import Incoming, OutgoingTensors
from learner_client.core.progress import ProgressMeter, note_progress
from learner_client.core.rank_table import RankTable
from learner_client.island.byte_streams import ByteStream, SpreadTensor
from learner_client.island.parameters import IslandParameters
from learner_client.island.rpc.calls import Calls
from learner_client.island.rpc.ranks import Ranks
from learner_client.island.saved_copies import IslandCopies, Numbered
from learner_client.island.state_kinds import StateKinds, whole_key
from learner_client.island.state_transfer import StateTransfers
from learner_client.model.boxes import Box, shape_of, volume
from learner_client.model.handles import Published
from learner_client.model.inner_state import copied, parameter_of
from learner_client.model.placed import PlacedModel
from learner_client.model.safetensors_io import NotedTensors, Spec, notes_of
from learner_client.model.sharding import Holders, Sharding, sharding_of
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
        self._ranks = ranks
        self._background = ranks.for_another_thread()
        self._rank = ranks.rank
        self._world_size = ranks.world_size
        # One thread, so that the ranks use `_background` in the same order.
        self._pool = thread_pool(1, "island-checkpoint")
        self._calls = calls
        self._transfers = StateTransfers(calls, parameters.carrier)
        self.saved_copies: IslandCopies = parameters.saved_copies
        self._whole = model = parameters.model
        self._own = {k: TensorShard(*self._whole_of(k), box) for k, box in model.boxes.items()}
        self._always_merged = {x.name for x in model.tensors}
        self._exchange = parameters.exchange
        ranks.orders.add(self._measure, self._save, self._follow_load, self._repair)
        ranks.orders.add(self._give, self._follow_expect, self._take)

    def close(self) -> None:
        """Waits until this rank's files are written."""
        self.copier.close()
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
        *,
        may_overlap: bool = False,
    ) -> TrainingState:
        """See `Registry`. The other ranks start to write their files."""
        return self._ranks.run(
            self._save,
            frozen=self._frozen_among(merged),
            target=str(target),
            checkpoint_id=secrets.token_hex(6),
            keep=keep,
            released=self._calls.held.take_released(),
            published=self.saved_copies.numbered(published),
            may_overlap=may_overlap,
        )

    def copy_needs(self, merged: Collection[str]) -> list[CopyNeed]:
        """See `Registry`."""
        return self._ranks.run(self._measure, self._frozen_among(merged))

    def restore(self, main: TrainingState, path: Location, extent: Extent) -> None:
        """See `Registry`."""
        index = index_of(main)
        with self._ranks.order(self._follow_load, str(path), extent):
            self._load(str(path), extent, index, main)
        if extent != "published":
            self._calls.run(self._exchange.refresh)

    @property
    def max_lanes(self) -> int:
        """See `Registry`."""
        return self._transfers.max_lanes

    def outgoing(self, donate: pb.Donate) -> OutgoingTensors:
        """See `Registry`. Replicas share the copying."""
        held = self._calls.held
        state = held.add(NotedTensors())
        state.notes = self._ranks.run(self._give, held.number(state), held.take_released())
        return self._transfers.outgoing(state, donate)

    def incoming(self, header: pb.RecoverHeader, max_bytes: int) -> Incoming:
        """See `Registry`."""

        def expect(specs: Sequence[Spec], state: NotedTensors) -> None:
            self._check_not_empty([name for name, _, _ in specs])
            rows = [(key, shape, _name_of(dtype)) for key, shape, dtype in specs]
            number = self._calls.held.number(self._calls.held.add(state))
            with self._ranks.order(self._follow_expect, number):
                self._expect(number, header=(rows, state.notes))

        return self._transfers.incoming(header, max_bytes, expect)

    def take(self, received: NotedTensors) -> None:
        """See `Registry`."""
        self._ranks.run(self._take, self._calls.held.number(received))

    def repair(self) -> None:
        """See `Registry`."""
        self._ranks.run(self._repair)

    def _frozen_among(self, merged: Collection[str]) -> list[str]:
        """Leaves out the names that all ranks know, since rank 0 sends a command to each."""
        return [name for name in merged if name not in self._always_merged]

    # -- on every rank: files --------------------------------------------------------------

    def _measure(self, frozen: list[str]) -> list[CopyNeed]:
        sizes = self._copied_sizes(self._always_merged.union(frozen))
        place = digest_of_values(
            socket.gethostname(), sorted(self._own.items()), sorted(sizes.items())
        )
        rows = self._ranks.share((place, sum(sizes.values()), machine.memory_groups()))
        places = [x for x, _, _ in rows]
        # As in `_save`, only the first of a machine's equal ranks makes a copy.
        return [
            CopyNeed(size * (places.index(x) == rank), [machine.MemoryGroup(*y) for y in groups])
            for rank, (x, size, groups) in enumerate(rows)
        ]

    def _save(
        self,
        *,
        frozen: list[str],
        target: str,
        checkpoint_id: str,
        keep: str,
        released: list[int],
        published: Numbered,
        may_overlap: bool,
    ) -> TrainingState:
        self._free(released)
        weights, extra = self.objects.capture()
        changed, _ = self._ranks.share_distinct(sorted(self._on_each(self._changed_frozen)))
        merged = self._always_merged.union(frozen, *changed)
        live = self._on_each(lambda: self._tensors(merged) | weights)
        boxes = self._on_each(lambda: self._boxes(live))
        inner, kinds = self._described_inner()
        buffers = {k: x for k, x in live.items() if _is_buffer(k, x)}
        heavy = [x for name, x in live.items() if name not in buffers]
        if (source := self._first_equal_rank((boxes, kinds, notes_of(inner)), heavy)) != self._rank:
            live = buffers
            inner = {}
            kinds = {}
        state = self._on_each(lambda: self._copy(live, inner, extra, may_overlap=may_overlap))
        state = replace(state, learner=self.saved_copies.own_ranges(published))
        index = Index(
            token=checkpoint_id,
            sources=self._ranks.share(source),
            is_partitioned=self._is_partitioned,
            boxes=self._ranks.share_table({name: boxes[name] for name in live}).to_json(),
            kinds=self._ranks.share_table(kinds).to_json(),
        )

        def write() -> None:
            if not self._ranks.is_root:
                main = path_or_url(target)
                remove_leftovers(main, keep=keep, rank=self._rank)
                write_checkpoint(rank_file(main, checkpoint_id, self._rank), state)

        written = self._pool.submit(self._background.on_each, write)
        return replace(state, extra=extra | {INDEX: json_tensor(index)}, other_ranks=written)

    def _first_equal_rank(self, description: object, weights: list[Tensor]) -> int:
        """Equal ranks are saved once per machine, since machines may not share a disk."""
        place = digest_of_values(socket.gethostname(), description)
        has_twin = self._ranks.share(place).count(place) > 1
        place = digest_of_values(
            place, self._on_each(lambda: digests_of(weights if has_twin else []))
        )
        return self._ranks.share(place).index(place)

    def _follow_load(self, path: str, extent: Extent) -> None:
        """Runs `_load` on the other ranks, which get the index from rank 0's broadcast."""
        self._load(path, extent, index=None, main=None)

    def _load(
        self, path: str, extent: Extent, index: Index | None, main: TrainingState | None
    ) -> None:
        shared = self._ranks.broadcast(index)

        def read() -> Callable[[], None]:
            with self._sharing_progress():
                reader = ShardReader(path_or_url(path), shared, self._rank, main, self._names())
                return self._read(reader, extent)

        if isinstance(self._model, PlacedModel):
            self._model.before_write(self._model.blocks)
        # All ranks validate first, so that either all restore or none does.
        self._on_each(self._on_each(read))

    @contextlib.contextmanager
    def _sharing_progress(self) -> Iterator[None]:
        """Lets the progress of every rank count on rank 0. It ends when all ranks are done."""
        meter = ProgressMeter()
        done = threading.Event()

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
            inner, kinds = self._described_inner()
            boxes = self._ranks.share_table(self._whole.boxes)
            wholes = resharding.combine(boxes, self._ranks.share_table(kinds), self._whole_of)
            given = _one_per_box(wholes)
            own = {k: inner[k] for x in given.values() for k in x.holders.boxes_of(self._rank)}
            state = self._on_each(lambda: own if self._plain_optimizer is None else copied(own))
            order = sorted(given, key=lambda key: -getattr(torch, given[key].dtype).itemsize)
            self._hold(number, {key: given[key] for key in order}, state)
        notes = dict(notes_of(inner))
        notes["forms"] = {whole_key(self._whole, k): x for k, x in notes.get("forms", {}).items()}
        distinct, _ = self._ranks.share_distinct(notes)
        holders = _partial_holders(wholes, boxes)
        needs_layout = self._ranks.is_root and (holders or resharding.has_own_state(wholes))
        layout = self._layout if needs_layout else ""
        return resharding.merged_notes(distinct) | {"layout": layout, "holders": holders}

    def _follow_expect(self, number: int) -> None:
        """Runs `_expect` on the other ranks, which get the header from rank 0's broadcast."""
        self._expect(number, header=None)

    def _expect(self, number: int, header: tuple[Any, Any] | None) -> None:
        """Allocates this rank's part of a peer's state, whose tensors and notes rank 0 knows."""
        specs, notes = self._ranks.broadcast(header)
        kinds = {key: (tuple(shape), dtype) for key, shape, dtype in specs}

        def select() -> dict[str, tuple[str, Box]]:
            rank = self._rank if notes.get("layout") and notes["layout"] == self._layout else None
            holders = {} if rank is None else notes["holders"]
            shapes = {key: x for key, x, _ in specs if rank in holders.get(key, [rank])}
            stepped = self._own if self._optimizer is None else self._optimizer.local_names()
            shards = {name: x for name, x in self._own.items() if name in stepped}
            return resharding.select(shapes, shards, elsewhere=self._whole.specs, rank=rank)

        def allocate() -> NotedTensors:
            state = NotedTensors()
            for key, (listed, box) in taken.items():
                dtype = getattr(torch, kinds[listed][1])
                state[key] = torch.empty(shape_of(box), dtype=dtype, device="cpu")
            forms = resharding.own_forms(notes.get("forms", {}), self._own)
            state.notes = notes | {"forms": forms}
            state.is_disposable = True
            return state

        with self._calls.in_order():
            taken = self._on_each(select)
            takers = self._share_takers(taken)
            nobody = Holders(Sharding([]), [])
            wholes = {key: Whole(*x, takers.get(key, nobody)) for key, x in kinds.items()}
            self._hold(number, wholes, self._on_each(allocate))

    def _share_takers(self, taken: Mapping[str, tuple[str, Box]]) -> dict[str, Holders]:
        """Returns who takes each tensor, given this rank's result of `resharding.select`."""
        table = self._ranks.share_table({f"{k}\n{x}": box for k, (x, box) in taken.items()})
        shared = functools.cache(sharding_of)
        return {
            listed: Holders(shared(*columns.values()), (x.partition("\n")[0] for x in columns))
            for listed, columns in table.grouped(lambda x: x.partition("\n")[2]).items()
        }

    @functools.cached_property
    def _layout(self) -> str:
        """A digest of all ranks' shards, as release 0.4.0 computes it.

        It visits every tensor of every rank, and only state that differs by rank needs it.
        """
        digest = xxhash.xxh3_128(f"[{self._is_partitioned}".encode())
        for rank in range(self._world_size):
            shards = sorted(
                (own, name, list(self._whole.specs[name].shape), list(map(list, box)))
                for name, holders in self._whole.placements.items()
                for own, box in holders.boxes_of(rank).items()
                if volume(box)
            )
            rows = ("({!r}, TensorShard(name={!r}, shape={}, box={}))".format(*x) for x in shards)
            digest.update(f", [{', '.join(rows)}]".encode())
        digest.update(b"]")
        return digest.hexdigest()

    def _take(self, number: int) -> None:
        with self._calls.in_order():
            state = self._calls.held.shares.pop(number).local
            self._on_each(self._on_each(lambda: self._prepared(state)))

    def _repair(self) -> None:
        self._on_each(super().repair)

    # -- on every rank: shared -------------------------------------------------------------

    def _box_of(self, name: str, tensor: Tensor) -> Box:
        return box_of(name, tensor)

    def _first_name(self, name: str) -> str:
        return self._whole.name_of(name)

    def _whole_of(self, name: str) -> tuple[str, Shape]:
        spec = self._whole.specs[self._whole.name_of(name)]
        return spec.name, spec.shape

    def _free(self, released: list[int]) -> None:
        """Frees the copies of the last checkpoint and the last donation."""
        self.release()
        self._calls.held.drop(released)

    def _described_inner(self) -> tuple[Tensors, dict[str, Kind]]:
        inner = self._on_each(self._inner_tensors)
        return inner, self._on_each(lambda: StateKinds(self._ranks, self._whole, inner)).compare()

    def _hold(self, number: int, wholes: Mapping[str, Whole], own: Tensors) -> None:
        tensors = [
            SpreadTensor(key, shape, getattr(torch, dtype), holders)
            for key, (shape, dtype, holders) in wholes.items()
        ]
        self._calls.held.shares[number] = ByteStream(self._calls, tensors, own)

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


def _one_per_box(wholes: Mapping[str, Whole]) -> dict[str, Whole]:
    """Picks one of each box's replicas. They take turns from tensor to tensor."""

    @functools.cache
    def turns_of(sharding: Sharding) -> list[Sharding]:
        replicas = sharding.by_box.values()
        turns = range(max(map(len, replicas), default=1))
        return [Sharding(x[turn % len(x)] for x in replicas) for turn in turns]

    picked = {}
    for key, whole in wholes.items():
        turns = turns_of(whole.holders.sharding)
        # A scalar is not worth a turn.
        turn = zlib.crc32(key.encode()) % len(turns) if whole.shape else 0
        picked[key] = whole._replace(holders=Holders(turns[turn], whole.holders.names))
    return picked


def _partial_holders(wholes: Mapping[str, Whole], boxes: RankTable[Box]) -> dict[str, list[int]]:
    """Returns the ranks of each tensor that only some holders of its parameter have."""
    found = {}
    for key, (_, _, holders) in wholes.items():
        sharding = holders.sharding
        parameter = boxes.columns.get(parameter_of(holders.name_of(sharding.shards[0])))
        if parameter is not None and len(sharding.by_rank) < len(parameter.by_rank):
            found[key] = sorted(sharding.by_rank)
    return found


def _is_buffer(name: str, tensor: Tensor) -> bool:
    is_weight = name.startswith(OBJECT_MARK) or COPY_MARK in name
    return not is_weight and not isinstance(tensor, torch.nn.Parameter)


def _name_of(dtype: torch.dtype) -> str:
    return str(dtype).removeprefix("torch.")
