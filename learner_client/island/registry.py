"""Saves, restores and transfers the training state of all ranks of an island.

Rank 0's learner calls the public methods. Each sends an order, which makes all training threads run
the same private method, so the private methods may use collectives. Whatever can fail on one rank
runs in `_on_each`, so that all ranks raise together and none is left waiting. The `rpc` package
explains the methods of ``ranks``.

Each rank copies and writes only its own state. Rank 0's file has an index of which rank saved which
box of each tensor, so an island of another size can load it. A peer gets whole tensors instead, as
one stream of bytes. ``calls.held`` keeps such a stream under a ``number``, and ``released`` lists
the values there that may be freed.

A state's *notes* are its JSON metadata. *Merged* parameters are the ones that the run synchronizes.
"""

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
from learner_client.checkpoint.registry import Errand, Extent, Registry
from learner_client.checkpoint.resharding import Kind, Shape, TensorShard, Whole
from learner_client.checkpoint.training_state import COPY_MARK, INDEX, OBJECT_MARK, TrainingState
from learner_client.checkpoint.transfer import Incoming, OutgoingTensors
from learner_client.compat.sharding_digest import digest_sharding
from learner_client.core.progress import ProgressMeter, note_progress
from learner_client.core.rank_table import RankTable
from learner_client.island.byte_streams import ByteStream, SpreadTensor
from learner_client.island.parameters import IslandParameters
from learner_client.island.rpc.calls import Calls
from learner_client.island.rpc.ranks import Ranks
from learner_client.island.saved_copies import CopyNumbers, IslandCopies
from learner_client.island.state_kinds import StateKinds, whole_key
from learner_client.island.state_transfer import StateTransfers
from learner_client.model.boxes import Box, shape_of, volume
from learner_client.model.group_values import GROUPS, rename_parameters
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
        self._background_ranks = ranks.for_another_thread()
        self._rank = ranks.rank
        self._world_size = ranks.world_size
        # One thread, so that the ranks use `_background_ranks` in the same order.
        self._pool = thread_pool(1, "island-checkpoint")
        self._calls = calls
        self._transfers = StateTransfers(calls, parameters.carrier)
        self.saved_copies: IslandCopies = parameters.saved_copies
        self._whole_model = model = parameters.model
        self._own_shards = {
            k: TensorShard(*self._whole_name_and_shape(k), box) for k, box in model.boxes.items()
        }
        self._always_merged = {x.name for x in model.tensors}
        self._exchange = parameters.exchange
        ranks.orders.add(self._measure, self._save, self._follow_load, self._repair)
        ranks.orders.add(self._copy_for_peer, self._follow_allocate, self._restore_from_peer)

    def close(self) -> None:
        """Waits until this rank's files are written."""
        self._pool.shutdown()

    # -- on rank 0; see `Registry` -----------------------------------------------------------

    @property
    def can_capture(self) -> bool:
        """Whether the other ranks are waiting for orders, as `capture` needs."""
        return self._ranks.are_listening

    def capture(
        self,
        merged: Collection[str],
        target: Location,
        keep: str,
        published: Mapping[int, Published],
    ) -> TrainingState:
        """Has all ranks copy their states, and returns rank 0's, which is to go to ``target``.

        The other ranks start to write their files beside it. See `Registry` for the arguments.
        """
        return self._ranks.run(
            self._save,
            frozen=self._frozen_among(merged),
            target=str(target),
            checkpoint_id=secrets.token_hex(6),
            keep=keep,
            released=self._calls.held.take_released(),
            published=self.saved_copies.numbers_of(published),
        )

    def copy_needs(self, merged: Collection[str]) -> list[CopyNeed]:
        """Returns the memory that `capture` would need on each rank. It copies nothing."""
        return self._ranks.run(self._measure, self._frozen_among(merged))

    def restore(self, main: TrainingState, path: Location, extent: Extent) -> None:
        """Has all ranks load their shards of the checkpoint whose main file rank 0 has read.

        ``extent`` says how much is loaded. With "published", the model is left unchanged.
        """
        index = index_of(main)
        with self._ranks.order(self._follow_load, str(path), extent):
            self._load(str(path), extent, index, main)

    @property
    def max_lanes(self) -> int:
        """The number of ranks that can receive a peer's state themselves; 0 if only rank 0 can."""
        return self._transfers.max_lanes

    def outgoing(self, donate: pb.Donate) -> OutgoingTensors:
        """Has the ranks copy the optimizer's state for a peer, and returns its sender."""
        held = self._calls.held
        # This object stays empty. The ranks keep their copies for as long as it exists.
        handle = held.add(NotedTensors())
        handle.notes = self._ranks.run(
            self._copy_for_peer, held.number(handle), held.take_released()
        )
        return self._transfers.outgoing(handle, donate)

    def incoming(self, header: pb.RecoverHeader, max_bytes: int, errand: Errand) -> Incoming:
        """Returns the receiver of a peer's state. The ranks allocate once its shapes are known."""

        def expect(specs: Sequence[Spec], handle: NotedTensors) -> None:
            self._check_not_empty([name for name, _, _ in specs])
            rows = [(key, shape, _name_of(dtype)) for key, shape, dtype in specs]
            number = self._calls.held.number(self._calls.held.add(handle))
            with self._ranks.order(self._follow_allocate, number):
                self._allocate_for_peer(number, header=(rows, handle.notes))

        return self._transfers.incoming(
            header, max_bytes, lambda specs, handle: errand(lambda: expect(specs, handle))
        )

    def take(self, received: NotedTensors) -> None:
        """Has all ranks load the state that `incoming` has received, whole or not at all."""
        self._ranks.run(self._restore_from_peer, self._calls.held.number(received))

    def repair(self) -> None:
        """Has all ranks reset the parts of their optimizer's state that are not finite."""
        self._ranks.run(self._repair)

    def _frozen_among(self, merged: Collection[str]) -> list[str]:
        """Returns the frozen parameters among the ones that the run merges.

        All ranks know the others already, so an order need not list them.
        """
        return [name for name in merged if name not in self._always_merged]

    # -- on every rank: files --------------------------------------------------------------

    def _measure(self, frozen: list[str]) -> list[CopyNeed]:
        """Returns, by rank, the bytes that `_save` would copy and the memory limits that apply."""
        sizes = self._copied_sizes(self._always_merged.union(frozen))
        signature = digest_of_values(
            socket.gethostname(), sorted(self._own_shards.items()), sorted(sizes.items())
        )
        rows = self._ranks.share((signature, sum(sizes.values()), machine.memory_groups()))
        signatures = [x for x, _, _ in rows]
        # As in `_save`, only the first of a machine's equal ranks makes a copy.
        needs = []
        for rank, (signature, size, groups) in enumerate(rows):
            is_first = signatures.index(signature) == rank
            memory_groups = [machine.MemoryGroup(*group) for group in groups]
            needs.append(CopyNeed(size if is_first else 0, memory_groups))
        return needs

    def _save(
        self,
        *,
        frozen: list[str],
        target: str,
        checkpoint_id: str,
        keep: str,
        released: list[int],
        published: CopyNumbers,
    ) -> TrainingState:
        """Copies this rank's state, and returns it with the index of all ranks' files.

        A rank that equals an earlier one on its machine leaves out its weights and optimizer state.
        All ranks but rank 0 write their files in a thread, and delete their older files, except the
        files of the checkpoint ``keep``.
        """
        self._free(released)
        object_weights, extra = self.objects.capture()
        changed_frozen, _ = self._ranks.share_distinct(sorted(self._on_each(self._changed_frozen)))
        # Frozen parameters are saved too if the script has changed them on any rank.
        merged = self._always_merged.union(frozen, *changed_frozen)
        live = self._on_each(lambda: self._tensors(merged) | object_weights)
        boxes = self._on_each(lambda: self._boxes(live))
        inner, kinds = self._describe_inner()
        buffers = {k: x for k, x in live.items() if _is_buffer(k, x)}
        all_weights = [x for name, x in live.items() if name not in buffers]
        saving_rank = self._first_equal_rank((boxes, kinds, notes_of(inner)), all_weights)
        if saving_rank != self._rank:
            live = buffers  # Buffers, such as BatchNorm's statistics, differ even between replicas.
            inner = {}
            kinds = {}
        state = self._on_each(lambda: self._copy(live, inner, extra))
        state = replace(state, learner=self.saved_copies.own_ranges(published))
        index = Index(
            token=checkpoint_id,
            sources=self._ranks.share(saving_rank),
            is_partitioned=self._is_partitioned,
            boxes=self._ranks.share_table({name: boxes[name] for name in live}).to_json(),
            kinds=self._ranks.share_table(kinds).to_json(),
        )

        def write() -> None:
            if not self._ranks.is_root:
                main = path_or_url(target)
                remove_leftovers(main, keep=keep, rank=self._rank)
                write_checkpoint(rank_file(main, checkpoint_id, self._rank), state)

        # Rank 0 joins the collective but writes nothing, so its future waits for the other files.
        written = self._pool.submit(self._background_ranks.on_each, write)
        return replace(state, extra=state.extra | {INDEX: json_tensor(index)}, other_ranks=written)

    def _first_equal_rank(self, description: object, weights: list[Tensor]) -> int:
        """Returns the lowest rank on this machine with the same description and weights.

        Other machines do not count, because they may not share a disk. The weights are hashed only
        if another rank has the same description.
        """
        signature = digest_of_values(socket.gethostname(), description)
        has_twin = self._ranks.share(signature).count(signature) > 1
        weight_digests = self._on_each(lambda: digests_of(weights if has_twin else []))
        signature = digest_of_values(signature, weight_digests)
        return self._ranks.share(signature).index(signature)

    def _follow_load(self, path: str, extent: Extent) -> None:
        """Runs `_load` on the other ranks, which get the index from rank 0's broadcast."""
        self._load(path, extent, index=None, main=None)

    def _load(
        self, path: str, extent: Extent, index: Index | None, main: TrainingState | None
    ) -> None:
        """Loads this rank's shards. Only rank 0 passes ``index`` and ``main``."""
        shared_index = self._ranks.broadcast(index)

        def read() -> Callable[[], None]:
            with self._sharing_progress():
                reader = ShardReader(
                    path_or_url(path), shared_index, self._rank, main, self._names()
                )
                return self._read(reader, extent)

        if isinstance(self._model, PlacedModel):
            # The script's own sharding, such as ZeRO 3, may have gathered copies to drop.
            self._model.before_write(self._model.blocks)
        # All ranks validate first, so that either all restore or none does.
        restore = self._on_each(read)
        self._on_each(restore)
        if extent != "published":
            # A rank may hold copies of weights that another rank trains and has just restored.
            self._exchange.refresh()

    @contextlib.contextmanager
    def _sharing_progress(self) -> Iterator[None]:
        """Counts any rank's progress in the block as rank 0's, so that its join does not time out.

        The block ends only when all ranks are done.
        """
        meter = ProgressMeter()
        done = threading.Event()

        def share() -> None:
            rows: list[tuple[bool, int]] = [(False, 0)]
            while not all(is_done for is_done, _ in rows):
                before = rows
                rows = self._background_ranks.share((done.wait(_PROGRESS_EVERY_S), meter.count))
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

    def _copy_for_peer(self, number: int, released: list[int]) -> dict[str, Any]:
        """Copies this rank's part of the optimizer's state, and returns the metadata for the peer.

        Replicas share the copying, so each element is copied on only one rank.
        """
        with self._calls.in_order():
            self._free(released)
            inner, kinds = self._describe_inner()
            boxes = self._ranks.share_table(self._whole_model.boxes)
            whole_tensors = resharding.combine(
                boxes, self._ranks.share_table(kinds), self._whole_name_and_shape
            )
            assigned = _pick_one_per_box(whole_tensors)
            own = {
                key: inner[key]
                for whole in assigned.values()
                for key in whole.holders.boxes_of(self._rank)
            }
            # A plain optimizer's tensors are live. A script's own ``capture`` has copied already.
            state = self._on_each(lambda: own if self._plain_optimizer is None else copied(own))
            # Wide dtypes come first, so that every tensor is aligned in the stream.
            order = sorted(assigned, key=lambda key: -getattr(torch, assigned[key].dtype).itemsize)
            self._hold_as_stream(number, {key: assigned[key] for key in order}, state)
        notes = self._share_notes(notes_of(inner))
        holders = _partial_holders(whole_tensors, boxes)
        # If the state differs by rank, the peer must check that it is sharded like this island.
        needs_layout = self._ranks.is_root and (holders or resharding.has_own_state(whole_tensors))
        layout = self._sharding_digest if needs_layout else ""
        return notes | {"layout": layout, "holders": holders}

    def _share_notes(self, own: Mapping[str, Any]) -> dict[str, Any]:
        """Returns the notes of all ranks, with the names of the whole model. A collective."""
        model = self._whole_model
        notes = dict(own)
        notes["forms"] = {whole_key(model, k): x for k, x in own.get("forms", {}).items()}
        if GROUPS in own:
            notes[GROUPS] = rename_parameters(own[GROUPS], lambda name: [model.name_of(name)])
        distinct, index_by_rank = self._ranks.share_distinct(notes)
        for index, each in enumerate(distinct):
            for group in each.get(GROUPS, ()):
                group["ranks"] = [rank for rank, x in enumerate(index_by_rank) if x == index]
        return resharding.merged_notes(distinct)

    def _follow_allocate(self, number: int) -> None:
        """Runs `_allocate_for_peer` on the other ranks, to which rank 0 broadcasts the header."""
        self._allocate_for_peer(number, header=None)

    def _allocate_for_peer(self, number: int, header: tuple[Any, Any] | None) -> None:
        """Allocates this rank's part of a peer's state, whose tensors and notes rank 0 knows."""
        specs, notes = self._ranks.broadcast(header)
        kinds = {key: (tuple(shape), dtype) for key, shape, dtype in specs}

        def select() -> dict[str, tuple[str, Box]]:
            """Returns the peer's key and the box to load from it, for each of this rank's keys."""
            # State that differs by rank fits only an island that is sharded like the donor.
            is_sharded_alike = notes.get("layout") and notes["layout"] == self._sharding_digest
            matching_donor_rank = self._rank if is_sharded_alike else None
            shapes = {key: shape for key, shape, _ in specs}
            if is_sharded_alike:
                # A tensor that only some of the donor's ranks had goes to the same ranks here.
                holders = notes["holders"]
                shapes = {
                    key: shape
                    for key, shape in shapes.items()
                    if key not in holders or self._rank in holders[key]
                }
            optimized_names = (
                self._own_shards if self._optimizer is None else self._optimizer.local_names()
            )
            shards = {name: x for name, x in self._own_shards.items() if name in optimized_names}
            # State for the model's other parameters is no error, because other ranks load it.
            return resharding.select(
                shapes, shards, elsewhere=self._whole_model.specs, rank=matching_donor_rank
            )

        def allocate() -> NotedTensors:
            state = NotedTensors()
            for key, (peer_key, box) in taken.items():
                _, dtype_name = kinds[peer_key]
                dtype = getattr(torch, dtype_name)
                state[key] = torch.empty(shape_of(box), dtype=dtype, device="cpu")
            state.notes = resharding.own_notes(notes, self._own_shards, self._rank)
            state.is_disposable = True  # The optimizer may adopt the tensors without a copy.
            return state

        with self._calls.in_order():
            taken = self._on_each(select)
            takers = self._share_takers(taken)
            # A tensor that no rank loads still has its bytes in the stream.
            nobody = Holders(Sharding([]), [])
            wholes = {key: Whole(*x, takers.get(key, nobody)) for key, x in kinds.items()}
            self._hold_as_stream(number, wholes, self._on_each(allocate))

    def _share_takers(self, taken: Mapping[str, tuple[str, Box]]) -> dict[str, Holders]:
        """Returns which ranks load which boxes of each of the peer's tensors. A collective.

        ``taken`` has the peer's key and the box for each of this rank's keys.
        """
        # A table has one name per value, so a name joins both keys.
        table = self._ranks.share_table(
            {f"{key}\n{peer_key}": box for key, (peer_key, box) in taken.items()}
        )
        cached_sharding_of = functools.cache(sharding_of)
        return {
            peer_key: Holders(
                cached_sharding_of(*columns.values()), (keys.partition("\n")[0] for keys in columns)
            )
            for peer_key, columns in table.grouped(lambda keys: keys.partition("\n")[2]).items()
        }

    @functools.cached_property
    def _sharding_digest(self) -> str:
        """A digest of which rank holds which box of every parameter.

        It visits every tensor of every rank, and only state that differs by rank needs it.
        """
        shards_by_rank = (
            [
                (own_name, name, self._whole_model.specs[name].shape, box)
                for name, holders in self._whole_model.placements.items()
                for own_name, box in holders.boxes_of(rank).items()
                if volume(box)
            ]
            for rank in range(self._world_size)
        )
        return digest_sharding(shards_by_rank, is_partitioned=self._is_partitioned)

    def _restore_from_peer(self, number: int) -> None:
        """Loads the shards that the stream ``number`` has received into this rank's optimizer."""
        with self._calls.in_order():
            state = self._calls.held.shares.pop(number).local
            # All ranks validate first, so that either all restore or none does.
            restore = self._on_each(lambda: self._prepared(state))
            self._on_each(restore)

    def _repair(self) -> None:
        self._on_each(super().repair)

    # -- on every rank: shared -------------------------------------------------------------

    def _box_of(self, name: str, tensor: Tensor) -> Box:
        return box_of(name, tensor)

    def _first_name(self, name: str) -> str:
        """Returns a parameter's name in the whole model, which is the first of its tied names."""
        return self._whole_model.name_of(name)

    def _whole_name_and_shape(self, name: str) -> tuple[str, Shape]:
        spec = self._whole_model.specs[self._whole_model.name_of(name)]
        return spec.name, spec.shape

    def _free(self, released: list[int]) -> None:
        """Frees the copies of the last checkpoint and the last donation."""
        self.release()
        self._calls.held.drop(released)

    def _describe_inner(self) -> tuple[Tensors, dict[str, Kind]]:
        """Returns this rank's optimizer state, and each tensor's shape, dtype and digest."""
        inner = self._on_each(self._inner_tensors)
        kinds = self._on_each(lambda: StateKinds(self._ranks, self._whole_model, inner))
        return inner, kinds.compare()

    def _hold_as_stream(self, number: int, wholes: Mapping[str, Whole], own: Tensors) -> None:
        """Keeps this rank's shards ``own`` of whole tensors, for jobs to read or fill as bytes."""
        tensors = [
            SpreadTensor(key, shape, getattr(torch, dtype), holders)
            for key, (shape, dtype, holders) in wholes.items()
        ]
        self._calls.held.shares[number] = ByteStream(self._calls, tensors, own)

    def _on_each(self, work: Callable[[], T]) -> T:
        """Runs ``work`` on every rank. If it fails on one, all raise. A collective.

        An unexpected error becomes ``CHECKPOINT_FAILED``. So does ``UNAVAILABLE``, as from storage,
        because the ranks would mistake that error for the loss of a rank.
        """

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


def _pick_one_per_box(wholes: Mapping[str, Whole]) -> dict[str, Whole]:
    """Picks one replica of each box to send it. The choice varies from tensor to tensor."""

    @functools.cache
    def turns_of(sharding: Sharding) -> list[Sharding]:
        replicas = sharding.by_box.values()
        turns = range(max(map(len, replicas), default=1))
        return [Sharding(x[turn % len(x)] for x in replicas) for turn in turns]

    picked = {}
    for key, whole in wholes.items():
        turns = turns_of(whole.holders.sharding)
        # Unlike ``hash``, a CRC is the same on all ranks. Scalars are too small to be spread.
        turn = zlib.crc32(key.encode()) % len(turns) if whole.shape else 0
        picked[key] = whole._replace(holders=Holders(turns[turn], whole.holders.names))
    return picked


def _partial_holders(wholes: Mapping[str, Whole], boxes: RankTable[Box]) -> dict[str, list[int]]:
    """Returns the ranks of each state tensor that only some holders of its parameter have."""
    found = {}
    for key, (_, _, holders) in wholes.items():
        sharding = holders.sharding
        parameter_boxes = boxes.columns.get(parameter_of(holders.name_of(sharding.shards[0])))
        if parameter_boxes is not None and len(sharding.by_rank) < len(parameter_boxes.by_rank):
            found[key] = sorted(sharding.by_rank)
    return found


def _is_buffer(name: str, tensor: Tensor) -> bool:
    # The marks denote tensors of ``stateful`` objects, and copies such as master weights.
    is_weight = name.startswith(OBJECT_MARK) or COPY_MARK in name
    return not is_weight and not isinstance(tensor, torch.nn.Parameter)


def _name_of(dtype: torch.dtype) -> str:
    return str(dtype).removeprefix("torch.")
