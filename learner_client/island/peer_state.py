"""Gives the optimizer state of an island's ranks to a peer, and takes a peer's.

A peer may have any sharding, so the state travels as one stream of whole tensors. No rank ever
holds that stream: each has a `ByteStream` of its own shards, which is its share of a `Handle`.

A donation:

1. At a step boundary, `outgoing` orders `_copy_for_peer`. The ranks agree on one replica for each
   box, and that one copies it to the host.
2. Training goes on, while jobs of `state_transfer` read the stream a window at a time.
3. Rank 0 drops the handle. The ranks free the copies with its next command.

A recovery, during which the training threads wait for the join:

1. The peer's header arrives in the background, with the shapes and the *notes*, its JSON metadata.
   As an errand, rank 0's training thread orders `_allocate_for_peer`.
2. Jobs write the arriving windows into the allocated tensors.
3. `take` orders `_restore_from_peer`. All ranks check their tensors before any loads them.
"""

import functools
import zlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from learner_client.checkpoint import resharding
from learner_client.checkpoint.outline import Tensors
from learner_client.checkpoint.registry import Errand, Registry
from learner_client.checkpoint.resharding import Kind, Shape, TensorShard, Whole
from learner_client.checkpoint.transfer import Incoming, OutgoingTensors
from learner_client.compat.sharding_digest import digest_sharding
from learner_client.core.rank_table import RankTable
from learner_client.island.byte_streams import ByteStream
from learner_client.island.parameters import IslandParameters
from learner_client.island.rpc.calls import Calls
from learner_client.island.rpc.ranks import Ranks
from learner_client.island.state_kinds import StateKinds, whole_key
from learner_client.island.state_transfer import StateTransfers
from learner_client.model.boxes import Box, shape_of, volume
from learner_client.model.group_values import GROUPS, rename_parameters
from learner_client.model.handles import Handle
from learner_client.model.inner_state import parameter_of
from learner_client.model.safetensors_io import NotedTensors, Spec, notes_of
from learner_client.model.sharding import Holders, Sharding, sharding_of


class PeerRegistry(Registry):
    """Adds the orders of a donation and a recovery to the registry of each rank.

    ``own`` are this rank's arguments of `Registry`.
    """

    def __init__(self, ranks: Ranks, calls: Calls, parameters: IslandParameters, *own: Any) -> None:  # noqa: ANN401
        super().__init__(*own)
        self._ranks = ranks
        self._rank = ranks.rank
        self._world_size = ranks.world_size
        self._calls = calls
        self._transfers = StateTransfers(calls, parameters.connections)
        self._whole_model = model = parameters.model
        self._own_shards = {
            k: TensorShard(*self._whole_name_and_shape(k), box) for k, box in model.boxes.items()
        }
        ranks.orders.add(self._copy_for_peer, self._allocate_for_peer, self._restore_from_peer)

    # -- on rank 0 -------------------------------------------------------------------------

    @property
    def max_lanes(self) -> int:
        """The number of ranks that can receive a peer's state themselves; 0 if only rank 0 can."""
        return self._transfers.max_lanes

    def outgoing(self, donate: pb.Donate) -> OutgoingTensors:
        """Has the ranks copy the optimizer's state for a peer, and returns its sender."""
        stream = Handle[ByteStream]()
        notes = self._ranks.run(self._copy_for_peer, stream)
        return self._transfers.outgoing(stream, notes, donate)

    def incoming(self, header: pb.RecoverHeader, max_bytes: int, errand: Errand) -> Incoming:
        """Returns the receiver of a peer's state. The ranks allocate once its shapes are known."""

        def allocate(specs: Sequence[Spec], state: NotedTensors) -> None:
            self._check_not_empty([name for name, _, _ in specs])
            rows = [(key, shape, str(dtype).removeprefix("torch.")) for key, shape, dtype in specs]
            state.handle = Handle[ByteStream]()
            with self._ranks.order(self._allocate_for_peer, state.handle):
                self._allocate_for_peer(state.handle, header=(rows, state.notes))

        return self._transfers.incoming(
            header, max_bytes, lambda specs, state: errand(lambda: allocate(specs, state))
        )

    def take(self, received: NotedTensors) -> None:
        """Has all ranks load the state that `incoming` has received, whole or not at all."""
        self._ranks.run(self._restore_from_peer, received.handle)

    # -- on every rank ---------------------------------------------------------------------

    def _describe_inner(self) -> tuple[Tensors, dict[str, Kind]]:
        """Returns this rank's optimizer state, and each tensor's shape, dtype and digest."""
        inner = self._on_each(self._inner_tensors)
        kinds = self._on_each(lambda: StateKinds(self._ranks, self._whole_model, inner))
        return inner, kinds.compare()

    def _on_each[T](self, work: Callable[[], T]) -> T:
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

    def _copy_for_peer(self, stream: Handle[ByteStream]) -> dict[str, Any]:
        """Copies this rank's part of the optimizer's state, and returns the metadata for the peer.

        Replicas share the copying, so each element is copied on only one rank.
        """
        with self._calls.in_order():
            self.release()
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
            state = self._on_each(lambda: self._copy_inner(own))
            # Wide dtypes come first, so that every tensor is aligned in the stream.
            order = sorted(assigned, key=lambda key: -getattr(torch, assigned[key].dtype).itemsize)
            stream.share = ByteStream(self._calls, {key: assigned[key] for key in order}, state)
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

    def _allocate_for_peer(
        self, stream: Handle[ByteStream], header: tuple[Any, Any] | None = None
    ) -> None:
        """Allocates this rank's part of a peer's state. Only rank 0 passes its specs and notes."""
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
                absent = {key for key, ranks in notes["holders"].items() if self._rank not in ranks}
                shapes = {key: shape for key, shape in shapes.items() if key not in absent}
            optimizer = self._optimizer  # An unknown one may keep state for any parameter.
            optimized_names = self._own_shards if optimizer is None else optimizer.local_names()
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
            unheld = Holders(Sharding([]), [])
            wholes = {key: Whole(*x, takers.get(key, unheld)) for key, x in kinds.items()}
            stream.share = ByteStream(self._calls, wholes, self._on_each(allocate))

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
            for rank in range(self._ranks.world_size)
        )
        return digest_sharding(shards_by_rank, is_partitioned=self.is_partitioned)

    def _restore_from_peer(self, stream: Handle[ByteStream]) -> None:
        """Loads the shards that a stream has received into this rank's optimizer."""
        with self._calls.in_order():
            state = stream.take().local
            # All ranks validate first, so that either all restore or none does.
            restore = self._on_each(lambda: self._prepared(state))
            self._on_each(restore)

    def _whole_name_and_shape(self, name: str) -> tuple[str, Shape]:
        spec = self._whole_model.specs[self._whole_model.name_of(name)]
        return spec.name, spec.shape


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
