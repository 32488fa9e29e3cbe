"""Hashes samples of a data set and a tokenizer, so that sites notice if their copies differ.

`make_fingerprint` reads only known containers. A script's own class might open files or draw random
numbers, and the script does not expect that before its loader starts.

`fingerprint_spans` reads any data, in its loader's own way. If the loader has workers, one worker
reads, because a data set may open files that must not be inherited by a later fork. Every sample is
read from the same random state, so random augmentation gives the same result at all sites. It is
also read twice, and values that differ are left out.
"""

import bisect
import copy
import hashlib
import itertools
import json
from collections.abc import Sequence
from functools import partial
from typing import Any, Final

import numpy as np
import torch
from torch.utils.data import ConcatDataset, Subset, TensorDataset
from xxhash import xxh3_64_hexdigest

from decoupled_diloco.values.fingerprints import DETECTED_ADDED_TOKENS, DETECTED_TOKENIZER
from learner_client.data.loaders.draws import Generators
from learner_client.data.loaders.inspection import MAX_VALUES, checksum, values_in, with_sampler

_NUM_SAMPLES: Final = 16
_CONTAINERS: Final = (list, tuple, range, np.ndarray, np.memmap, torch.Tensor, TensorDataset)

_NUM_PROBES: Final = 12


def make_fingerprint(data: object, declared: str, length: int = 0) -> str:
    """Returns a `DataSource.fingerprint`, or an empty string if no sample can be read safely.

    If the script has ``declared`` a description, only that is hashed. A ``length`` above 0 limits
    it to the first samples.
    """
    if declared:
        return f"declared:{xxh3_64_hexdigest(declared.encode(errors='replace'))}"
    try:
        length = length or len(data)  # type: ignore[arg-type]
        indices = sorted(set(_spread(length, _NUM_SAMPLES)))
        return f"samples:{digest_of([_to_plain(_read(data, index)) for index in indices])}"
    except Exception:  # An error of the data is the loader's to raise.
        if isinstance(data, ConcatDataset):
            return f"parts:{digest_of([x for x in data.cumulative_sizes if x <= (length or x)])}"
        return ""


def _spread(length: int, count: int) -> list[int]:
    """Returns the indices in the middles of ``count`` equal parts."""
    return [length * (2 * i + 1) // (2 * count) for i in range(count)]


def are_different(first: str, second: str) -> bool:
    """Whether two fingerprints differ. Fingerprints of different kinds cannot be compared."""
    return first != second and first.partition(":")[0] == second.partition(":")[0]


def _read(data: Any, index: int) -> object:  # noqa: ANN401 - any data set
    """Returns a sample. Raises ``TypeError`` if that would run the script's code."""
    kind = type(data)
    if kind is ConcatDataset:
        number = bisect.bisect_right(data.cumulative_sizes, index)
        start = data.cumulative_sizes[number - 1] if number else 0
        return _read(data.datasets[number], index - start)
    if kind is Subset:
        return _read(data.dataset, int(data.indices[index]))
    if (kind.__module__, kind.__name__) == ("datasets.arrow_dataset", "Dataset"):
        return data.with_format("arrow")[index].to_pylist()  # Without transforms or decoding.
    if kind in _CONTAINERS:
        return data[index]
    raise TypeError(kind)


def _to_plain(value: object) -> object:
    """Returns a value whose ``repr`` is the same on every machine. Raises ``TypeError``."""
    if isinstance(value, np.ndarray | np.generic | torch.Tensor):
        return _to_plain(value.tolist()) if value.dtype == object else value.tolist()
    if isinstance(value, dict):
        return _to_plain(list(value.items()))
    if isinstance(value, list | tuple):
        return list(map(_to_plain, value))
    if isinstance(value, str | bytes | int | float | None):
        return value
    raise TypeError(type(value))


def tokenizer_fingerprint(tokenizer: object) -> dict[str, str]:
    """Returns digests of the ids of the base vocabulary, and of the added tokens if there are any.

    Correct learners may differ in padding, chat template and the version of the library. An object
    that lists no vocabulary has no digests.

    Args:
        tokenizer: one of ``transformers`` or ``tokenizers``, or a wrapper or processor of one.
    """
    inner: Any = getattr(tokenizer, "tokenizer", tokenizer)
    try:
        size = getattr(inner, "vocab_size", None) or inner.get_vocab_size(with_added_tokens=False)
        pairs = sorted((i, token) for token, i in inner.get_vocab().items())
        parts = {
            DETECTED_TOKENIZER: [pair for pair in pairs if pair[0] < size],
            DETECTED_ADDED_TOKENS: [pair for pair in pairs if pair[0] >= size],
        }
        texts = {name: json.dumps(part).encode() for name, part in parts.items() if part}
        return {name: hashlib.sha256(text).hexdigest()[:16] for name, text in texts.items()}
    except Exception:  # A script's own class must not fail the join.
        return {}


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
    probes = [[span[i] for i in _spread(len(span), _NUM_PROBES)] for span in spans]
    readings = _read_checksums(loader, [i for own in probes for i in own for _ in range(2)])
    # A read that has failed once must not make a site's data look like other data.
    twice = ((a or b, b or a) for a, b in itertools.batched(readings, 2, strict=True))
    fingerprints = []
    for indices in probes:
        pairs = list(itertools.islice(twice, _NUM_PROBES))
        rows = (itertools.zip_longest(first, second) for first, second in pairs)
        unstable = {i for row in rows for i, (one, other) in enumerate(row) if one != other}
        stable = [[x for i, x in enumerate(first) if i not in unstable] for first, _ in pairs]
        # If nothing is stable, at least the parts of a script's own split must differ.
        origins = [] if any(stable) else [_find_origin(loader.dataset, i) for i in indices]
        fingerprints.append(f"loaded:{digest_of((stable, origins))}")
    return fingerprints


def _find_origin(data: object, index: int) -> int:
    while isinstance(data, Subset):
        index = int(data.indices[index])
        data = data.dataset
    return index


def _read_checksums(loader: Any, indices: Sequence[int]) -> list[list[int]]:  # noqa: ANN401
    """Returns the `checksums_of` some samples of a loader, or an empty list where one raises."""
    is_batched = loader.batch_sampler is not None
    # The first read only brings the generators into the state from which the others begin.
    order = [[index] if is_batched else index for index in (*indices[:1], *indices)]
    probe = with_sampler(
        loader,
        order,
        collate_fn=partial(_collate_checksums, loader.collate_fn, is_batched=is_batched),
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


def _collate_checksums(collate: Any, data: Any, *, is_batched: bool) -> list[int]:  # noqa: ANN401
    """Stands in for a ``collate_fn``, in the process that reads the samples."""
    try:
        sample = data[0] if is_batched and isinstance(data, list) else data
        # A mere number may be an id, whose data the real function looks up.
        is_id = isinstance(sample, int | np.integer | str) or not checksums_of(sample)
        return checksums_of(collate(copy.copy(data)) if is_id else sample)
    finally:
        Generators(loader=None).seed(0)
