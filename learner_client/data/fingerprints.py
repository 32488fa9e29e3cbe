"""Hashes samples of a data set and a tokenizer, so that sites notice if their copies differ.

Only known containers are read. A script's own class might open files or draw random numbers, and
the script does not expect that before its loader starts.
"""

import bisect
import hashlib
import json
from typing import Any, Final

import numpy as np
import torch
from torch.utils.data import ConcatDataset, Subset, TensorDataset
from xxhash import xxh3_64_hexdigest

from decoupled_diloco.values.fingerprints import DETECTED_ADDED_TOKENS, DETECTED_TOKENIZER

_NUM_SAMPLES: Final = 16
_CONTAINERS: Final = (list, tuple, range, np.ndarray, np.memmap, torch.Tensor, TensorDataset)


def make_fingerprint(data: object, declared: str, length: int = 0) -> str:
    """Returns a `DataSource.fingerprint`, or an empty string if no sample can be read safely.

    If the script has ``declared`` a description, only that is hashed. A ``length`` above 0 limits
    it to the first samples.
    """
    if declared:
        return f"declared:{xxh3_64_hexdigest(declared.encode(errors='replace'))}"
    try:
        length = length or len(data)  # type: ignore[arg-type]
        indices = {length * (2 * i + 1) // (2 * _NUM_SAMPLES) for i in range(_NUM_SAMPLES)}
        samples = [_to_plain(_read(data, index)) for index in sorted(indices)]
        return f"samples:{xxh3_64_hexdigest(repr(samples).encode())}"
    except Exception:  # An error of the data is the loader's to raise.
        if isinstance(data, ConcatDataset):
            sizes = [size for size in data.cumulative_sizes if size <= (length or size)]
            return f"parts:{xxh3_64_hexdigest(repr(sizes).encode())}"
        return ""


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
        return {name: _digest(json.dumps(part)) for name, part in parts.items() if part}
    except Exception:  # A script's own class must not fail the join.
        return {}


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:16]
