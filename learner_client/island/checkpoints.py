"""An island's checkpoints. Each rank writes and reads its own shards, so none are gathered."""

from __future__ import annotations

import secrets
import socket
from collections.abc import Callable, Collection
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any, TypedDict, TypeVar

import torch

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.values.urls import path_or_url
from learner_client.checkpoint.locations import Location
from learner_client.checkpoint.outline import json_tensor
from learner_client.checkpoint.periodic import write_checkpoint
from learner_client.checkpoint.process_state import ProcessState
from learner_client.checkpoint.rank_files import (
    INDEX,
    Box,
    Holding,
    Index,
    index_of,
    rank_file,
    remove_leftovers,
)
from learner_client.checkpoint.training_state import TrainingState
from learner_client.island.boxes import box_of
from learner_client.island.ranks import Ranks

T = TypeVar("T")


class _Load(TypedDict):
    index: Index
    source: str
    is_own: bool


class IslandState(ProcessState):
    """Presents the states of all ranks to rank 0's learner. Creating it is a collective.

    Args:
        ranks: the island's ranks.
        *own: this rank's arguments of ``ProcessState``.
    """

    def __init__(self, ranks: Ranks, *own: Any) -> None:  # noqa: ANN401
        super().__init__(*own)
        self._ranks, self._writers = ranks, ranks.for_another_thread()
        self._rank, self._world_size = ranks.rank, ranks.world_size
        # One thread, so that the ranks confirm their writes in the same order.
        self._pool = ThreadPoolExecutor(1, thread_name_prefix="island-checkpoint")
        ranks.orders |= {"save": self._save, "load": self._load}

    @property
    def can_capture(self) -> bool:
        """See ``ProcessState``."""
        return self._ranks.are_listening

    def capture(self, merged: Collection[str], target: Location, keep: str) -> TrainingState:
        """See ``ProcessState``. The other ranks start to write their files."""
        arguments = list(merged), str(target), secrets.token_hex(6), keep
        with self._ranks.order("save", *arguments):
            return self._save(*arguments)

    def restore(self, main: TrainingState, source: Location, *, is_own: bool) -> None:
        """See ``ProcessState``."""
        request = _Load(index=index_of(main), source=str(source), is_own=is_own)
        with self._ranks.order("load", request):
            self._load(request, main)

    def close(self) -> None:
        """Waits until this rank's files are written."""
        self._pool.shutdown()

    def _box_of(self, name: str, tensor: torch.Tensor) -> Box:
        return [list(extent) for extent in box_of(name, tensor)]

    def _save(self, merged: list[str], target: str, token: str, keep: str) -> TrainingState:
        weights, extra = self.objects.capture()
        live = self._on_each(lambda: self._tensors(merged) | weights)
        boxes = self._on_each(lambda: self._boxes(live))
        # Replicas are saved once per machine, since machines may not share a disk.
        places = self._ranks.share([socket.gethostname(), boxes])
        source = self._rank if self._is_partitioned else places.index(places[self._rank])
        if source == self._rank:
            state = self._on_each(lambda: self._copied(live, self._inner.capture(), extra))
        else:
            state, boxes = self._on_each(lambda: self._copied({}, {}, extra)), {}
        holdings = self._ranks.share(Holding(boxes=boxes, inner=list(state.inner), source=source))

        def write() -> None:
            if not self._ranks.is_root:
                main = path_or_url(target)
                remove_leftovers(main, keep=keep, rank=self._rank)
                write_checkpoint(rank_file(main, token, self._rank), state)

        written = self._pool.submit(self._writers.on_each, write)
        index = json_tensor(Index(token=token, ranks=holdings))
        return replace(state, extra=extra | {INDEX: index}, other_ranks=written)

    def _load(self, request: _Load, main: TrainingState | None = None) -> None:
        source = path_or_url(request["source"])
        loaded = self._on_each(lambda: self._read(request["index"], source, main))
        self._on_each(lambda: self._inner.restore(loaded.inner))
        self._apply(loaded, is_own=request["is_own"])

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
