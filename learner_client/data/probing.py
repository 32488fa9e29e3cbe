"""Fingerprints the data behind any loader, by reading a few samples in the loader's own way.

If the loader has workers, one worker reads them, because a data set may open files that must not be
inherited by a later fork. Every sample is read from the same random state, so random augmentation
gives the same result at all sites. It is also read twice, and values that differ are left out.
"""

import copy
import itertools
from collections.abc import Sequence
from typing import Any, Final

import numpy as np
import torch
from torch.utils.data import DataLoader, Subset
from xxhash import xxh3_64_hexdigest

from learner_client.data.contents import MAX_VALUES, checksum, values_in
from learner_client.data.loaders.draws import Generators

KIND: Final = "loaded"
_NUM_PROBES: Final = 12


def with_sampler(loader: Any, indices: object, **changes: object) -> DataLoader[Any]:  # noqa: ANN401
    """Returns a plain ``DataLoader`` like ``loader``, which loads ``indices`` instead."""
    name = "sampler" if loader.batch_sampler is None else "batch_sampler"
    result: DataLoader[Any] = DataLoader.__new__(DataLoader)
    # Persistent workers in `_iterator` follow the old sampler. A loader refuses the assignments.
    vars(result).update(vars(loader) | {name: indices, "_iterator": None} | changes)
    return result


def checksums_of(sample: object) -> list[int]:
    """Returns a checksum of each value in a sample or a batch."""
    values = list(itertools.islice(values_in(sample, as_arrays=True), MAX_VALUES))
    values = values or list(values_in(getattr(sample, "__dict__", None), as_arrays=True))
    if any(isinstance(value, torch.Tensor | np.ndarray) and value.ndim for value in values):
        values = [value for value in values if not isinstance(value, str)]  # Paths differ by site.
    return list(map(checksum, values))


def digest_of(value: object) -> str:
    """Returns 16 hexadecimal digits for numbers and strings in lists and tuples."""
    return xxh3_64_hexdigest(repr(value).encode())


def fingerprint_spans(loader: Any, spans: Sequence[range]) -> list[str]:  # noqa: ANN401 - a loader
    """Returns a `DataSource.fingerprint` for each range of a map-style loader's indices."""
    probes = [
        [span[len(span) * (2 * number + 1) // (2 * _NUM_PROBES)] for number in range(_NUM_PROBES)]
        for span in spans
    ]
    readings = iter(read_checksums(loader, [i for own in probes for i in own for _ in range(2)]))
    fingerprints = []
    for indices in probes:
        pairs = [_fill_in(next(readings), next(readings)) for _ in indices]
        unstable = {
            column
            for first, second in pairs
            for column, (one, other) in enumerate(itertools.zip_longest(first, second))
            if one != other
        }
        stable = [[x for i, x in enumerate(first) if i not in unstable] for first, _ in pairs]
        # If nothing is stable, at least the parts of a script's own split must differ.
        origins = [] if any(stable) else [_find_origin(loader.dataset, i) for i in indices]
        fingerprints.append(f"{KIND}:{digest_of((stable, origins))}")
    return fingerprints


def _fill_in(first: list[int], second: list[int]) -> tuple[list[int], list[int]]:
    """A read that has failed once must not make a site's data look like other data."""
    return first or second, second or first


def _find_origin(data: object, index: int) -> int:
    while isinstance(data, Subset):
        index = int(data.indices[index])
        data = data.dataset
    return index


def read_checksums(loader: Any, indices: Sequence[int]) -> list[list[int]]:  # noqa: ANN401
    """Returns the `checksums_of` some samples of a loader, or an empty list where one raises."""
    is_batched = loader.batch_sampler is not None
    # The first read only brings the generators into the state from which the others begin.
    order = [[index] if is_batched else index for index in (*indices[:1], *indices)]
    probe = with_sampler(
        loader,
        order,
        collate_fn=_Checksums(loader.collate_fn, is_batched=is_batched),
        num_workers=min(loader.num_workers, 1),
        persistent_workers=False,
        pin_memory=False,
        generator=torch.Generator(torch.get_default_device()),
    )
    readings = []
    with Generators(loader=None).preserve_global():
        samples = iter(probe)
        for _ in order:
            try:
                readings.append(list(next(samples)))
            except Exception:  # The error of a bad sample is for the training to raise.
                readings.append([])
    return readings[1:]


class _Checksums:
    """Stands in for a ``collate_fn``, in the process that reads the samples."""

    def __init__(self, collate: Any, *, is_batched: bool) -> None:  # noqa: ANN401 - any function
        self._collate = collate
        self._is_batched = is_batched

    def __call__(self, data: Any) -> list[int]:  # noqa: ANN401 - whatever the data set gives
        try:
            sample = data[0] if self._is_batched and isinstance(data, list) else data
            # A mere number may be an id, whose data the real function looks up.
            is_id = isinstance(sample, int | np.integer | str) or not checksums_of(sample)
            return checksums_of(self._collate(copy.copy(data)) if is_id else sample)
        finally:
            Generators(loader=None).seed(0)
