"""Extra peak memory of the donor and the recipient of a peer recovery, over the state's size."""

from __future__ import annotations

import tempfile
import time
from contextlib import ExitStack
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Final

import click
import torch
from torch import nn

from benchmarks.harness.output import publish
from benchmarks.harness.process import spawned
from benchmarks.harness.synchronizer import Synchronizer
from benchmarks.speed.measuring import bars, figures_table, summary
from benchmarks.speed.stand_in import StandIn
from decoupled_diloco.rpc.channel import tune_allocator
from diloco_fleet.report.text import markdown_table
from learner_client import Learner, OptimizerState

FRAGMENTS: Final = 8
STEP_S: Final = 0.5
LIMIT_S: Final = 600.0
EMBEDDING_SHARE: Final = 0.47
"""The share of the parameters in the largest tensor, as in distilgpt2."""

Figures = dict[str, float]


def _peak_mb(pid: int | str = "self") -> float:
    status = Path(f"/proc/{pid}/status").read_text()
    return int(status.partition("VmHWM:")[2].split()[0]) * 1024 / 1e6


def _reset_peak(pid: int | str = "self") -> float:
    """Lowers the high-water mark to what is resident now, and returns that in MB."""
    Path(f"/proc/{pid}/clear_refs").write_text("5")
    return _peak_mb(pid)


def _state_mb(optimizer: torch.optim.Optimizer) -> float:
    return float(sum(x.nbytes for slots in optimizer.state.values() for x in slots.values()) / 1e6)


def _build(
    address: str, millions: float, name: str, recover: str
) -> tuple[nn.Module, torch.optim.Optimizer, Learner]:
    tune_allocator()
    model = nn.Sequential(
        StandIn(millions * EMBEDDING_SHARE, 1), StandIn(millions * (1 - EMBEDDING_SHARE), 48)
    )
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    inner = OptimizerState(model, optimizer)
    learner = Learner(model, address=address, learner_id=name, inner_state=inner, recover=recover)
    return model, optimizer, learner


def _donate(pipe: Connection, address: str, millions: float) -> None:
    """Steps until it is told to stop, and answers each message with its figures since the last."""
    model, optimizer, learner = _build(address, millions, "donor", "params")
    for parameter in model.parameters():
        parameter.grad = torch.full_like(parameter, 1e-3)
    optimizer.step()
    with learner:
        while not learner.global_step:
            time.sleep(STEP_S)
            learner.step(num_tokens=1)
        pipe.send({"state": _state_mb(optimizer)})
        while True:
            resident_mb, longest_s = _reset_peak(), 0.0
            while not pipe.poll(STEP_S):
                began = time.perf_counter()
                learner.step(num_tokens=1)
                longest_s = max(longest_s, time.perf_counter() - began)
            pipe.recv()
            pipe.send({"rise": _peak_mb() - resident_mb, "pause": longest_s})


def _join(pipe: Connection, address: str, millions: float, recover: str) -> None:
    _, optimizer, learner = _build(address, millions, "recipient", recover)
    resident_mb, began = _reset_peak(), time.perf_counter()
    with learner:
        figures = {"rise": _peak_mb() - resident_mb, "seconds": time.perf_counter() - began}
    pipe.send(figures | {"state": _state_mb(optimizer)})


def _answer(pipe: Connection) -> Figures:
    if not pipe.poll(LIMIT_S):
        raise click.ClickException(f"a learner did not answer within {LIMIT_S:g} s")
    return dict(pipe.recv())


def measure(millions: float) -> dict[str, Figures]:
    """Lets a learner join without and then with peer recovery. Memory is in MB."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        # One round makes the first learner a donor. The next is far off, so it adds no memory.
        flags = ("--num-fragments", str(FRAGMENTS), "--sync-interval", str(1000 * FRAGMENTS))
        server = Synchronizer(
            stack, folder, 2, *flags, "--startup-wait-s", "0", "--push-floor-s", "30"
        )
        donor = stack.enter_context(spawned(_donate, server.address, millions))
        seen = {"donor": _answer(donor)}
        for recover in ("params", "peer"):
            resident_mb = _reset_peak(server.pid)
            with spawned(_join, server.address, millions, recover) as recipient:
                seen[f"recipient, {recover}"] = _answer(recipient)
            donor.send(None)
            seen[f"donor, {recover}"] = _answer(donor)
            seen[f"leader, {recover}"] = {"rise": _peak_mb(server.pid) - resident_mb}
    if seen["recipient, peer"]["state"] != seen["donor"]["state"]:
        raise click.ClickException("the recipient did not get the donor's state")
    return seen


@click.command(help=__doc__)
@click.option("--millions", type=click.FloatRange(0.1), default=82.0, help="Parameters.")
def main(millions: float) -> None:
    """Measures and publishes."""
    seen = measure(millions)
    state_mb = seen["donor"]["state"]
    added_mb = seen["recipient, peer"]["rise"] - seen["recipient, params"]["rise"]
    ratios = {
        "donor": [seen["donor, peer"]["rise"] / state_mb],
        "recipient, with the state that it keeps": [added_mb / state_mb],
        "recipient, beyond the state that it keeps": [added_mb / state_mb - 1],
    }
    lines = [(f"{x}: rise to the peak, MB", x, "rise") for x in ("donor", "recipient", "leader")]
    lines += [("donor: longest `step`, s", "donor", "pause"), ("join, s", "recipient", "seconds")]
    rows = [
        [label, *(summary([seen[f"{process}, {x}"][key]]) for x in ("params", "peer"))]
        for label, process, key in lines
    ]
    parts = [
        f"{millions:g}M parameters, {EMBEDDING_SHARE:.0%} of them in one tensor; "
        f"{state_mb:.0f} MB of AdamW state; one run.",
        markdown_table(["", "`recover=params`", "`recover=peer`"], rows),
        figures_table({f"extra peak / state: {k}": x for k, x in ratios.items()}),
    ]
    markdown = "\n\n".join(x.strip() for x in parts) + "\n"
    figure = bars("extra peak memory / state", ratios)
    publish("recovery", {"millions": millions, **seen}, markdown, figure, kind="bench")


if __name__ == "__main__":
    main()
