"""The waits in the life of one ``diloco run`` with two learners, under the default settings."""

import itertools
import json
import os
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Collection, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from benchmarks.harness.journals import read_lines
from benchmarks.harness.process import DILOCO, Process, start_run
from benchmarks.waiting import limits
from benchmarks.waiting.limits import Wait
from diloco_fleet.report.records import last_round
from diloco_fleet.run_files import SYNCHRONIZER, RunFiles, read_fleet

ROWS: Final = (
    "start", "join", "checkpoint", "snapshot", "recovery", "stop", "export", "report", "restore",
)  # fmt: skip
LEARNERS: Final = ("learner-0", "learner-1")

_COPY_MODEL: Final = """
import os, sys
from safetensors.numpy import load_file, save_file
save_file(load_file(sys.argv[1]), sys.argv[2])
os.fsync(os.open(sys.argv[2], os.O_RDONLY))
"""
_PLOT_JOURNALS: Final = """
import json, pathlib, sys
from matplotlib.figure import Figure
files = pathlib.Path(sys.argv[1]).glob("*.jsonl")
times = [json.loads(line)["time"] for file in files for line in file.open()]
figure = Figure()
figure.subplots().plot(times)
figure.savefig(sys.argv[2])
"""


class Life:
    """A run, whose methods must be called in the order of `ROWS`.

    Args:
        stack: stops the run and removes its files.
        millions: the model's parameters.
    """

    def __init__(self, stack: ExitStack, millions: float) -> None:
        self._stack = stack
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self._files = RunFiles(self._folder / "run")
        self._size = f"{millions:g}M parameters"
        self._model_bytes = round(4e6 * millions)
        self._script = [sys.executable, "-m", "benchmarks.waiting.script", millions, self._folder]
        self._launcher: Process
        self._snapshot = ""

    def _time_answers(self, names: Collection[str], began: float, process: Process) -> float:
        """Waits until some scripts have answered since a time, and returns how long that took."""

        def last_time(name: str) -> float:
            lines = read_lines(self._folder / f"{name}.jsonl")
            return lines[-1]["time"] if lines else 0.0

        process.wait_until(lambda: min(map(last_time, names)) > began, "the scripts' answers")
        return max(map(last_time, names)) - began

    def _start_script(self, name: str, role: str, **variables: str) -> Process:
        variables["DILOCO_LEARNER_ID"] = name
        return Process(self._stack, [*self._script, role], self._folder / name, variables)

    def _time_bare(self, count: int) -> float:
        """Returns the time in which copies of the script reach their loop without this project."""
        began = time.time()
        scripts = [self._start_script(f"bare-{x}", "bare") for x in range(count)]
        for script in scripts:
            script.finish()
        return max(self._time_answers([x.name], began, x) for x in scripts)

    def _launch(self, *flags: str) -> float:
        began = time.time()
        arguments = map(str, [*flags, "--", *self._script, "train"])
        self._launcher = start_run(self._stack, self._files.root, *arguments)
        return self._time_answers(LEARNERS, began, self._launcher)

    def _await_rounds(self) -> None:
        """Waits for some rounds with both learners, and until nothing earlier is still going on."""
        began = time.time()

        def has_merged() -> bool:
            newest = last_round(self._files.metrics)
            return bool(newest and newest.time > began + 1 and len(newest.contributors) == 2)

        def is_calm() -> bool:
            lines = read_lines(self._files.metrics_of(SYNCHRONIZER), "snapshot_begun", "snapshot")
            return not lines or lines[-1]["kind"] == "snapshot"

        self._launcher.wait_until(has_merged, "a round of both learners")
        self._launcher.wait_until(is_calm, "the end of an automatic snapshot")

    def start(self) -> Wait:
        """Times ``diloco run`` until both learners may take their first step."""
        self._time_bare(1)  # It fills the page cache.
        limit_s = self._time_bare(2) + 2 * limits.time_transfer(self._model_bytes)
        seconds = self._launch("--learners=2", "--global-steps=0")
        self._await_rounds()
        return Wait(
            "start", self._size, seconds, limit_s, "both bare scripts, and the model on TCP twice"
        )

    def join(self) -> tuple[Wait, Wait]:
        """Times a third learner's join, and its checkpoint."""
        address = read_fleet(self._files.fleet).address
        script = self._start_script("third", "join", DILOCO_ADDRESS=address)
        script.finish()
        [got] = script.answers()
        transfer_s = limits.time_transfer(self._model_bytes)
        return (
            Wait("join", self._size, got["join_s"], transfer_s, "the model on TCP"),
            Wait(
                "checkpoint",
                self._size,
                got["checkpoint_s"],
                got["bare_s"],
                "a copy, and safetensors",
            ),
        )

    def snapshot(self) -> Wait:
        """Times ``diloco snapshot``."""
        self._await_rounds()
        seconds = limits.time_command(*DILOCO, "snapshot", self._files.root)
        snapshots = self._files.snapshots.glob("*/manifest.json")
        folder = max(snapshots, key=lambda x: x.stat().st_mtime).parent
        self._snapshot = folder.name
        limit_s = limits.time_write(limits.bytes_in(folder))
        return Wait("snapshot", self._size, seconds, limit_s, "its bytes to the disk")

    def recover(self) -> Wait:
        """Times a learner's return after SIGKILL."""
        limit_s = self._time_bare(1) + limits.time_transfer(3 * self._model_bytes)
        [pid] = (x.pid for x in read_fleet(self._files.fleet).processes if x.name == LEARNERS[1])
        assert pid is not None, "it is training"
        began = time.time()
        os.kill(pid, signal.SIGKILL)
        seconds = self._time_answers(LEARNERS[1:], began, self._launcher)
        self._await_rounds()
        return Wait(
            "recovery", self._size, seconds, limit_s, "the bare script, and its state on TCP"
        )

    def stop(self) -> Wait:
        """Times a clean stop, with its last checkpoints and its report."""
        began = time.time()
        seconds = limits.time_of(self._launcher.stop)
        files = (x for x in self._files.root.rglob("*") if x.is_file())
        written = {x.st_ino: x.st_size for x in map(Path.stat, files) if x.st_mtime > began}
        limit_s = limits.time_write(sum(written.values()))
        return Wait("stop", self._size, seconds, limit_s, "its bytes to the disk")

    def export(self) -> Wait:
        """Times ``diloco export`` of the stopped run."""
        out = self._folder / "model"
        seconds = limits.time_command(*DILOCO, "export", self._files.root, "--out", out)
        limit_s = limits.time_python(_COPY_MODEL, out / "model.safetensors", out / "copy")
        return Wait("export", self._size, seconds, limit_s, "a copy by safetensors")

    def restore(self) -> Wait:
        """Times ``diloco run --snapshot`` until both learners may take their first step."""
        limit_s = self._time_bare(2) + limits.time_read(self._files.snapshots / self._snapshot)
        seconds = self._launch("--resume", f"--snapshot={self._snapshot}")
        self._launcher.stop()
        return Wait(
            "restore", self._size, seconds, limit_s, "both bare scripts, and reading its files"
        )

    def report(self, num_lines: int) -> Wait:
        """Times ``diloco report`` on a copy of the run's journals that has about so many lines."""
        longer = RunFiles(self._folder / "longer")
        shutil.copytree(self._files.metrics, longer.metrics)
        shutil.copy(self._files.config, longer.config)
        lengthen(longer.metrics, num_lines)
        seconds = limits.time_command(*DILOCO, "report", longer.root)
        limit_s = limits.time_python(_PLOT_JOURNALS, longer.metrics, self._folder / "plot.png")
        return Wait("report", f"{num_lines:,} lines", seconds, limit_s, "json, and one plot")


def lengthen(metrics: Path, num_lines: int) -> None:
    """Appends later copies of the journals' steps and rounds, up to about so many lines."""
    journals = {x: read_lines(x, "step", "round") for x in metrics.glob("*.jsonl")}
    times = [x["time"] for lines in journals.values() for x in lines]
    span_s = max(times) - min(times)
    last = max(x["global_step"] for lines in journals.values() for x in lines)
    for path, lines in journals.items():
        with path.open("a") as file:
            for copy, line in itertools.product(range(1, num_lines // len(times)), lines):
                shift = copy * last
                later = line | {
                    "time": line["time"] + copy * span_s,
                    "global_step": line["global_step"] + shift,
                }
                if "applied" in line:
                    later["applied"] = [[*x[:2], x[2] + shift, *x[3:]] for x in line["applied"]]
                print(json.dumps(later), file=file)


def measure(rows: Collection[str], millions: float, num_lines: int) -> Iterator[Wait]:
    """Yields the waits of some rows, and of those that they build on."""
    with ExitStack() as stack:
        life = Life(stack, millions)
        yield life.start()
        if "join" in rows or "checkpoint" in rows:
            yield from life.join()
        if "snapshot" in rows or "restore" in rows:
            yield life.snapshot()
        if "recovery" in rows:
            yield life.recover()
        yield life.stop()
        if "export" in rows:
            yield life.export()
        if "report" in rows:
            yield life.report(num_lines)
        if "restore" in rows:
            yield life.restore()
