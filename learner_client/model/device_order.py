"""Numbers a process's accelerators by their role, so that saved state finds its device again.

A device's own index may change at a restart, as when a rank gets another GPU.
"""

from __future__ import annotations

from collections.abc import Iterable

import torch

from learner_client.model.devices import accelerator_type


class DeviceOrder:
    """The devices of some parameters, then the current accelerator, then all others.

    Creating it initializes no device.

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
