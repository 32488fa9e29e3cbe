"""Two sites and their link, on which one row after another runs."""

from __future__ import annotations

import itertools
import json
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch

from benchmarks.harness.lockstep_fleet import LockstepFleet
from benchmarks.harness.process import SYNCHRONIZER, Process
from benchmarks.harness.process_set import ProcessSet
from benchmarks.paper.fused_step import FusedTrainee
from benchmarks.peers.job import PORT
from benchmarks.peers.network import HUB, TwoSites
from benchmarks.training import plan
from benchmarks.training.curve import Sample, losses
from benchmarks.training.plan import Event, Row
from benchmarks.training.site import SAMPLE_PERIOD, Job
from diloco_fleet.replay.stats import stats_of
from learner_client.train.setup import Setup
from synchronizer_server.tape.reader import Tape

_SITES: Final = (0, 1)
_NICENESS: Final = "-15"
_BURST_BYTES: Final = 3200
"""Two packets. A larger bucket would let a whole fragment pass at once."""


def synchronizer_flags(row: Row, store: Path) -> list[str]:
    """Returns all flags of our hub."""
    settings = row.run_settings() | {
        "address": f"{HUB}:{PORT}",
        "store": store,
        "heartbeat_interval_s": row.step_s,
        "heartbeat_timeout_s": plan.TIMEOUT * row.step_s,
        "push_floor_s": plan.TIMEOUT * row.step_s,
    }
    return ["--insecure", *(f"--{k.replace('_', '-')}={v}" for k, v in settings.items())]


def _single_job(row: Row, setup: Setup) -> Iterator[Sample]:
    batch = row.batch(0) + row.batch(1) * (row.system != plan.ALONE)
    trainee = FusedTrainee(replace(setup, trainer=replace(setup.trainer, batch_size=batch)))
    for count in itertools.count(1):
        trainee.step((count - 1) * row.duration(0))
        if count % SAMPLE_PERIOD == 0:
            yield count * row.duration(0), trainee.weights.clone()


def _lockstep(setup: Setup) -> Iterator[Sample]:
    fleet = LockstepFleet(setup)
    while True:
        fleet.run_rounds(SAMPLE_PERIOD)
        yield fleet.local_step, fleet.members["learner-0"].trainee.weights.clone()


class Testbed(ProcessSet):
    """The hub and site 0 are on one side of the link, and site 1 is on the other.

    Args:
        stack: ends everything when it closes.
        data: the folder of the corpus.
        torchft: its virtual environment.
    """

    def __init__(self, stack: ExitStack, data: Path, torchft: Path) -> None:
        super().__init__(stack, variables={"OMP_NUM_THREADS": "1", "no_proxy": "*"})
        self._data, self._torchft = data, torchft
        self._network = TwoSites(stack, workers=2, far_workers=1)
        command = [sys.executable, "-m", "benchmarks.training.launcher", torchft]
        self._launchers = [
            self.start(f"site-{site}", [*host.enter, *command])
            for site, host in enumerate(self._network.workers)
        ]

    def start(self, name: str, command: Sequence[object], **variables: str | None) -> Process:
        """Starts a process at a high priority, so that the evaluation does not delay it."""
        process = super().start(name, ["nice", "-n", _NICENESS, *command], **variables)
        with suppress(OSError):  # Some kernels share the processor equally among sessions.
            Path(f"/proc/{process.pid}/autogroup").write_text(_NICENESS)
        return process

    def run(self, row: Row, *, period: int, limit: int, target: float = 0.0) -> dict[str, Any]:
        """Trains to the target or the time limit. Returns the ``curve``, with a point per period.

        A paced row also returns the share of the time that each site trained, and the bits per
        parameter and step that crossed the link in the busier direction.
        """
        setup, curve = row.setup(self._data), []
        size = sum(x.numel() for x in setup.build_model().parameters())
        with ExitStack() as stack:
            # An fsync would take 160 times too long at this scale, so the files lie in memory.
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm")))
            if row.step_s or row.system == plan.TORCHFT:
                self._begin(stack, row, folder, size)
                samples = self._samples(folder)
            else:
                samples = _lockstep(setup) if row.system in plan.OURS else _single_job(row, setup)
            began, before = time.monotonic(), self._network.bytes_across()
            for now, loss in losses(setup, samples, period):
                curve.append((now, loss))
                if now >= limit or loss <= target:
                    break
            result: dict[str, Any] = {"curve": curve}
            if row.step_s:
                elapsed = (time.monotonic() - began) / row.step_s
                sent = int(np.subtract(self._network.bytes_across(), before).max())
                counts = [(folder / f"steps-{x}").stat().st_size * row.duration(x) for x in _SITES]
                result["busy"] = [round(x / elapsed, 3) for x in counts]
                result["bits"] = round(8 * sent / size / elapsed, 2)
                if row.system in plan.OURS:
                    stats = stats_of(Tape(folder / "store"))
                    result |= {"participation": stats.participation, "h": stats.measured_h}
            return result

    def _begin(self, stack: ExitStack, row: Row, folder: Path, size: int) -> None:
        """Starts the row's processes, and its clock once both sites have joined."""
        bits = plan.LINK_BITS * plan.LINK_FACTORS.get(row.system, 1) * size
        self._network.shape(bits / row.step_s / 1e6 if row.step_s else 0, burst_bytes=_BURST_BYTES)
        if command := self._hub_command(row, folder):
            self.start("hub", [*self._network.hub.enter, *command])
            stack.callback(self.kill, "hub")
            listeners = [*self._network.hub.enter, "ss", "-Hltn", f"sport = {PORT}"]
            self.wait_until(lambda: subprocess.check_output(listeners), "the hub")
        (folder / "began").touch()
        self._carry_out(Event(0, _SITES, is_start=True), row, folder)
        stack.callback(self._end, row, folder)
        self.wait_until(lambda: all((folder / f"steps-{x}").exists() for x in _SITES), "the sites")
        began, has_ended = time.monotonic(), threading.Event()
        (folder / "began").write_text(str(began))

        def preempt() -> None:
            for event in plan.preemptions(row.system):
                if has_ended.wait(began + event.time * row.step_s - time.monotonic()):
                    return
                self._carry_out(event, row, folder)

        if row.situation == plan.PREEMPTED:
            thread = threading.Thread(target=preempt)
            thread.start()
            stack.callback(thread.join)
            stack.callback(has_ended.set)

    def _end(self, row: Row, folder: Path) -> None:
        self._carry_out(Event(0, _SITES, is_start=False), row, folder)
        self.wait_until_idle(self._launchers)

    def _hub_command(self, row: Row, folder: Path) -> list[object]:
        if row.system in plan.DATA_PARALLEL:
            return []
        if row.system in plan.OURS:
            return [*SYNCHRONIZER, "serve", *synchronizer_flags(row, folder / "store")]
        timeout_ms = round(1000 * plan.TIMEOUT * (row.step_s or 1))
        return [
            self._torchft / "bin/torchft_lighthouse",
            *(f"--bind={HUB}:{PORT}", "--min_replicas=1", "--quorum_tick_ms=5"),
            *(f"--join_timeout_ms={timeout_ms}", f"--heartbeat_timeout_ms={timeout_ms}"),
        ]

    def _carry_out(self, event: Event, row: Row, folder: Path) -> None:
        ready_at = event.time + plan.START_UP if event.time else 0
        for site in event.sites:
            job = Job(row, str(self._data), str(folder), site, len(event.sites), ready_at)
            self._launchers[site].order(json.dumps(asdict(job)) if event.is_start else "")

    def _samples(self, folder: Path) -> Iterator[Sample]:
        for number in itertools.count():
            path = folder / f"sample-{number}"
            self.wait_until(path.exists, "the first site's next steps")
            self.check()
            values = torch.from_numpy(np.fromfile(path, np.float32))
            yield float(values[0]), values[1:]
