"""Runs functions as learners or islands on a device, each rank in a process of its own."""

import itertools
import json
import os
import sys
import tempfile
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from benchmarks.harness import device_rank, standin
from benchmarks.harness.process import SYNCHRONIZER, Process, wait_while_running
from benchmarks.harness.released import ROOT
from benchmarks.harness.standin.observations import HAZARD_LOG, check_hazards
from diloco_fleet.local.plan import free_ports


class Hub(Process):
    """A synchronizer. The settings are flags of ``serve``, and may name an address or a store."""

    def __init__(self, stack: ExitStack, stem: Path, **settings: object) -> None:
        self.address = settings.setdefault("address", f"127.0.0.1:{free_ports(0)[0]}")
        self.store = settings.setdefault("store", stem / "store")
        settings.setdefault("recipe", "fast")
        flags = [f"--{name.replace('_', '-')}={value}" for name, value in settings.items()]
        super().__init__(stack, [*SYNCHRONIZER, "serve", *flags], stem, cwd=stem.parent)


class Job:
    """The ranks that run one function."""

    def __init__(self, ranks: Sequence[Process], hazard_log: Path) -> None:
        self.ranks = ranks
        self._hazard_log = hazard_log

    def wait_until[T](self, condition: Callable[[], T | None], what: str = "a condition") -> T:
        """Polls a condition and returns its value. Raises WaitError if a rank fails first."""
        return wait_while_running(self.ranks, condition, what)

    def results(self) -> list[Any]:
        """Waits for each rank's result. Raises ClickException after a failure or a hazard."""
        self.wait_until(lambda: all(x.answers() for x in self.ranks), "the ranks' results")
        self.kill()
        check_hazards(self._hazard_log)
        return [x.answers()[0]["result"] for x in self.ranks]

    def kill(self) -> None:
        """Kills all ranks."""
        for rank in self.ranks:
            rank.kill()


class DeviceFleet:
    """Starts synchronizers and jobs.

    Args:
        stack: kills the processes when it closes.
        folder: takes logs and stores; by default one that the stack removes.
        device: "standin", or "cuda" or "cpu" for the machine's own.

    Attributes:
        device: the type of device that the jobs see.
    """

    def __init__(
        self, stack: ExitStack, folder: Path | None = None, device: str = "standin"
    ) -> None:
        self.folder = folder or Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.is_simulated = device == "standin"
        self.device = "cuda" if self.is_simulated else device
        self.hazard_log = self.folder / "hazards.txt"
        self._stack = stack
        self._numbers = itertools.count()
        if self.is_simulated:
            standin.build()

    def serve(self, **settings: object) -> Hub:
        """Starts a synchronizer, and does not wait for it."""
        return Hub(self._stack, self.folder / f"hub-{next(self._numbers)}", **settings)

    def start(
        self, function: Callable[..., object], *arguments: object, ranks: int = 0, device: str = ""
    ) -> Job:
        """Starts a function of a module's top level, which returns a JSON value.

        Args:
            function: runs on every rank.
            arguments: JSON values or paths.
            ranks: the size of a group with a device for each rank; 0 is one process without one.
            device: "npu" makes the stand-in another accelerator, and "cpu" leaves it out.
        """
        stem = self.folder / f"{function.__name__}-{next(self._numbers)}"
        order = {
            "module": sys.modules[function.__module__].__spec__.name,
            "function": function.__name__,
            "arguments": arguments,
            "device": device or self.device,
            "is_simulated": self.is_simulated,
            "ranks": ranks,
            "rendezvous": f"file://{stem}.rendezvous",
        }
        processes = [
            self._start_rank(Path(f"{stem}-rank-{rank}"), order | {"rank": rank})
            for rank in range(max(ranks, 1))
        ]
        return Job(processes, self.hazard_log)

    def run(
        self, function: Callable[..., object], *arguments: object, ranks: int = 0, device: str = ""
    ) -> list[Any]:
        """Starts a function as `start` does, and returns each rank's result."""
        return self.start(function, *arguments, ranks=ranks, device=device).results()

    def _start_rank(self, stem: Path, order: dict[str, object]) -> Process:
        order = order | {"answer": stem.with_suffix(".jsonl")}
        text = json.dumps(order, default=lambda path: {"$path": os.fspath(path)})
        path = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(ROOT)]))
        variables = {"PYTHONPATH": path, "GLOO_SOCKET_IFNAME": "lo"}
        variables |= dict.fromkeys(("RANK", "LOCAL_RANK", "WORLD_SIZE"))  # of a surrounding job
        if self.is_simulated:
            variables |= {HAZARD_LOG: str(self.hazard_log), "CUDA_VISIBLE_DEVICES": None}
        command = [sys.executable, "-uP", device_rank.__file__, text]
        return Process(self._stack, command, stem, variables, cwd=self.folder)
