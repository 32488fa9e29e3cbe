"""`diloco` as installed beside this Python, started in a folder as a user starts it."""

import contextlib
import math
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from benchmarks.harness.polling import wait_for
from benchmarks.harness.process import Process, environment
from diloco_fleet.run_files import RunFiles
from tests.support.fleet.view import FleetView, pids_naming

EXAMPLES = Path(__file__).parents[2] / "examples"


class Launched(FleetView):
    """The run in ``folder/run``."""

    def __init__(self, folder: Path, **variables: str) -> None:
        super().__init__(RunFiles(folder / "run"), standby=False)
        self._folder = folder
        self._variables = variables

    def call(self, *command: object) -> str:
        """Runs a program to a good end, and returns its output."""
        return subprocess.check_output(
            list(map(str, command)), text=True, cwd=self._folder, env=environment(self._variables)
        )

    def running(self, *arguments: object) -> contextlib.AbstractContextManager[Process]:
        return self.started("diloco", "run", "--run-dir", self.files.root, *arguments)

    @contextlib.contextmanager
    def started(self, *command: object) -> Iterator[Process]:
        with contextlib.ExitStack() as stack:
            stem = self._folder / "launcher"
            self._launcher = Process(stack, command, stem, self._variables, cwd=self._folder)
            try:
                yield self._launcher
            finally:
                self._launcher.stop()
                sys.stdout.write(self._launcher.output())  # pytest shows it if the test fails.
                self._launcher.log.unlink()

    def ended(self) -> str:
        return "" if self._launcher.poll() is None else "diloco run has ended"

    def pids(self) -> set[int]:
        """The learners do not name the run directory, but work in its parent."""
        return set(pids_naming(str(self.files.root.parent)))

    def wait_for_global_step(self, number: int) -> None:
        """Waits as long as the test may take, because these trainers start slowly."""
        wait_for(lambda: self.global_step() >= number, timeout_s=math.inf, ended=self.ended)

    def restarts(self) -> dict[str, int]:
        return {x.name: x.restarts for x in self.state().processes if x.restarts}

    def warnings(self) -> set[str]:
        """The reason codes of the fleet's warnings."""
        return {x["reason"] for x in self.synchronizer_lines("warning")}

    def assert_runs_the_wheel(self) -> None:
        origin = self.call("python", "-c", "import learner_client as x; print(x.__file__)")
        assert Path(origin).is_relative_to(sys.prefix), "run `make test-trainers`"
