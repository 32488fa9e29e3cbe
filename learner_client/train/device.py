"""Selects the trainer's device and precision."""

import torch

from decoupled_diloco.errors import Reason, UsageError, invalid
from learner_client.model.devices import accelerator_type, has_streams, pinned_vector


def resolve_device(name: str, learner_index: int = 0) -> torch.device:
    """Returns the device that a setting names.

    Args:
        name: ``cpu``, ``cuda:1``, ``cuda``, or ``auto`` (CUDA if available, else the CPU).
            The accelerator of another build of PyTorch is named likewise, as in ``xpu:1``.
        learner_index: spreads learners over a machine's GPUs if ``name`` has no index. Learner i
            gets ``cuda:(i mod n)``.

    Raises:
        UsageError: CONFIG_INVALID for an invalid name, DEVICE_UNAVAILABLE if this machine or this
            build of PyTorch lacks the device.
    """
    if name == "auto":
        name = "cuda" if _count("cuda") else "cpu"
    try:
        device = torch.device(name)
    except RuntimeError as error:
        raise invalid(f"'{name}' is not a device; use auto, cpu, cuda or cuda:0") from error
    if device.type not in {"cpu", "cuda", accelerator_type()}:
        raise invalid(f"device '{name}' is not supported; use auto, cpu, cuda or cuda:0")
    if device.type == "cpu":
        return torch.device("cpu")
    num_gpus = _count(device.type)
    if num_gpus == 0 or (device.index or 0) >= num_gpus:
        raise UsageError(
            Reason.DEVICE_UNAVAILABLE,
            f"device '{name}' is unavailable: this PyTorch ({torch.__version__}) sees {num_gpus} "
            "GPUs; use cpu or auto, or install a build of PyTorch for your GPU",
        )
    index = learner_index % num_gpus if device.index is None else device.index
    return torch.device(device.type, index)


def claim_device(name: str) -> torch.device:
    """Returns the device as `resolve_device` does, and makes it this thread's current one."""
    device = resolve_device(name)
    if device.index:
        torch.get_device_module(device).set_device(device.index)
    return device


def _count(kind: str) -> int:
    module = torch.get_device_module(kind)
    return int(module.device_count()) if module.is_available() else 0


def upload(batch: torch.Tensor, device: torch.device) -> torch.Tensor:
    """Returns a batch on a device. Unlike ``to``, it does not wait for the device's queued work."""
    if not has_streams(device):
        return batch.to(device)
    pinned = pinned_vector(batch.numel(), batch.dtype, device).view_as(batch)
    return pinned.copy_(batch).to(device, non_blocking=True)


def compute_precision(precision: str, device: torch.device) -> torch.autocast:
    """Returns the context in which forward passes run, for ``fp32`` or ``bf16``.

    Parameters, gradients and optimizer state stay fp32; ``bf16`` lets PyTorch's autocast
    compute matrix products and attention in bfloat16.
    """
    return torch.autocast(device.type, dtype=torch.bfloat16, enabled=precision == "bf16")
