"""Finds the GPUs on which this process has a CUDA context, each of which takes about 500 MiB."""

import click
import torch


def gpus_with_a_context() -> list[int]:
    """Asks the driver, which creates no context."""
    return [x for x in range(torch.cuda.device_count()) if torch._C._cuda_hasPrimaryContext(x)]


def check_no_other_context(own: int) -> None:
    """Raises ClickException if a rank has touched a GPU other than its own."""
    if others := [x for x in gpus_with_a_context() if x != own]:
        raise click.ClickException(f"the rank of GPU {own} also has a context on GPUs {others}")
