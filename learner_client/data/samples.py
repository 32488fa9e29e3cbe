"""Recognizes data by its first samples, as they are before a ``collate_fn`` pads or cuts them."""

from __future__ import annotations

import contextlib
import itertools
import json
import operator
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, NamedTuple

import numpy as np
import torch
from torch.utils.data import DataLoader, get_worker_info

from learner_client.data import loaders
from learner_client.data.draws import Generators
from learner_client.data.record import Prints

NUM_PROBES: Final = 3
"""The first batch is loaded this often, to tell random augmentation from other data."""
_NUM_SAMPLES: Final = 4
_SLOT_BYTES: Final = 4096


def prints_of(samples: Sequence[object], recorded: Prints) -> Prints:
    """Returns the prints of the first samples, or none if they do not tell those apart.

    Values are cut to their ``recorded`` shapes, because a length warm-up makes them grow.
    """
    shapes = itertools.chain((shape for _, *shape in recorded), itertools.repeat([]))
    each = [list(map(_print_of, _values_of(x), shapes)) for x in samples[:_NUM_SAMPLES]]
    if len(each) > 1 and all(x == each[0] for x in each):
        return []  # For example, a constant label beside an object that cannot be read.
    return list(itertools.chain.from_iterable(each))


def _values_of(sample: object) -> Iterator[object]:
    return itertools.islice(loaders.values_in(sample, as_arrays=True), loaders.MAX_VALUES)


def _print_of(value: object, shape: Sequence[int]) -> list[int]:
    if isinstance(value, torch.Tensor | np.ndarray):
        with contextlib.suppress(RuntimeError):  # Sparse and nested tensors cannot be cut.
            cut = value[tuple(map(slice, shape))] if len(shape) == value.ndim > 0 else value
            return [loaders.checksum(cut), *cut.shape]
    return [loaders.checksum(value)]


def are_same(recorded: Sequence[object], probes: Sequence[Sequence[object]]) -> bool | None:
    """Compares the values on which all probes agree. Returns None if there are none."""
    columns = zip(recorded, *probes, strict=False) if probes else ()
    results = [before == now[0] for before, *now in columns if all(x == now[0] for x in now)]
    return all(results) if results else None


def judge(recorded: Prints, probes: Sequence[Prints], is_same_batch: bool | None) -> bool | None:
    """Returns whether probes of the first batch show the recorded data; None if that is unknown.

    Args:
        recorded: the prints of its samples in the record.
        probes: their prints at each load.
        is_same_batch: `are_same` for the collated batch, which may differ for the same samples.
    """
    if (is_same := are_same(recorded, probes)) is not False:
        return is_same or is_same_batch or None
    # An augmentation such as a flip may treat one sample alike in all probes, but hardly all.
    num_changed = sum(map(operator.ne, recorded, probes[0]))
    is_certain = num_changed >= _NUM_SAMPLES and all(x == probes[0] for x in probes)
    return False if is_certain else is_same_batch


def judge_lookup(recorded: Prints, batches: Sequence[object]) -> bool | None:
    """Like `judge`, for a ``collate_fn`` that looks up the data behind the samples' numbers.

    Args:
        recorded: the prints of the first batch in the record.
        batches: that batch at each load.
    """
    probes = [prints_of([x], recorded) for x in batches]
    if are_same(recorded, probes) is not False:
        return True
    # Another shape may come from other padding or a shorter cut of the same data.
    pairs = zip(recorded, prints_of(batches[:1], []), strict=False)
    return False if all(before[1:] == now[1:] for before, now in pairs) else None


class Seen(NamedTuple):
    """The samples of a loader's first batches.

    Attributes:
        prints: those of each batch.
        is_lookup: whether the samples are mere numbers, collated without a random draw.
    """

    prints: list[Prints]
    is_lookup: bool = False


@contextlib.contextmanager
def watching(loader: Any, recorded: Prints) -> Iterator[Callable[[], Seen]]:  # noqa: ANN401
    """Watches an iterator that the block starts. Yields a function for what it has seen so far.

    No sample is read for this, since a data set may count its reads or open files at the first.
    The prints are empty unless the loader `shows_samples`, and its workers are new.
    """
    if not shows_samples(loader):
        yield lambda: Seen([[]] * NUM_PROBES)
        return
    collate = _WatchedCollate(loader, recorded)
    with loaders.swapped(loader, collate_fn=collate):
        yield collate.seen


def shows_samples(loader: object) -> bool:
    """Whether a loader takes its ``collate_fn`` when its iterator is made, as PyTorch's does."""
    return getattr(type(loader), "__iter__", None) is DataLoader.__iter__


class _WatchedCollate:
    """Stands in for a ``collate_fn``. Workers return the prints through shared memory."""

    def __init__(self, loader: DataLoader[Any], recorded: Prints) -> None:
        self._collate = loader.collate_fn
        self._is_batched = loader.batch_sampler is not None
        self._recorded = recorded
        self._num_calls = 0
        self._slots = torch.zeros(NUM_PROBES, _SLOT_BYTES, dtype=torch.uint8, device="cpu")
        if loader.num_workers:
            self._slots.share_memory_()  # type: ignore[no-untyped-call]

    def __call__(self, data: Any) -> Any:  # noqa: ANN401 - whatever the data set gives
        number = self._num_calls
        self._num_calls += 1
        if (worker := get_worker_info()) is not None:  # Workers take turns.
            number = number * worker.num_workers + worker.id
        if number >= NUM_PROBES:
            return self._collate(data)
        samples = data if self._is_batched and isinstance(data, list) else [data]
        prints = prints_of(samples, self._recorded)
        states = Generators(None).states
        before = states() if all(map(_is_number, samples)) else None
        batch = self._collate(data)
        text = json.dumps([prints, before is not None and before == states()]).encode()
        self._slots.numpy()[number, : len(text)] = np.frombuffer(text[:_SLOT_BYTES], np.uint8)
        return batch

    def seen(self) -> Seen:
        prints, are_lookups = zip(*(_read(x.tobytes()) for x in self._slots.numpy()), strict=True)
        return Seen(list(prints), all(are_lookups))


def _is_number(sample: object) -> bool:
    if isinstance(sample, tuple) and len(sample) == 1:  # As from a TensorDataset.
        [sample] = sample
    if isinstance(sample, torch.Tensor):
        return not (sample.dim() or sample.is_floating_point())
    return isinstance(sample, int | np.integer)


def _read(slot: bytes) -> tuple[Prints, bool]:
    try:
        prints, is_lookup = json.loads(slot.rstrip(b"\0"))
    except ValueError:  # That batch has not been loaded yet.
        return [], False
    return prints, is_lookup
