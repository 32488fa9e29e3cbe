"""Runs the learner's CUDA path on the CPU, with streams that are as late as CUDA allows.

A copy on a side stream runs only when something waits for it, and freed device memory is
overwritten as early as PyTorch's allocator could hand it out again. A missing dependency between
streams therefore always shows as NaN, where a GPU would show it now and then.
"""

from __future__ import annotations

import contextlib
import threading
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from types import ModuleType
from unittest import mock

import torch
from torch import Tensor

from learner_client.model import side_stream
from learner_client.model.parameters import ModuleParameters

SLAB = 8
"""Elements of a slab; small, so that every fragment has several."""

_copy_now = Tensor.copy_
_lock = threading.RLock()


class Stream:
    """Queues work, and runs it in order once it is awaited."""

    def __init__(self, _device: object = None) -> None:
        self._queue: deque[Callable[[], object]] = deque()
        self._num_done = self.num_queued = 0

    def copy_later(self, target: Tensor, source: Tensor) -> None:
        """Queues a copy. As on a GPU, that does not keep device memory from being freed."""
        memory = target.data, source.data
        self._enqueue(lambda: _copy_now(*memory))
        for tensor in (target, source):
            if (block := getattr(_whole(tensor), "block", None)) is not None:
                block.last_uses[self] = self.num_queued

    def wait_stream(self, other: Stream) -> None:
        position = other.num_queued
        self._enqueue(lambda: other.run_until(position))

    def synchronize(self) -> None:
        self.run_until(self.num_queued)

    def run_until(self, position: int) -> None:
        with _lock:
            while not self.has_run(position):
                self._queue.popleft()()
                self._num_done += 1

    def has_run(self, position: int) -> bool:
        return self._num_done >= position

    def _enqueue(self, work: Callable[[], object]) -> None:
        with _lock:
            self._queue.append(work)
            self.num_queued += 1


class TrainingStream(Stream):
    """Its ordinary work is that of the CPU, so it lags only behind a test's `copy_later`."""

    def wait_stream(self, other: Stream) -> None:
        is_idle = self.has_run(self.num_queued)
        super().wait_stream(other)
        if is_idle:
            self.synchronize()


@dataclass
class Block:
    """Device memory. Once freed, it is reused in the order of its own and the recorded streams."""

    memory: Tensor
    safe_streams: set[Stream]
    last_uses: dict[Stream, int] = field(default_factory=dict)

    def free(self) -> None:
        with _lock:
            uses = self.last_uses.items()
            if any(x not in self.safe_streams and not x.has_run(at) for x, at in uses):
                for stream in self.safe_streams:
                    stream.synchronize()
                self.memory.fill_(torch.nan)


@dataclass
class Usage:
    """The thread and size of every pinned allocation, and the threads that waited for a copy."""

    pinned: list[tuple[threading.Thread, int]] = field(default_factory=list)
    waits: list[threading.Thread] = field(default_factory=list)


class Event:
    """A position in a stream. One that was never recorded counts as complete."""

    def __init__(self, usage: Usage) -> None:
        self._usage, self._stream, self._position = usage, Stream(), 0

    def record(self, stream: Stream) -> None:
        self._stream, self._position = stream, stream.num_queued

    def synchronize(self) -> None:
        self._usage.waits.append(threading.current_thread())
        self._stream.run_until(self._position)


class Device:
    """Replaces the functions of ``torch.cuda`` and the methods of tensors that use streams."""

    def __init__(self) -> None:
        self.usage, self._training, self._local = Usage(), TrainingStream(), threading.local()

    def current_stream(self, _device: object = None) -> Stream:
        return getattr(self._local, "stream", self._training)

    @contextlib.contextmanager
    def stream(self, stream: Stream) -> Iterator[None]:
        before, self._local.stream = self.current_stream(), stream
        try:
            yield
        finally:
            self._local.stream = before

    def pinned(self, num_elements: int) -> Tensor:
        self.usage.pinned.append((threading.current_thread(), num_elements))
        slab = torch.full((num_elements,), torch.nan, device="cpu")
        slab.is_page_locked = True
        return slab

    def copy(self, target: Tensor, source: Tensor, non_blocking: bool = False) -> Tensor:
        if (stream := self.current_stream()) is self._training:
            return _copy_now(target, source)
        if _is_pinned(target):
            _block_of(source, self._training)
        else:
            _block_of(target, stream)
            target.fill_(torch.nan)
            # The driver has read pageable memory by the time the call returns.
            source = source if _is_pinned(source) else source.clone()
        stream.copy_later(target, source)
        if not non_blocking:
            stream.synchronize()
        return target

    def record_stream(self, tensor: Tensor, stream: Stream) -> None:
        _block_of(tensor, self._training).safe_streams.add(stream)


def _whole(tensor: Tensor) -> Tensor:
    return tensor if tensor._base is None else tensor._base


def _is_pinned(tensor: Tensor) -> bool:
    return hasattr(_whole(tensor), "is_page_locked")


def _block_of(tensor: Tensor, allocating: Stream) -> Block:
    if not hasattr(whole := _whole(tensor), "block"):
        whole.block = Block(whole.data, {allocating})
        weakref.finalize(whole, whole.block.free)
    return whole.block


@contextlib.contextmanager
def fake_cuda(module: ModuleType = side_stream) -> Iterator[Usage]:
    """Gives every ``ModuleParameters`` that is created in the block a side stream of ``module``."""
    device, create = Device(), ModuleParameters.__init__

    def create_with_side_stream(self, *args, **kwargs):
        create(self, *args, **kwargs)
        self.side_stream = module.SideStream(torch.device("cpu"))

    cuda = {
        "Stream": Stream,
        "current_stream": device.current_stream,
        "Event": lambda **_: Event(device.usage),
        "stream": device.stream,
        "device": contextlib.nullcontext,
    }
    methods = {
        "copy_": lambda *args, **kwargs: device.copy(*args, **kwargs),  # noqa: PLW0108 - binds self
        "record_stream": lambda *args: device.record_stream(*args),  # noqa: PLW0108
    }
    with (
        mock.patch.multiple(torch.cuda, **cuda),
        mock.patch.multiple(module, _pinned=device.pinned, SLAB_ELEMENTS=SLAB),
        mock.patch.multiple(Tensor, **methods),
        mock.patch.object(ModuleParameters, "__init__", create_with_side_stream),
    ):
        yield device.usage
