"""The contents of `torch.cuda`, or of another device's module, on top of `torch.accelerator`."""

import collections
import contextlib
import threading
from collections.abc import Iterable, Iterator
from types import SimpleNamespace
from typing import Final

import torch
from torch import accelerator

from benchmarks.harness.standin.native import busy, library
from benchmarks.harness.standin.observations import numbers

AnyDevice = torch.device | str | int | None

_CYCLES_PER_S: Final = 1.5e9
_CARD: Final = SimpleNamespace(
    name="stand-in", major=8, minor=0, total_memory=80 << 30, multi_processor_count=108
)

default_generators: Final[list[torch.Generator]] = []
_initialized: Final = threading.Event()


def fill(kind: str, count: int) -> None:
    """Makes ``torch.KIND`` serve this many devices."""
    contents = _devices(count) | _streams(kind) | _random_numbers() | _memory()
    vars(getattr(torch, kind)).update(contents)
    if kind == "cuda":
        vars(torch.cuda.random).update(_random_numbers())
        torch._C._cuda_hasPrimaryContext = lambda x: bool(int(numbers.devices_used) >> x & 1)
        torch.cuda.nvtx.range_push = lambda message: 0
        torch.cuda.nvtx.range_pop = lambda: 0
    for index in range(count):
        default_generators.append(torch.Generator(f"{kind}:{index}"))
        library().set_default_generator(default_generators[-1]._cdata)
    _initialized.clear()  # Making the generators was no use of a device by the program.


def _index(device: AnyDevice = None) -> int:
    index = torch.device(device).index if isinstance(device, str | torch.device) else device
    return accelerator.current_device_index() if index is None or index < 0 else index


class _DeviceContext(accelerator.device_index):
    def __init__(self, device: AnyDevice) -> None:
        super().__init__(_index(device))


def _devices(count: int) -> dict[str, object]:
    def set_device(device: AnyDevice) -> None:
        _initialized.set()
        accelerator.set_device_index(_index(device))

    return {
        "init": _initialized.set,
        "_lazy_init": _initialized.set,
        "_lazy_call": lambda function, **_: function(),
        "_is_in_bad_fork": lambda: False,
        "is_initialized": lambda: _initialized.is_set() or bool(numbers.devices_used),
        "is_available": lambda: True,
        "device": _DeviceContext,
        "device_count": lambda: count,
        "current_device": _index,
        "set_device": set_device,
        "get_device_properties": lambda device=None: _CARD,
        "is_bf16_supported": lambda including_emulation=True: True,
        "get_amp_supported_dtype": lambda: [torch.float16, torch.bfloat16],
    }


def _streams(kind: str) -> dict[str, object]:
    class Stream(torch.Stream):
        def __new__(cls, device: AnyDevice = None, priority: int = 0) -> torch.Stream:
            return super().__new__(cls, torch.device(kind, _index(device)))

    class Event(torch.Event):
        def __new__(cls, enable_timing: bool = False, **_: bool) -> torch.Event:
            return torch.Event(kind, enable_timing=enable_timing)  # Its methods refuse a subclass.

    @contextlib.contextmanager
    def stream(chosen: torch.Stream | None) -> Iterator[None]:
        chosen = accelerator.current_stream() if chosen is None else chosen
        with _DeviceContext(chosen.device):
            before = accelerator.current_stream()
            accelerator.set_stream(chosen)
            try:
                yield
            finally:
                accelerator.set_stream(before)

    def default_stream(device: AnyDevice = None) -> torch.Stream:
        device_type = accelerator.current_stream().device_type
        return torch.Stream(stream_id=0, device_index=_index(device), device_type=device_type)

    return {
        "Stream": Stream,
        "Event": Event,
        "stream": stream,
        "default_stream": default_stream,
        "current_stream": lambda device=None: accelerator.current_stream(_index(device)),
        # Dynamo refuses to find one function under two names.
        "set_stream": lambda chosen: accelerator.set_stream(chosen),  # noqa: PLW0108
        "synchronize": lambda device=None: accelerator.synchronize(_index(device)),
        "is_current_stream_capturing": lambda: False,
        "_sleep": lambda cycles: busy(cycles / _CYCLES_PER_S),
    }


def _random_numbers() -> dict[str, object]:
    def generator(device: AnyDevice = None) -> torch.Generator:
        return default_generators[_index(device)]

    def set_rng_state_all(states: Iterable[torch.Tensor]) -> None:
        for index, state in enumerate(states):
            generator(index).set_state(state)

    def manual_seed_all(seed: int) -> None:
        for each in default_generators:
            each.manual_seed(seed)

    return {
        "default_generators": default_generators,
        "get_rng_state": lambda device=None: generator(device).get_state(),
        "set_rng_state": lambda state, device=None: generator(device).set_state(state),
        "get_rng_state_all": lambda: [x.get_state() for x in default_generators],
        "set_rng_state_all": set_rng_state_all,
        "initial_seed": lambda: generator().initial_seed(),
        "manual_seed": lambda seed: generator().manual_seed(seed),
        "manual_seed_all": manual_seed_all,
    }


def _memory() -> dict[str, object]:
    def reset_peak(device: AnyDevice = None) -> None:
        numbers.peak = numbers.memory

    return {
        "memory_allocated": lambda device=None: int(numbers.memory),
        "memory_reserved": lambda device=None: int(numbers.memory),
        "max_memory_allocated": lambda device=None: int(numbers.peak),
        "max_memory_reserved": lambda device=None: int(numbers.peak),
        "memory_stats": lambda device=None: collections.defaultdict(int),
        "host_memory_stats": lambda: {"allocated_bytes.peak": int(numbers.pinned)},
        "reset_peak_memory_stats": reset_peak,
        "empty_cache": lambda: None,
    }
