"""The persistent buffers of a module, such as BatchNorm statistics."""

from __future__ import annotations

import torch
from torch import nn

from learner_client.parameters import plain_name


def persistent_buffers(model: nn.Module) -> dict[str, torch.Tensor]:
    """The buffers that ``state_dict`` saves, by plain name; a shared one under each of its names.

    ``state_dict`` itself is not called: its hooks may rename tensors or start collectives.
    """
    return {
        plain_name(f"{prefix}.{name}" if prefix else name): buffer
        for prefix, module in model.named_modules(remove_duplicate=False)
        for name, buffer in module.named_buffers(recurse=False, remove_duplicate=False)
        if name not in module._non_persistent_buffers_set
    }
