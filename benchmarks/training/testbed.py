"""Two sites and their link, on which one paced row after another runs."""

import json
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor

from benchmarks.harness.process import Process
from benchmarks.harness.process_set import ProcessSet
from benchmarks.peers.network import TwoSites
from benchmarks.training import faults, plan
from benchmarks.training.hubs import Event, Hubs
from benchmarks.training.learner import Job
from benchmarks.training.model import Replica, held_out_loss
from benchmarks.training.plan import Row
from decoupled_diloco.v1.tape_pb2 import TapeRecord
from diloco_fleet.replay.stats import stats_of
from learner_client import load_published
from synchronizer_server.tape.reader import Tape

_NICENESS: Final = -20
_BURST_BYTES: Final = 3200
"""Two packets. A larger bucket would let a whole fragment pass at once."""
_LATE: Final = 0.5
"""A step is late if the machine woke its process more than this share of a step after its time."""


def _set_niceness(pid: int, niceness: int) -> None:
    os.setpriority(os.PRIO_PROCESS, pid, niceness)
    with suppress(OSError):  # Some kernels share the processor equally among sessions.
        Path(f"/proc/{pid}/autogroup").write_text(str(niceness))


def step_figures(row: Row, folder: Path) -> dict[str, float]:
    """Returns the share of the learners' time in inner steps, and the share of late steps."""
    trained = 0.0
    lateness = []
    for learner in row.learners:
        steps = np.loadtxt(folder / f"steps-{learner}", ndmin=2)
        trained += np.clip(row.budget - steps[:, 0], 0, row.duration(learner)).sum()
        lateness += steps[:, 1].tolist()
    return {
        "goodput": round(float(trained) / row.num_learners / row.budget, 3),
        "late": round(float(np.mean(np.array(lateness) > _LATE)), 4),
    }


def update_steps(tape: Iterable[TapeRecord]) -> float:
    """Returns the mean number of inner steps from the copy for a push to its update.

    It is 0 under the recipe classic, whose updates keep no steps and so name no copy.
    """
    entries = (x for record in tape for x in record.trace.trace.entries)
    steps = [x.local_step - x.apply.pushed_step for x in entries if x.apply.pushed_step]
    return round(statistics.fmean(steps), 2) if steps else 0.0


def _round_figures(tape: Tape) -> dict[str, float]:
    stats = stats_of(tape)
    skipped = sum(x.round.skips_flattening for x in tape)
    return {
        "participation": round(stats.participation or 0, 3),
        "h": round(stats.measured_h or 0, 1),
        "update_steps": update_steps(tape),
        "unflattened": skipped,
    }


class Testbed(ProcessSet):
    """The hub and the first site are on one side of the link, and the second site on the other.

    Args:
        stack: ends everything when it closes.
        data: the folder of the corpus.
        torchft: its virtual environment.
    """

    def __init__(self, stack: ExitStack, data: Path, torchft: Path) -> None:
        super().__init__(stack, variables={"OMP_NUM_THREADS": "1", "no_proxy": "*"})
        self._data = data
        self._torchft = torchft
        # This process times the faults.
        stack.callback(_set_niceness, os.getpid(), os.nice(0))
        _set_niceness(os.getpid(), _NICENESS)
        self._network = TwoSites(stack, workers=2, far_workers=1)
        command = [sys.executable, "-m", "benchmarks.training.launcher", torchft]
        self._launchers = [
            self.start(f"site-{site}", [*host.enter, *command])
            for site, host in enumerate(self._network.workers)
        ]

    def start(self, name: str, command: Sequence[object], /, **variables: str | None) -> Process:
        """Starts a process at a high priority, so that other programs do not delay it."""
        process = super().start(name, command, **variables)
        _set_niceness(process.pid, _NICENESS)
        return process

    def run(self, row: Row) -> dict[str, Any]:
        """Trains for a row's budget.

        Returns:
            The final ``loss``, the `step_figures`, the longest ``delay`` of a fault, the machine's
            ``load``, and the ``bits`` per parameter and step in the link's busier direction.
        """
        blank = Replica(row, self._data, 0)
        size = len(blank.trainee.weights)
        bits = plan.LINK_BITS * plan.LINK_FACTORS.get(row.system, 1) * size
        if row.system == plan.DDP:  # Its transfer must also make up for computing the gradient.
            bits *= 1.5
        self._network.shape(bits / row.step_s / 1e6, burst_bytes=_BURST_BYTES)
        # An fsync would take a hundred times too long at this scale, so the files lie in memory.
        with tempfile.TemporaryDirectory(dir="/dev/shm") as name:
            folder = Path(name)
            with ExitStack() as stack:
                hubs = self._begin(stack, row, folder)
                before = self._network.bytes_across()
                delay = self._play(row, folder, hubs.events)
                sent = int(np.subtract(self._network.bytes_across(), before).max())
                if row.system in plan.OURS:
                    hubs.kill_all()
                else:
                    blank.trainee.weights.copy_(self._result_of(faults.steadiest(row), folder))
            figures = step_figures(row, folder) | {
                "delay": round(delay, 1),
                "load": round(os.getloadavg()[0], 1),
                "bits": round(8 * sent / size / row.budget, 2),
            }
            if row.system in plan.OURS:
                store = folder / f"store-{int(row.situation == plan.HUB_LOST)}"
                load_published(blank.module, store)
                figures |= _round_figures(Tape(store))
        return {"loss": held_out_loss(row, self._data, blank.trainee.weights), **figures}

    def _begin(self, stack: ExitStack, row: Row, folder: Path) -> Hubs:
        """Starts the row's processes, and waits until all learners have joined."""
        hubs = Hubs(stack, self, self._network, row, folder)
        learners = row.learners
        if row.system in plan.OURS:
            hubs.start_synchronizers()
        else:
            hubs.start_lighthouse(self._torchft)
        if row.values.get("relay"):
            hubs.start_relay()
        (folder / "began").touch()
        stack.callback(self.wait_until_idle, self._launchers)
        for learner in learners:
            self._start_learner(row, folder, learner, ready_at=0)
            stack.callback(self._order, row, learner, learner)
        self.wait_until(lambda: all((folder / f"steps-{x}").exists() for x in learners), "learners")
        return hubs

    def _play(self, row: Row, folder: Path, hub_events: Sequence[Event]) -> float:
        """Starts the clock and causes the faults until the end. Returns the longest one's delay."""
        events = [*hub_events, (row.budget, self.check)]
        delay = 0.0
        for x in faults.outages(row):
            restart = partial(self._start_learner, row, folder, x.learner, x.ready_at)
            events += [(x.killed_at, partial(self._order, row, x.learner, x.learner))]
            events += [(x.started_at, restart)]
        (folder / "began").write_text(str(began := time.monotonic()))
        for due, action in sorted(events, key=lambda x: x[0]):
            if due <= row.budget:
                time.sleep(max(began + due * row.step_s - time.monotonic(), 0))
                self.check()
                action()
                delay = max(delay, (time.monotonic() - began) / row.step_s - due)
        return delay

    def _start_learner(self, row: Row, folder: Path, learner: int, ready_at: float) -> None:
        self._order(row, learner, asdict(Job(row, str(self._data), str(folder), learner, ready_at)))

    def _order(self, row: Row, learner: int, order: object) -> None:
        self._launchers[row.site_of(learner)].order(json.dumps(order))

    def _result_of(self, learner: int, folder: Path) -> Tensor:
        path = folder / f"result-{learner}"
        self.wait_until(path.exists, "the final model")
        return torch.from_numpy(np.fromfile(path, np.float32))
