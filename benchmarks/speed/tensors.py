"""The training thread's CPU time inside `step`, for a model of very many small tensors."""

from __future__ import annotations

import statistics
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import click
import torch
from torch import nn

from benchmarks.harness.output import publish
from benchmarks.harness.synchronizer import Synchronizer
from benchmarks.speed.measuring import bars, figures_table
from learner_client import Learner, OptimizerState

WARM_UP_STEPS: Final = 26
STEPS: Final = 147
"""These include one walk over the default model."""


def measure(address: str, num_tensors: int) -> list[float]:
    """Returns the milliseconds of each call, after every fragment has been merged once."""
    model = nn.Sequential(*(nn.Linear(8, 16, bias=False) for _ in range(num_tensors)))
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    for parameter in model.parameters():
        parameter.grad = torch.randn_like(parameter)
    state = OptimizerState(model, optimizer)
    calls_ms = []
    with Learner(model, inner_state=state, address=address, learner_id="a") as learner:
        for _ in range(WARM_UP_STEPS + STEPS):
            optimizer.step()
            time.sleep(0.05)  # for the round
            began = time.thread_time()
            learner.step(num_tokens=1)
            calls_ms.append(1e3 * (time.thread_time() - began))
    return calls_ms[WARM_UP_STEPS:]


@click.command(help=__doc__)
@click.option("--tensors", type=click.IntRange(24), default=18_867, help="As in Qwen3-30B-A3B.")
def main(tensors: int) -> None:
    """Measures and publishes."""
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        server = Synchronizer(stack, Path(folder), 1, "--sync-interval", "24")
        calls_ms = measure(server.address, tensors)
    figures = {"a call, ms": calls_ms, "their mean, ms": [statistics.fmean(calls_ms)]}
    markdown = f"{tensors:,} tensors, H = P = 24, {STEPS} steps.\n\n{figures_table(figures)}"
    publish("tensors", figures, markdown, bars("CPU time in learner.step", figures), kind="bench")


if __name__ == "__main__":
    main()
