"""Inspects a script's data loader: its parts, its kind and the contents of its batches."""

import contextlib
import dataclasses
import itertools
import math
import random
import zlib
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Any, Final

import numpy as np
import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    IterableDataset,
    RandomSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from learner_client.data.cursor import loader_parts, nested_parts
from learner_client.data.record import LoaderKind
from learner_client.private_names import Warn, private_name

_MAX_ITEMS: Final = 1 << 16
"""A longer container is data rather than a position."""

MAX_VALUES: Final = 8
"""At most this many tensors, numbers or strings of a batch get a checksum."""
_MAX_ELEMENTS: Final = 4096
_MAX_DEPTH: Final = 4


class SavedAttributes:
    """The attributes of some objects, with the contents of their containers and generators."""

    def __init__(self, owners: Iterable[object] = ()) -> None:
        dicts = [vars(x) for x in owners if hasattr(x, "__dict__")]
        values = [*dicts, *(value for each in dicts for value in each.values())]
        self._undos = [undo for value in values if (undo := _make_undo(value))]

    def restore(self) -> None:
        """Restores them in place, since the script may hold the same containers."""
        for undo in self._undos:
            undo()


def _make_undo(value: Any) -> Callable[[], object] | None:  # noqa: ANN401 - any attribute
    """Returns a function that resets a generator or a small container to its present state."""
    if type(value) is random.Random:
        return partial(value.setstate, value.getstate())
    if isinstance(value, np.random.RandomState):
        return partial(value.set_state, value.get_state(legacy=False))
    if isinstance(value, np.random.Generator):
        return partial(setattr, value.bit_generator, "state", value.bit_generator.state)
    if type(value) in (list, deque, dict, set) and len(value) <= _MAX_ITEMS:
        return partial(_refill, value, value.copy())
    return None


def _refill(container: Any, items: Any) -> None:  # noqa: ANN401 - any of those containers
    if isinstance(container, dict):
        # It may be an object's `__dict__`, which another thread reads, so it is never cleared.
        container.update(items)
        for key in container.keys() - items.keys():
            del container[key]
    else:
        container.clear()
        (container.update if isinstance(container, set) else container.extend)(items)


def random_samplers(loader: object) -> list[Any]:
    """Returns a loader's samplers that are one of PyTorch's random samplers."""
    kinds = RandomSampler, SubsetRandomSampler, WeightedRandomSampler
    return [x for x in loader_parts(loader) if type(x) in kinds]


def has_state(loader: object) -> bool:
    """Whether a loader saves its own position, as a ``StatefulDataLoader`` does."""
    # Accelerate's loaders have these methods even if they cannot work.
    is_enabled = getattr(loader, "use_stateful_dataloader", True)
    has_methods = hasattr(loader, "state_dict") and hasattr(loader, "load_state_dict")
    return is_enabled and has_methods and not isinstance(loader, Iterator)


def is_indexed(loader: object, warn: Warn) -> bool:
    """Whether it is an ordinary ``DataLoader`` whose indices can be skipped without loading."""
    if not isinstance(loader, DataLoader) or type(loader).__iter__ is not DataLoader.__iter__:
        return False
    if isinstance(loader.dataset, IterableDataset) or any(map(has_state, loader_parts(loader))):
        return False
    without = "a loader reaches its place by loading and dropping batches"
    # Each is None, after a warning, if this version of PyTorch lacks the private member.
    get_iterator, index_sampler = (
        private_name(f"torch.utils.data:DataLoader.{name}", without=without, warn=warn)
        for name in ("_get_iterator", "_index_sampler")
    )
    return bool(get_iterator and index_sampler) and type(loader)._get_iterator is get_iterator


def has_own_batches(loader: object) -> bool:
    """Whether it has a batch sampler that does more than group the indices of a sampler."""
    sampler = getattr(loader, "batch_sampler", None)
    return sampler is not None and type(sampler) is not BatchSampler


def follows_local_step(loader: object) -> bool:
    """Whether the loader reads a sampler or stream of this library, which resumes by itself."""
    return any(getattr(type(x), "follows_local_step", False) for x in nested_parts(loader))


def length_of(value: Any) -> int:  # noqa: ANN401 - it may have no length
    """Returns the length, or 0 if that is unknown."""
    with contextlib.suppress(Exception):  # Streams raise errors of all kinds.
        return len(value)
    return 0


def kind_of(loader: object) -> LoaderKind:
    """Returns a loader's classes and numbers of samples."""
    parts = [loader]
    num_workers = None
    if isinstance(loader, DataLoader):
        parts = [loader.dataset, getattr(loader.batch_sampler, "sampler", loader.sampler)]
        # The number of workers changes the order only in a stream.
        num_workers = loader.num_workers if isinstance(loader.dataset, IterableDataset) else None
    return LoaderKind([type(x).__name__ for x in parts], list(map(length_of, parts)), num_workers)


def sampler_name(loader: DataLoader[Any]) -> str:
    """Returns the attribute from which a loader takes the indices of its batches."""
    return "sampler" if loader.batch_sampler is None else "batch_sampler"


def with_sampler(loader: Any, indices: object, **changes: object) -> DataLoader[Any]:  # noqa: ANN401
    """Returns a plain ``DataLoader`` like ``loader``, which loads ``indices`` instead."""
    result: DataLoader[Any] = DataLoader.__new__(DataLoader)
    # Persistent workers in `_iterator` follow the old sampler. A loader refuses the assignments.
    vars(result).update(vars(loader) | {sampler_name(loader): indices, "_iterator": None} | changes)
    return result


@contextlib.contextmanager
def swap_attributes(owner: object, **values: object) -> Iterator[None]:
    """Replaces attributes until the block ends. A ``DataLoader`` would refuse the assignment."""
    originals = {name: vars(owner)[name] for name in values}
    vars(owner).update(values)
    try:
        yield
    finally:
        vars(owner).update(originals)


def checksums(batch: object, *, first_row: bool = False) -> list[int]:
    """Returns a checksum for each value of a batch, or for the first row of each tensor."""
    values = list(values_in(batch)) or list(values_in(getattr(batch, "__dict__", None)))
    if first_row:
        values = [x[0] for x in values if isinstance(x, torch.Tensor) and x.dim() and length_of(x)]
    return [checksum(x) for x in itertools.islice(values, MAX_VALUES)]


def values_in(batch: object, depth: int = 0, *, as_arrays: bool = False) -> Iterator[object]:
    """Yields the tensors, arrays, numbers and strings in a batch's containers.

    With ``as_arrays``, a list of token ids is one value, and so is an image.
    """
    parts: Any = ()
    if isinstance(batch, torch.Tensor | np.ndarray | np.number | int | float | str | bytes):
        yield batch
    elif as_arrays and _is_array(batch):
        yield np.asarray(batch)
    elif isinstance(batch, tuple | list):
        parts = batch[:MAX_VALUES]
    elif isinstance(batch, Mapping):
        parts = batch.values()
    elif dataclasses.is_dataclass(batch):
        parts = (getattr(batch, field.name) for field in dataclasses.fields(batch))
    if depth < _MAX_DEPTH:
        for part in parts:
            yield from values_in(part, depth + 1, as_arrays=as_arrays)


def _is_array(value: object) -> bool:
    if isinstance(value, list):
        return all(type(x) is int for x in value)
    return hasattr(type(value), "__array_interface__")


def thin_out(tensor: torch.Tensor) -> torch.Tensor:
    """Returns a strided view of at most about 4,096 elements, the same in any memory format."""
    if tensor.numel() <= _MAX_ELEMENTS:
        return tensor
    per_dimension = _MAX_ELEMENTS ** (1 / tensor.dim())
    return tensor[tuple(slice(0, n, math.ceil(n / per_dimension)) for n in tensor.shape)]


def checksum(value: object) -> int:
    """Returns the CRC of a tensor or an array after `thin_out`, or else of the value's ``repr``."""
    with contextlib.suppress(TypeError, ValueError, RuntimeError):  # Sparse, or not numbers.
        if isinstance(value, torch.Tensor | np.ndarray):
            tensor = value.detach() if isinstance(value, torch.Tensor) else torch.tensor(value)
            flat = thin_out(tensor).cpu().contiguous().view(-1)
            return zlib.crc32(flat.view(torch.uint8).numpy().data)
    return zlib.crc32(repr(value).encode())
