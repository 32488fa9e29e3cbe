"""The position of ``batches`` in its loader, which a restarted learner continues from."""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final, TypeVar

import torch

from decoupled_diloco.values.openings import Opening
from learner_client.data.epochs import Epochs, can_seek, has_state

_LOG: Final = logging.getLogger("learner_client")

T = TypeVar("T")

_CHOSEN_SEEDS: Final = 1 << 32
"""Scripts choose seeds below this. Without one, PyTorch draws a far larger seed at each start."""


class DataPosition:
    """Counts the batches of a learner's first loader. Checkpoints include it.

    Args:
        local_step: returns the learner's local step.

    Attributes:
        first_opening: the first batches of the learner's first process, with or without a loader.
    """

    def __init__(self, local_step: Callable[[], int]) -> None:
        self.first_opening: Opening | None = None
        self._local_step = local_step
        self._epochs: Epochs[Any] | None = None
        self._saved: dict[str, Any] = {}
        self._num_batches = 0

    def batches(
        self, loader: Iterable[T], start: int | None, *, shard: int, rank: int
    ) -> Iterator[T]:
        """Returns the batches of all epochs, from number ``start`` or else from this position."""
        if self._epochs is not None:  # A further loader, such as one for validation.
            seed = None if start is None else _seed_of(loader, shard, rank)
            return Epochs(loader, seed).from_batch(start or 0)
        self._epochs = Epochs(loader, self._saved.get("seed", _seed_of(loader, shard, rank)))
        if start is not None:
            return self._counted(self._epochs.from_batch(start), start)
        if "loader" in self._saved and has_state(loader):
            self._epochs.loader.load_state_dict(self._saved.pop("loader"))
            return self._counted(self._epochs.from_epoch(self._saved["epoch"]), 0)
        return self._resumed(self._epochs) if can_seek(loader) else self._epochs.from_batch(0)

    def state_dict(self) -> dict[str, Any]:
        """Returns the position, with the loader's own state if it has one."""
        opening = {} if self.first_opening is None else {"opening": list(self.first_opening)}
        if (epochs := self._epochs) is None:
            return self._saved | opening
        state = {"seed": epochs.seed, "epoch": epochs.epoch, "batches": self._num_batches}
        loader = {"loader": epochs.loader.state_dict()} if has_state(epochs.loader) else {}
        return state | loader | opening | {"local_step": self._local_step()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Sets the position that the first call of `batches` continues from."""
        self._saved = dict(state)
        if "opening" in self._saved:
            self.first_opening = Opening(*self._saved.pop("opening"))

    def forget_loader_state(self) -> None:
        """Keeps only the count of batches, because the rest was saved by another rank."""
        self._saved.pop("loader", None)
        self._saved.pop("seed", None)

    def _resumed(self, epochs: Epochs[T]) -> Iterator[T]:
        """Continues after the saved batches, and after those of the steps that followed them."""
        first_step = self._local_step()
        num_unsaved = max(first_step - self._saved.get("local_step", 0), 0)
        start = self._saved.get("batches", 0) + num_unsaved
        if start:  # A warning, because a script that has not set up logging shows nothing less.
            _LOG.warning(
                "batches() continues after the data of %d inner steps; if the script skips that "
                "data by itself, pass start=0",
                first_step,
            )
        batches = self._counted(epochs.from_batch(start), start)
        while num_unsaved and self._local_step() == first_step:
            yield next(batches)
        # Only the first step shows how many batches a step accumulates.
        if num_unsaved and (per_step := self._num_batches - start) > 1:
            start += num_unsaved * (per_step - 1)
            batches = self._counted(epochs.from_batch(start + per_step), start + per_step)
        yield from batches

    def _counted(self, batches: Iterator[T], start: int) -> Iterator[T]:
        for number, batch in enumerate(batches, start + 1):
            self._num_batches = number
            yield batch


def _seed_of(loader: object, shard: int, rank: int) -> int:
    """Returns a shuffle seed that follows the script's seed, and is the same after a restart."""
    generator = getattr(getattr(loader, "sampler", None), "generator", None)
    own = generator.initial_seed() if isinstance(generator, torch.Generator) else None
    seed = torch.initial_seed() if own is None else own
    # Ranks with one seed keep one order, as tensor parallelism needs.
    text = f"{shard} seed {seed}" if own is not None or seed < _CHOSEN_SEEDS else f"{shard} {rank}"
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:7])
