"""Uses any accelerator through PyTorch's generic streams, and copies small values without waiting.

Reading a tensor, as with ``item()``, *drains* its device: the host waits for all queued work, and
the device then idles until the host has queued more. A step therefore only starts its copies.
"""

import contextlib
import functools
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final

import torch
from torch import Tensor

from decoupled_diloco import threads
from decoupled_diloco.v1.trace_pb2 import Platform
from learner_client.private_names import private_name

_POLL_S: Final = 0.002


class DeviceOrder:
    """Numbers a process's accelerators by their role, so that saved state finds its device again.

    A device's own index may change at a restart, as when a rank gets another GPU. The devices of
    some parameters come first, then the current accelerator, then all others. Creating the order
    initializes no device.

    Attributes:
        devices: the accelerators in that order.
        is_in_use: whether the process has used any of them.
    """

    def __init__(self, parameters: Iterable[torch.Tensor]) -> None:
        self.devices: list[torch.device] = []
        self.is_in_use = False
        if (kind := accelerator_type()) is None:
            return
        module = torch.get_device_module(kind)
        indices = [x.device.index for x in parameters if x.device.type == kind]
        self.is_in_use = bool(indices) or getattr(module, "is_initialized", bool)()
        if self.is_in_use and hasattr(module, "current_device"):
            indices.append(module.current_device())
        indices += range(module.device_count())
        self.devices = [torch.device(kind, x) for x in dict.fromkeys(indices)]

    def number_of(self, device: torch.device) -> int | None:
        """Returns the number to save for a device; None for the host."""
        return self.devices.index(device) if device in self.devices else None

    def device_of(self, number: int | None) -> torch.device:
        """Undoes `number_of`. State of a device that this process lacks follows the parameters."""
        if number is None or not self.is_in_use:
            return torch.device("cpu")
        return self.devices[number if number < len(self.devices) else 0]


class StreamEvent:
    """The end of the work that a stream has been given so far.

    Any thread can use or drop it without touching another device. CUDA creates a context of about
    500 MiB on a thread's current GPU when that thread records, queries, awaits or frees a
    ``torch.Event``. A script need not have selected its model's GPU, and the garbage collector runs
    on its threads too.
    """

    def __init__(self, stream: torch.Stream) -> None:
        module = torch.get_device_module(stream.device)
        self._selected = functools.partial(module.device, stream.device_index)
        with self._selected():
            self._event = stream.record_event()

    def has_passed(self) -> bool:
        """Whether the device has done that work."""
        with self._selected():
            return self._event.query()

    def wait(self) -> None:
        """Returns as soon as the event has passed."""
        with self._selected():
            if not self._event.query():
                self._event.synchronize()

    def sleep(self) -> None:
        """Waits on a background thread, where `wait` would keep a core busy."""
        while not self.has_passed():
            time.sleep(_POLL_S)

    def precede(self, stream: torch.Stream) -> None:
        """Makes a stream's further work wait for the event. The host does not wait."""
        with self._selected():
            stream.wait_event(self._event)

    def __del__(self) -> None:
        try:
            with self._selected():
                del self._event
        except Exception:
            pass  # The device has failed, or this process is a fork or is exiting.


def accelerator_type() -> str | None:
    """Returns the accelerator that this PyTorch was built for, such as ``cuda``, if any."""
    accelerator = torch.accelerator.current_accelerator()
    return None if accelerator is None or accelerator.type == "cpu" else accelerator.type


def _capture_device() -> Callable[[], None] | None:
    """Returns a function that selects this thread's device on a new one, which begins with 0.

    Whatever that thread calls or collects, it then creates no context on another rank's GPU.
    """
    if (accelerator := accelerator_type()) is None:
        return None
    module = torch.get_device_module(accelerator)
    with contextlib.suppress(RuntimeError):
        # Selecting creates a context, and a script that has selected nothing may not use GPU 0.
        if getattr(module, "is_initialized", bool)() and (index := module.current_device()):
            # A thread must also run after its device has failed, for example to leave the run.
            def select() -> None:
                with contextlib.suppress(RuntimeError):
                    module.set_device(index)

            return select
    return None


threads.inherit(_capture_device)


@functools.cache
def has_streams(device: torch.device) -> bool:
    """Whether copies can overlap a device's work. Not so on the CPU, or with MPS's one stream."""
    if device.type != accelerator_type():
        return False
    return torch.Stream(device).stream_id != torch.Stream(device).stream_id


@contextlib.contextmanager
def using(stream: torch.Stream) -> Iterator[None]:
    """Queues the block's work on a stream, as ``with stream`` does in newer versions of PyTorch."""
    with torch.get_device_module(stream.device).device(stream.device_index):
        before = torch.accelerator.current_stream()
        torch.accelerator.set_stream(stream)
        try:
            yield
        finally:
            torch.accelerator.set_stream(before)


def is_capturing() -> bool:
    """Whether this thread's work is being recorded into a graph. It initializes no device."""
    if (accelerator := accelerator_type()) is None:
        return False
    module = torch.get_device_module(accelerator)
    ask = getattr(module, "is_current_stream_capturing", None)
    return ask is not None and bool(module.is_initialized() and ask())


def pinned_vector(num_elements: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Returns uninitialized pinned memory for copies to or from a device, on any thread.

    PyTorch rounds its size up to a power of two, and never frees it. It reuses the memory of a
    dropped vector once that vector's copies are over.
    """
    # A thread's current device is 0 at first, and pinning would create a context there.
    with torch.get_device_module(device).device(device.index):
        return torch.empty(num_elements, dtype=dtype, device="cpu", pin_memory=True)


class LateCopy:
    """The present values of small, dense tensors, on their way to the host.

    Creating it starts one copy for each device and dtype, in the order of the current stream. By
    the next step boundary they have arrived. Without `has_streams`, a tensor is copied at once.

    Args:
        tensors: plain tensors of any shapes, dtypes and devices. They may change afterwards.

    Attributes:
        is_late: whether any of them was not copied at once.
    """

    def __init__(self, tensors: Iterable[Tensor]) -> None:
        self._values = values = [x.detach() for x in tensors]
        self._arrivals: list[tuple[StreamEvent, list[int]]] = []
        for (device, dtype), indices in _alike(values).items():
            if not has_streams(device):
                for i in indices:
                    values[i] = values[i].to("cpu", copy=True).contiguous()
                continue
            group = [values[i] for i in indices]
            vectors = [x.reshape(-1) for x in group]
            flat = torch.cat(vectors) if len(vectors) > 1 else vectors[0]
            pinned = pinned_vector(flat.numel(), dtype, device)
            pinned.copy_(flat, non_blocking=True)
            for i, part in zip(indices, cut_like(pinned, group), strict=True):
                values[i] = part
            arrival = StreamEvent(torch.accelerator.current_stream(device))
            self._arrivals.append((arrival, indices))
        self.is_late = bool(self._arrivals)

    def is_ready(self) -> bool:
        """Whether `result` returns without waiting."""
        return all(arrival.has_passed() for arrival, _ in self._arrivals)

    def result(self) -> list[Tensor]:
        """Returns the values in order, each contiguous in its own memory. Waits if it must."""
        while self._arrivals:
            arrival, indices = self._arrivals[-1]
            arrival.wait()
            for i in indices:
                self._values[i] = self._values[i].clone()
            self._arrivals.pop()
        return self._values


def write_small(targets: Sequence[Tensor], values: Sequence[Tensor]) -> None:
    """Copies values from the host into tensors of their shapes; the reverse of a `LateCopy`."""
    for (device, dtype), indices in _alike(targets).items():
        group = [targets[i] for i in indices]
        sources = [values[i] for i in indices]
        if has_streams(device):
            pinned = pinned_vector(sum(x.numel() for x in group), dtype, device)
            copy_each(cut_like(pinned, group), sources)
            sources = cut_like(pinned.to(device, non_blocking=True), group)
        copy_each(group, sources)


@functools.cache
def shortcut(path: str) -> Any:  # noqa: ANN401
    """Returns a private function of PyTorch that treats many tensors in one call, or None."""
    return private_name(path, without="steps take longer")


def copy_each(targets: list[Tensor], sources: list[Tensor]) -> None:
    """Copies each source into its target, if possible in one call."""
    if copy := shortcut("torch:_foreach_copy_"):
        copy(targets, sources)
    else:
        for target, source in zip(targets, sources, strict=True):
            target.copy_(source)


def cut_like(vector: Tensor, tensors: Sequence[Tensor]) -> list[Tensor]:
    """Returns consecutive views of a vector, in the shapes of some tensors."""
    sizes = list(map(Tensor.numel, tensors))
    # This is twice as fast, but would lose the shape of an empty tensor.
    if all(sizes) and (unflatten := shortcut("torch._utils:_unflatten_dense_tensors")):
        return list(unflatten(vector, tensors))
    parts = vector.split_with_sizes(sizes)
    return [part.view_as(x) for part, x in zip(parts, tensors, strict=True)]


def _alike(tensors: Sequence[Tensor]) -> dict[tuple[torch.device, torch.dtype], list[int]]:
    indices: dict[tuple[torch.device, torch.dtype], list[int]] = {}
    for index, tensor in enumerate(tensors):
        indices.setdefault((tensor.device, tensor.dtype), []).append(index)
    return indices


def this_platform() -> Platform:
    """Version of PyTorch, its vector instructions and its threads, now."""
    return Platform(
        torch_version=str(torch.__version__),
        cpu_capability=torch.backends.cpu.get_cpu_capability(),
        threads=torch.get_num_threads(),
    )
