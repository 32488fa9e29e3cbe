"""Recognizes data by its first samples, as they are before a ``collate_fn`` pads or cuts them.

A resuming loader loads its first batch several times, and each load is a *probe*. Values that
differ between the probes come from random augmentation, so only the others are compared with the
record. A comparison returns True for the same data, False for other data, or None if it is unsure.
"""

import contextlib
import itertools
import json
import operator
from collections.abc import Iterator, Sequence
from typing import Any, Final

import numpy as np
import torch
from torch.utils.data import DataLoader, get_worker_info

from learner_client.data.loaders import inspection
from learner_client.data.loaders.draws import Generators
from learner_client.data.record import SampleChecksums

NUM_PROBES: Final = 3
"""The first batch is loaded this often, to tell random augmentation from other data."""
_NUM_SAMPLES: Final = 4
_SLOT_BYTES: Final = 4096


def checksum_samples(samples: Sequence[object], recorded: Sequence[list[int]]) -> SampleChecksums:
    """Returns the checksums of the first samples' values, or [] if those samples all look alike.

    Values are cut to their ``recorded`` shapes, because a length warm-up makes them grow.

    Each item is [checksum, *shape]. With an empty ``recorded``, nothing is cut.
    """
    shapes = itertools.chain((shape for _, *shape in recorded), itertools.repeat([]))
    by_sample = [list(map(_checksum_value, _values_of(x), shapes)) for x in samples[:_NUM_SAMPLES]]
    if len(by_sample) > 1 and all(x == by_sample[0] for x in by_sample):
        return []  # For example, a constant label beside an object that cannot be read.
    return list(itertools.chain.from_iterable(by_sample))


def _values_of(sample: object) -> Iterator[object]:
    return itertools.islice(inspection.values_in(sample, as_arrays=True), inspection.MAX_VALUES)


def _checksum_value(value: object, shape: Sequence[int]) -> list[int]:
    """Returns a value's checksum. A tensor is first cut to ``shape``, and its shape is appended."""
    if isinstance(value, torch.Tensor | np.ndarray):
        with contextlib.suppress(RuntimeError):  # Sparse and nested tensors cannot be cut.
            cut = value[tuple(map(slice, shape))] if len(shape) == value.ndim > 0 else value
            return [inspection.checksum(cut), *cut.shape]
    return [inspection.checksum(value)]


def compare_stable(recorded: Sequence[object], probes: Sequence[Sequence[object]]) -> bool | None:
    """Whether the values on which all probes agree equal the recorded ones; None without any."""
    columns = zip(recorded, *probes, strict=False) if probes else ()
    results = [before == now[0] for before, *now in columns if all(x == now[0] for x in now)]
    return all(results) if results else None


def judge(
    recorded: SampleChecksums, probes: Sequence[SampleChecksums], is_same_batch: bool | None
) -> bool | None:
    """Returns whether probes of the first batch show the recorded data; None if that is unknown.

    The ``probes`` hold the checksums of its samples at each load. ``is_same_batch`` is
    `compare_stable` for the collated batch, which padding may change.
    """
    if (is_same := compare_stable(recorded, probes)) is not False:
        return is_same or is_same_batch or None  # A differing batch alone proves nothing.
    # By chance, a random flip may change one sample in the same way in every probe. So only several
    # changed values, in probes that agree entirely, prove other data.
    num_changed = sum(map(operator.ne, recorded, probes[0]))
    is_certain = num_changed >= _NUM_SAMPLES and all(x == probes[0] for x in probes)
    return False if is_certain else is_same_batch


def judge_lookup(recorded: SampleChecksums, batches: Sequence[object]) -> bool | None:
    """Like `judge`, where the samples are only ids, and the ``collate_fn`` looks up their data.

    Equal ids prove nothing, so this compares the collated first batch of each load.
    """
    probes = [checksum_samples([x], recorded) for x in batches]
    if compare_stable(recorded, probes) is not False:
        return True
    # Another shape may come from other padding or a shorter cut of the same data.
    pairs = zip(recorded, checksum_samples(batches[:1], []), strict=False)
    has_same_shapes = all(before[1:] == now[1:] for before, now in pairs)
    return False if has_same_shapes else None


def shows_samples(loader: object) -> bool:
    """Whether a loader reads its ``collate_fn`` when its iterator is made, as PyTorch's does."""
    return getattr(type(loader), "__iter__", None) is DataLoader.__iter__


class Watcher:
    """Stands in for a ``collate_fn``. Workers return the checksums through shared memory.

    It reads no sample itself, since a data set may count reads or open its files on the first one.
    The checksums are empty unless the loader `shows_samples`, and its workers are new.
    """

    def __init__(self, recorded: Sequence[list[int]]) -> None:
        self._recorded = recorded
        self._num_calls = 0
        self._slots = torch.zeros(NUM_PROBES, _SLOT_BYTES, dtype=torch.uint8, device="cpu")

    def watch(self, loader: Any) -> contextlib.AbstractContextManager[None]:  # noqa: ANN401
        """Returns a context in which the loader's new iterators collate through this watcher."""
        if not shows_samples(loader):
            return contextlib.nullcontext()
        self._collate = loader.collate_fn
        self._is_batched = loader.batch_sampler is not None
        if loader.num_workers:
            self._slots.share_memory_()  # type: ignore[no-untyped-call]
        return inspection.swap_attributes(loader, collate_fn=self)

    def __call__(self, data: Any) -> Any:  # noqa: ANN401 - whatever the data set gives
        """Collates a batch. For each of the first batches, it also writes a slot for `seen`."""
        batch_number = self._num_calls
        self._num_calls += 1
        if (worker := get_worker_info()) is not None:  # Workers take turns.
            batch_number = batch_number * worker.num_workers + worker.id
        if batch_number >= NUM_PROBES:
            return self._collate(data)
        samples = data if self._is_batched and isinstance(data, list) else [data]
        checksums = checksum_samples(samples, self._recorded)
        global_generators = Generators(loader=None)
        before = global_generators.states() if all(map(_is_number, samples)) else None
        batch = self._collate(data)
        is_lookup = before is not None and before == global_generators.states()
        text = json.dumps([checksums, is_lookup]).encode()
        # Overlong text is cut, and `_decode_slot` then finds no checksums.
        self._slots.numpy()[batch_number, : len(text)] = np.frombuffer(text[:_SLOT_BYTES], np.uint8)
        return batch

    def seen(self) -> tuple[list[SampleChecksums], bool]:
        """Returns the checksums of the samples in each of the first batches.

        The flag says whether those samples are mere numbers, collated without a random draw.
        """
        slots = [_decode_slot(slot.tobytes()) for slot in self._slots.numpy()]
        return [checksums for checksums, _ in slots], all(is_lookup for _, is_lookup in slots)


def _is_number(sample: object) -> bool:
    if isinstance(sample, tuple) and len(sample) == 1:  # As from a TensorDataset.
        [sample] = sample
    if isinstance(sample, torch.Tensor):
        return not (sample.dim() or sample.is_floating_point())
    return isinstance(sample, int | np.integer)


def _decode_slot(slot: bytes) -> tuple[SampleChecksums, bool]:
    try:
        checksums, is_lookup = json.loads(slot.rstrip(b"\0"))
    except ValueError:  # That batch has not been loaded yet, or its text did not fit.
        return [], False
    return checksums, is_lookup
