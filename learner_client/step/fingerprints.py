"""Takes a fingerprint of each inner step's batch, without ever waiting for a GPU."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import math
import zlib
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from learner_client.model.tensors import bytes_of, local_tensor

_MAX_TENSORS: Final = 8
_MAX_ELEMENTS: Final = 4096
_MAX_DEPTH: Final = 4


class _Sample(NamedTuple):
    """The checksum of some elements of a tensor, or their copy on its way from a GPU."""

    value: int | Tensor
    copied: torch.Event | None = None


class BatchFingerprints:
    """Samples the inputs of the forward passes that compute gradients.

    The model's inputs are the batch as it is really trained on, however the script loads it. They
    are out of sight if the call is compiled. The batch that ``batches`` yielded is used then.
    """

    def __init__(self) -> None:
        self._model: nn.Module | None = None
        self._handles: list[RemovableHandle] = []
        self._inputs: list[_Sample] = []
        self._yielded: list[_Sample] = []
        self._steps: deque[list[_Sample]] = deque()
        self._is_first_step = True
        self._is_sampling = self._has_seen_inputs = False

    def start(self, model: nn.Module) -> None:
        """Hooks the model and begins to sample."""
        self._model, self._is_sampling = model, True
        self._hook([model])

    def stop(self) -> None:
        """Stops sampling. The hooks stay, because a compiled model would recompile without them."""
        self._is_sampling = False
        self._inputs, self._yielded = [], []
        self._steps.clear()

    def close(self) -> None:
        """Stops sampling and removes the hooks. Idempotent."""
        self.stop()
        while self._handles:
            self._handles.pop().remove()

    def on_batch(self, batch: object) -> None:
        """Takes a batch that ``batches`` yields."""
        if self._is_sampling and not self._has_seen_inputs:
            _add_samples(batch, self._yielded)

    def after_step(self) -> Iterator[int]:
        """Ends an inner step, and yields the fingerprints that have become known, in order.

        The first step has none. It may include a warm-up pass, and shows where the inputs enter.
        """
        if not self._is_sampling:
            return
        samples, self._inputs, self._yielded = self._inputs or self._yielded, [], []
        if self._is_first_step:
            self._is_first_step = False
            if not self._has_seen_inputs and self._model is not None:
                # A LightningModule, for one, is never called itself.
                self._hook(self._model.children())
        elif samples:
            self._steps.append(samples)
        while self._steps and all(x.copied is None or x.copied.query() for x in self._steps[0]):
            yield hash(tuple(_checksum(x.value) for x in self._steps.popleft()))

    def _hook(self, modules: Iterable[nn.Module]) -> None:
        uncompiled: Callable[..., Callable[[object], None]] = torch.compiler.disable
        hook = _InputHook(uncompiled(self._on_inputs))
        for module in modules:
            if not isinstance(module, torch.jit.ScriptModule):  # It takes no hooks.
                handle = module.register_forward_pre_hook(hook, prepend=True, with_kwargs=True)
                self._handles.append(handle)

    def _on_inputs(self, inputs: object) -> None:
        # Learners may well evaluate on the same data.
        if self._is_sampling and torch.is_grad_enabled():
            _add_samples(inputs, self._inputs)
            self._has_seen_inputs |= bool(self._inputs)


class _InputHook:
    """A forward pre-hook that adds nothing to a compiled graph, or to a copy of the model."""

    def __init__(self, on_inputs: Callable[[object], None]) -> None:
        self._on_inputs = on_inputs

    def __call__(self, _module: nn.Module, args: object, kwargs: object) -> None:
        if not torch.compiler.is_compiling() and not torch.jit.is_tracing():  # type: ignore[attr-defined, no-untyped-call]
            self._on_inputs((args, kwargs))

    def __reduce__(self) -> tuple[object, ...]:
        # A method that does nothing, so that a saved model loads without this library.
        return getattr, (contextlib.nullcontext(), "__exit__")


def _add_samples(value: object, samples: list[_Sample]) -> None:
    # A tensor that cannot be sliced or read, as under vmap, must not stop the training.
    with contextlib.suppress(Exception):
        tensors = itertools.islice(_tensors_in(value), _MAX_TENSORS - len(samples))
        samples.extend(filter(None, (_sample_of(local_tensor(x)) for x in tensors)))


def _tensors_in(value: object, depth: int = 0) -> Iterator[Tensor]:
    parts: Iterable[object] = ()
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, tuple | list):
        parts = value[:_MAX_TENSORS]
    elif isinstance(value, Mapping):
        parts = value.values()
    elif dataclasses.is_dataclass(value):
        parts = (getattr(value, field.name) for field in dataclasses.fields(value))
    if depth < _MAX_DEPTH:
        for part in parts:
            yield from _tensors_in(part, depth + 1)


def _sample_of(tensor: Tensor) -> _Sample | None:
    """Samples a grid of at most about `_MAX_ELEMENTS` elements, whatever the memory format."""
    if tensor.layout is not torch.strided or not tensor.numel():
        return None
    if tensor.numel() > _MAX_ELEMENTS:
        per_dimension = _MAX_ELEMENTS ** (1 / tensor.dim())
        tensor = tensor[tuple(slice(0, n, math.ceil(n / per_dimension)) for n in tensor.shape)]
    if tensor.is_cpu:
        return _Sample(_checksum(tensor))
    if not tensor.is_cuda or torch.cuda.is_current_stream_capturing():
        return None
    # The copy goes to pinned memory, in the order of the stream.
    copy = tensor.to("cpu", non_blocking=True)
    return _Sample(copy, torch.cuda.current_stream(tensor.device).record_event())


def _checksum(value: int | Tensor) -> int:
    return value if isinstance(value, int) else zlib.crc32(bytes_of(value.contiguous().view(-1)))
