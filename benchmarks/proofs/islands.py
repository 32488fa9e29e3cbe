"""Two learners of two ranks each under torchrun, one DDP and one FSDP2: examples/island.py.

Each in turn loses rank 1, then rank 0, then all its processes; it comes back with one rank, is
killed again and comes back with two. Then the run goes to its end. A false claim exits with 1.
"""

import contextlib
import os
import re
import signal
import statistics
import sys
import tempfile
from pathlib import Path
from typing import Any

import click
import torch

from benchmarks.harness.journals import read_lines
from benchmarks.harness.polling import wait_for
from benchmarks.harness.process import SYNCHRONIZER, Process
from decoupled_diloco.errors import EXIT_TERMINATED
from diloco_fleet.local.plan import free_ports
from diloco_fleet.report.evidence import Evidence
from diloco_fleet.report.figures import compute_report
from diloco_fleet.report.records import read_metrics

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "island.py"
BATCH = 64
PATIENCE_S = 600.0
VARIABLES = {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1", "CUDA_VISIBLE_DEVICES": ""}


def require(holds: object, claim: str) -> None:
    if not holds:
        sys.exit(f"NOT SO: {claim}")


class Job:
    """One island: a torchrun and its ranks."""

    def __init__(
        self, stack: contextlib.ExitStack, name: str, folder: Path, *arguments: str
    ) -> None:
        self.name = name
        self._stack = stack
        self._stem = folder / name
        self._arguments = (str(EXAMPLE), name, *arguments)
        self.start(2)

    def start(self, num_ranks: int) -> None:
        self.num_ranks = num_ranks
        flags = (
            f"-m torch.distributed.run --standalone --max-restarts 2 --nproc-per-node {num_ranks}"
        )
        command = [sys.executable, *flags.split(), *self._arguments]
        self.torchrun = Process(self._stack, command, self._stem, VARIABLES)
        self._stack.callback(self.torchrun.stop)  # Its ranks are not in its process group.

    def said(self, pattern: str) -> list[Any]:
        return re.findall(pattern, self.torchrun.output())

    def pids(self) -> list[int]:
        newest = dict(self.said(r"rank (\d) of \d trains, pid (\d+)"))
        return [int(newest[str(rank)]) for rank in range(self.num_ranks)]

    def kill(self) -> None:
        for pid in (self.torchrun.pid, *self.pids()):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self.torchrun.wait()


def rounds_in(folder: Path) -> list[dict[str, Any]]:
    return read_lines(folder / "synchronizer.jsonl", "round")


def merged_together(folder: Path) -> list[dict[str, Any]]:
    """Waits for the next eight rounds to which both contribute."""
    first = len(rounds_in(folder))

    def found() -> list[dict[str, Any]]:
        return [x for x in rounds_in(folder)[first:] if len(x["contributors"]) == 2]

    wait_for(
        lambda: len(found()) >= 8,
        "rounds of both islands; is --global-steps enough?",
        timeout_s=PATIENCE_S,
    )
    return found()


def strike(folder: Path, job: Job, other: Job, *, rank: int | None, num_ranks: int) -> None:
    """Kills a rank, or without one the whole island, and sees it come back with ``num_ranks``."""
    first = len(rounds_in(folder))
    untouched = other.pids()
    recovery = f"has the inner state of {other.name}"
    num_started = len(job.said("trains, pid"))
    num_recovered = len(job.said(recovery))
    if rank is None:
        job.kill()
        job.start(num_ranks)
    else:
        os.kill(job.pids()[rank], signal.SIGKILL)
    wait_for(
        lambda: len(job.said("trains, pid")) >= num_started + num_ranks,
        "the island's return",
        timeout_s=PATIENCE_S,
    )
    num_alone = sum(x["contributors"] == [other.name] for x in rounds_in(folder)[first:])
    together = merged_together(folder)
    require(num_alone, "the other island merges on")
    require(other.pids() == untouched, "the other island is not started again")
    require(len(job.said(recovery)) == num_recovered + 1, "it has its peer's optimizer state")
    # A weight is tokens squared over steps: divided by the batch, it gives the tokens back.
    batches = {x.name: BATCH * x.num_ranks for x in (job, other)}
    shares = []
    for entry in together:
        weights = dict(zip(entry["contributors"], entry["weights"], strict=True))
        tokens = sum(weights[name] / batch for name, batch in batches.items())
        require(round(tokens) == entry["tokens"], "weights follow the number of ranks")
        shares.append(weights[job.name] / sum(weights.values()))
    killed = "everything" if rank is None else f"rank {rank}"
    print(
        f"{job.name:6}  {killed:10}  {num_alone:17}  {num_ranks:10}  {other.name:20}  "
        f"{statistics.median(shares):15.2f}",
        flush=True,
    )


def finish(folder: Path, jobs: list[Job], global_steps: int) -> None:
    ends = []
    print("\nSHA-256 of all parameters:")
    for job in jobs:
        require(job.torchrun.wait(PATIENCE_S) == 0, f"torchrun of {job.name} ends with 0")
        for rank, step, sha in sorted(job.said(r"rank (\d) ends at global step (\d+) with (\w+)")):
            print(f"{job.name:6}  rank {rank}  global step {step}  {sha}")
            ends.append((int(step), sha))
    require(ends == [(global_steps, ends[0][1])] * 4, "all four ranks end with the same bits")
    rounds = rounds_in(folder)
    require([x["global_step"] - 1 for x in rounds] == list(range(global_steps)), "no round is lost")
    report = compute_report(Evidence(read_metrics(folder), num_learners=2, run_id="run"))
    before = rounds[0]["loss"]
    after = statistics.mean(x["loss"] for x in rounds[-20:])
    print(
        f"\n{len(rounds)} rounds, participation {report.participation:.3f}, measured H "
        f"{report.measured_h:.1f} (set: 8), training loss {before:.2f} -> {after:.2f} nats per byte"
    )
    require(after < before, "it learns")


@click.command(help=__doc__)
@click.option("--global-steps", default=1000, show_default=True, help="must outlast the kills")
@click.option("--pause", default=0.2, show_default=True, help="after each inner step, seconds")
@click.option("--keep", type=click.Path(path_type=Path), help="new folder that keeps the logs")
def main(*, global_steps: int, pause: float, keep: Path | None) -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(EXIT_TERMINATED))
    print(f"2 learners x 2 ranks, gloo, {os.cpu_count()} cores, torch {torch.__version__}\n")
    with contextlib.ExitStack() as stack:
        folder = keep or Path(stack.enter_context(tempfile.TemporaryDirectory()))
        folder.mkdir(exist_ok=True)
        address = f"--address=127.0.0.1:{free_ports(0)[0]}"
        command = (
            *(*SYNCHRONIZER, "serve", address, "--num-learners=2", "--recipe=classic"),
            *("--num-fragments=4", "--sync-interval=8", f"--total-global-steps={global_steps}"),
            *(f"--store={folder / 'store'}", f"--journal={folder / 'synchronizer.jsonl'}"),
            "--data-mode=shards",
        )
        stack.callback(Process(stack, command, folder / "synchronizer").stop)
        jobs = [
            Job(stack, name, folder, address, f"--pause={pause}", *flags)
            for name, *flags in (("ddp",), ("fsdp2", "--fsdp"))
        ]
        merged_together(folder)
        print(
            "island  kill -9     rounds without it  ranks then  optimizer state from  "
            "share of weight"
        )
        for job, other in (jobs, jobs[::-1]):
            for rank, num_ranks in ((1, 2), (0, 2), (None, 1), (None, 2)):
                strike(folder, job, other, rank=rank, num_ranks=num_ranks)
        finish(folder, jobs, global_steps)
    print("\neverything as promised")


if __name__ == "__main__":
    main()
