"""What the library costs a loop on the stand-in device: time, H, waits, launches and memory."""

import contextlib
import time
from typing import Final

import click
import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from benchmarks.harness import standin
from benchmarks.harness.device_fleet import DeviceFleet
from benchmarks.harness.output import publish
from benchmarks.harness.released import LATEST, built, starting_from
from benchmarks.island.hosts import received_by_connection
from benchmarks.speed.measuring import bars
from diloco_fleet.report.text import markdown_table
from learner_client import Island, Learner

FRAGMENTS: Final = 12
LAYERS: Final = 24
WIDTH: Final = 126
"""A fragment then nearly fills a power of two, as large ones fill their pinned buffers."""
PARAMETERS: Final = LAYERS * WIDTH * (WIDTH + 2)
FRAGMENT_BYTES: Final = 4 * PARAMETERS / FRAGMENTS
TRANSFER_S: Final = 4e9 / FRAGMENTS / 25e9
"""A fragment takes as long as one of a billion parameters would at 25 GB/s."""

RANKS: Final = {"single": 0, "DDP": 2, "FSDP2": 2}
WARM_UP_STEPS: Final = 8
PLAIN_STEPS: Final = 12
MOST_TIME: Final = 1.02
H_TOLERANCE: Final = 0.15

Figures = dict[str, float]


class Loop:
    """The host prepares a batch for a third of a step, while the device trains on the last one."""

    def __init__(self, kind: str, address: str, step_s: float) -> None:
        torch.manual_seed(0)
        blocks = (
            nn.Sequential(nn.Linear(WIDTH, WIDTH, bias=False), nn.BatchNorm1d(WIDTH))
            for _ in range(LAYERS)
        )
        self.model: nn.Module = nn.Sequential(*blocks).cuda()
        if kind == "DDP":
            self.model = DistributedDataParallel(self.model)
        elif kind == "FSDP2":
            fully_shard(self.model)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), fused=True)
        self._hub_port = int(address.rpartition(":")[2])
        self._step_s = step_s

    def measure(self, num_steps: int, learner: Learner | Island | None = None) -> Figures:
        """Returns means per step, timed on the device, and the peaks of memory in bytes."""
        numbers = standin.numbers
        for _ in range(WARM_UP_STEPS):
            began = self._step(learner)
        before = self._counts(learner)
        for _ in range(num_steps):
            ended = self._step(learner)
        figures = {k: (x - before[k]) / num_steps for k, x in self._counts(learner).items()}
        ended.synchronize()
        step_s = began.elapsed_time(ended) / 1e3 / num_steps
        return figures | {"step_s": step_s, "peak": numbers.peak, "pinned": numbers.pinned}

    def _counts(self, learner: Learner | Island | None) -> Figures:
        waits = standin.library_waits()
        counts = {x: getattr(standin.numbers, x) for x in ("launches", "to_host", "to_device")}
        received = received_by_connection()
        return counts | {
            "from_ranks": sum(x for (_, port), x in received.items() if port != self._hub_port),
            "waits": len(waits),
            "blocking": sum(x.what != "event" for x in waits),
            "rounds": 0 if learner is None else learner.global_step,
        }

    def _step(self, learner: Learner | Island | None) -> torch.Event:
        time.sleep(self._step_s / 3)
        batch = torch.randn(4, WIDTH).pin_memory().cuda(non_blocking=True)
        loss = (self.model(batch) - batch).square().mean()
        loss.backward()
        standin.busy(self._step_s)
        if learner is not None:
            learner.record_loss(loss)
        self.optimizer.step()
        self.optimizer.zero_grad()
        end = torch.Event(enable_timing=True)
        end.record()
        return end


def compare(kind: str, address: str, num_steps: int, step_s: float) -> list[Figures]:
    """Runs on each rank, and returns the figures of the plain loop and of the learner's."""
    standin.numbers.pinned_rate = FRAGMENT_BYTES / TRANSFER_S
    standin.numbers.pageable_rate = standin.numbers.pinned_rate / 5
    loop = Loop(kind, address, step_s)
    plain = loop.measure(PLAIN_STEPS)
    join = Island if RANKS[kind] else Learner
    with join(loop.model, loop.optimizer, address=address, learner_id="a", tokens_per_step=4) as x:
        return [plain, loop.measure(num_steps, x)]


def costs(plain: Figures, ours: Figures) -> Figures:
    """Returns one rank's column of the table."""
    added = {name: value - plain[name] for name, value in ours.items()}
    return {
        "Plain step, s": plain["step_s"],
        "Time against the plain loop": ours["step_s"] / plain["step_s"],
        "Measured H": FRAGMENTS / ours["rounds"],
        "Waits per step": ours["waits"],
        "Of these, blocking reads or copies": ours["blocking"],
        "Added launches per step": added["launches"],
        "Fragments to the host per step": added["to_host"] / FRAGMENT_BYTES,
        "Fragments to the device per step": added["to_device"] / FRAGMENT_BYTES,
        "Added peak of device memory, bytes per parameter": added["peak"] / PARAMETERS,
        "Added pinned memory, bytes per parameter": added["pinned"] / PARAMETERS,
        "Added bytes from the other rank, per parameter and step": added["from_ranks"] / PARAMETERS,
    }


def measure(kind: str, steps: int, step_s: float) -> Figures:
    """Runs one learner of a kind beside its hub, and returns the highest `costs` of any rank."""
    with contextlib.ExitStack() as stack:
        fleet = DeviceFleet(stack)
        hub = fleet.serve(num_learners=2, quorum=1, startup_wait_s=0, num_fragments=FRAGMENTS)
        loops = fleet.run(compare, kind, hub.address, steps, step_s, ranks=RANKS[kind])
    ranks = [costs(plain, ours) for plain, ours in loops]
    return {name: max(rank[name] for rank in ranks) for name in ranks[0]}


@click.command(help=__doc__)
@click.option("--steps", type=click.IntRange(FRAGMENTS), default=6 * FRAGMENTS, help="Timed steps.")
@click.option("--step-s", type=click.FloatRange(0.01), default=0.3, help="Seconds of a step.")
def main(steps: int, step_s: float) -> None:
    """Measures and publishes, and fails if a loop is slowed or does not keep H."""
    columns = {kind: measure(kind, steps, step_s) for kind in RANKS}
    with built(LATEST) as release, starting_from(release):
        before = measure("DDP", steps, step_s)
    header = ["", *columns, f"DDP at {LATEST}", "DDP's ratio"]
    rows = []
    for name, released in before.items():
        cells = [f"{round(x[name], 3):.4g}" for x in (*columns.values(), before)]
        rows.append([name, *cells, f"{columns['DDP'][name] / released:.2f}" if released else ""])
    markdown = (
        f"A simulated device; recipe `fast` with H = P = {FRAGMENTS}, {steps} steps, the highest "
        f"figure of any rank.\n\n{markdown_table(header, rows)}"
    )
    times = {kind: [x["Time against the plain loop"]] for kind, x in columns.items()}
    data = columns | {LATEST: before}
    publish("device", data, markdown, bars("time against the plain loop", times), kind="bench")
    for kind, x in columns.items():
        if times[kind][0] > MOST_TIME or abs(x["Measured H"] / FRAGMENTS - 1) > H_TOLERANCE:
            raise click.ClickException(
                f"{kind}: the time must be at most {MOST_TIME}, and H within {H_TOLERANCE:.0%}"
            )


if __name__ == "__main__":
    main()
