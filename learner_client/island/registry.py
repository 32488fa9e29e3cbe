"""Saves and restores the checkpoints of an island. Its base class serves its peers.

Rank 0's learner calls the methods of `Registry`, on its training thread. Each sends an *order*, so
that all training threads run the same private method, which may therefore use collectives. Work
that can fail on one rank runs in `_on_each`, so that all ranks raise and none is left waiting.

Saving a checkpoint:

1. `capture` orders `_save`. Each rank copies its own shards to the host, unless an equal replica on
   its machine does. The ranks share an index of which rank has which box of each tensor.
2. Training goes on. Each other rank writes its file on the thread of ``_pool``.
3. Rank 0's `PeriodicWriter` writes the main file, with the index. It commits that file only after
   the other ranks have reported theirs, so the index never names a missing file.

Restoring one, which an island of any size may have written:

1. Rank 0 has read the main file. `restore` orders `_load`, and broadcasts the index.
2. Each rank reads and checks the boxes that it holds. Meanwhile, the threads of ``_pool`` tell
   rank 0 of the progress, so that its join does not time out.
3. Only if all ranks have succeeded, all write their model and optimizer.

The thread of ``_pool`` uses its own process group, ``_background_ranks``, and touches only copies.
*Merged* parameters are the ones that the run synchronizes.
"""

import contextlib
import contextvars
import secrets
import socket
import threading
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import replace
from typing import Any, Final, cast

import torch
from torch import Tensor

from decoupled_diloco import machine
from decoupled_diloco.storage.locations import Location
from decoupled_diloco.threads import thread_pool
from decoupled_diloco.values.urls import path_or_url
from learner_client.checkpoint.checksums import digest_of_values, digests_of
from learner_client.checkpoint.memory import CopyNeed
from learner_client.checkpoint.outline import json_tensor
from learner_client.checkpoint.periodic import write_checkpoint
from learner_client.checkpoint.rank_files import (
    Index,
    ShardReader,
    index_of,
    rank_file,
    remove_leftovers,
)
from learner_client.checkpoint.registry import Extent
from learner_client.checkpoint.training_state import COPY_MARK, INDEX, OBJECT_MARK, TrainingState
from learner_client.core.progress import ProgressMeter, note_progress
from learner_client.island.parameters import IslandParameters
from learner_client.island.peer_state import PeerRegistry
from learner_client.island.rpc.calls import Calls
from learner_client.island.rpc.ranks import Ranks
from learner_client.island.saved_copies import IslandCopies
from learner_client.model.handles import Handle, Published
from learner_client.model.placed import PlacedModel
from learner_client.model.safetensors_io import notes_of

_PROGRESS_EVERY_S: Final = 0.2


class IslandRegistry(PeerRegistry):
    """Presents the states of all ranks to rank 0's learner. Creating it is a collective."""

    def __init__(self, ranks: Ranks, calls: Calls, parameters: IslandParameters, *own: Any) -> None:  # noqa: ANN401
        super().__init__(ranks, calls, parameters, *own)
        self._background_ranks = ranks.for_another_thread()
        # One thread, so that the ranks use `_background_ranks` in the same order.
        self._pool = thread_pool(1, "island-checkpoint")
        self.saved_copies: IslandCopies = parameters.saved_copies
        self._always_merged = {x.name for x in parameters.model.tensors}
        self._exchange = parameters.exchange
        ranks.orders.add(self._measure, self._save, self._load, self._repair)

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
        handles = cast(Mapping[int, Handle[Tensor]], published)
        frozen = self._frozen_among(merged)
        return self._ranks.run(self._save, frozen, str(target), secrets.token_hex(6), keep, handles)

    def copy_needs(self, merged: Collection[str]) -> list[CopyNeed]:
        """Returns the memory that `capture` would need on each rank. It copies nothing."""
        return self._ranks.run(self._measure, self._frozen_among(merged))

    def restore(self, main: TrainingState, path: Location, extent: Extent) -> None:
        """Has all ranks load their shards of the checkpoint whose main file rank 0 has read.

        ``extent`` says how much is loaded. With "published", the model is left unchanged.
        """
        index = index_of(main)
        with self._ranks.order(self._load, str(path), extent):
            self._load(str(path), extent, index, main)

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
            socket.gethostname(), sorted(self._whole_model.boxes.items()), sorted(sizes.items())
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
        frozen: list[str],
        target: str,
        checkpoint_id: str,
        keep: str,
        published: Mapping[int, Handle[Tensor]],
    ) -> TrainingState:
        """Copies this rank's state, and returns it with the index of all ranks' files.

        A rank that equals an earlier one on its machine leaves out its weights and optimizer state.
        All ranks but rank 0 write their files in a thread, and delete their older files, except the
        files of the checkpoint ``keep``.
        """
        self.release()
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
            is_partitioned=self.is_partitioned,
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

    def _load(
        self,
        path: str,
        extent: Extent,
        index: Index | None = None,
        main: TrainingState | None = None,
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

    def _repair(self) -> None:
        self._on_each(super().repair)

    def _first_name(self, name: str) -> str:
        """Returns a parameter's name in the whole model, which is the first of its tied names."""
        return self._whole_model.name_of(name)


def _is_buffer(name: str, tensor: Tensor) -> bool:
    # The marks denote tensors of ``stateful`` objects, and copies such as master weights.
    is_weight = name.startswith(OBJECT_MARK) or COPY_MARK in name
    return not is_weight and not isinstance(tensor, torch.nn.Parameter)
