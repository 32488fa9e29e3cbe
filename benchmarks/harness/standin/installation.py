"""Installs the stand-in in this process, or in all processes of a command."""

import ctypes
import os
from pathlib import Path
from types import ModuleType
from typing import Final

import torch

from benchmarks.harness.standin import device_module
from benchmarks.harness.standin.groups import replace_nccl
from benchmarks.harness.standin.native import library
from benchmarks.harness.standin.observations import HAZARD_LOG, numbers, record_event

NUM_DEVICES: Final = 8


def install(kind: str = "cuda") -> None:
    """Gives PyTorch its devices. Call it before any backward pass; it cannot be undone.

    Args:
        kind: "cuda", or another name such as "npu" for a backend outside PyTorch's tree.
    """
    count = NUM_DEVICES
    if kind == "cuda" and (visible := os.environ.get("CUDA_VISIBLE_DEVICES")) is not None:
        count = min(count, len([x for x in visible.split(",") if x]))
    if device_module.default_generators or not count:
        return
    library().install(kind == "cuda", count, ctypes.byref(numbers), record_event)
    if kind != "cuda":
        torch.utils.rename_privateuse1_backend(kind)
        torch._register_device_module(kind, ModuleType(f"torch.{kind}"))
    device_module.fill(kind, count)
    _patch_storage(kind)
    replace_nccl(kind)


def variables(hazard_log: Path, kind: str = "cuda") -> dict[str, str]:
    """The environment in which every Python process installs the stand-in as it imports torch."""
    paths = str(Path(__file__).with_name("startup")), os.environ.get("PYTHONPATH")
    return {
        "PYTHONPATH": os.pathsep.join(filter(None, paths)),
        "GLOO_SOCKET_IFNAME": "lo",
        "STANDIN_DEVICE": kind,
        HAZARD_LOG: str(hazard_log),
    }


def _patch_storage(kind: str) -> None:
    """A CPU build lacks these two methods for a device. FSDP2, copying and loading need them."""
    base = torch._C.StorageBase

    def create(cls: type, *size: int, **options: object) -> torch.UntypedStorage:
        if torch.device(options.get("device") or "cpu").type != kind:
            return base.__new__(cls, *size, **options)
        return torch.empty(size or 0, dtype=torch.uint8, **options).untyped_storage()

    def resize(storage: torch.UntypedStorage, size: int) -> torch.UntypedStorage:
        if storage.device.type != kind:
            return base.resize_(storage, size)
        if not library().resize_storage(storage._cdata, size):
            raise torch.OutOfMemoryError(f"CUDA out of memory. Tried to allocate {size} bytes")
        return storage

    torch.UntypedStorage.__new__ = staticmethod(create)
    torch.UntypedStorage.resize_ = resize
