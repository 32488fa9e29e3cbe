"""The platform properties that affect floating-point results."""

from __future__ import annotations

import torch

from decoupled_diloco.v1.trace_pb2 import Platform


def this_platform() -> Platform:
    """Version of PyTorch, its vector instructions and its threads, now."""
    return Platform(
        torch_version=str(torch.__version__),
        cpu_capability=torch.backends.cpu.get_cpu_capability(),
        threads=torch.get_num_threads(),
    )
