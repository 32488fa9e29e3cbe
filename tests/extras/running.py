"""A running synchronizer, and helpers to start programs that join it."""

import contextlib
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass

import torch

from benchmarks.harness.polling import wait_for
from diloco_fleet.admin.operator_client import OperatorClient


@dataclass
class Run:
    address: str
    operator: OperatorClient

    def row(self, learner_id: str = "a"):
        return next(x for x in self.operator.status().learners if x.learner_id == learner_id)

    def left(self, learner_id: str = "a"):
        """The learner's status row, after it has left."""
        wait_for(lambda: self.row(learner_id).state == "left")
        return self.row(learner_id)


@contextlib.contextmanager
def python(command: list, **options) -> Iterator[subprocess.Popen]:
    """A Python that runs for as long as it is needed."""
    with subprocess.Popen([sys.executable, *command], **options) as process:
        try:
            yield process
        finally:
            process.terminate()


def pythons(*commands: list) -> None:
    """Runs Pythons side by side, to a good end."""
    with contextlib.ExitStack() as stack:
        processes = [stack.enter_context(python(command)) for command in commands]
        wait_for(
            lambda: None not in (codes := [p.poll() for p in processes]) or any(codes),
            timeout_s=280,
        )
        assert [p.returncode for p in processes] == [0] * len(commands)


def assert_same(ours, theirs) -> None:
    torch.testing.assert_close(ours, theirs, rtol=0, atol=0)
