"""Checks the files that a learner leaves after its container was restarted once."""

from pathlib import Path

from benchmarks.harness.journals import read_lines
from learner_client import load_training_state


def assert_kept_optimizer_state(journal: Path, checkpoint: Path) -> None:
    """The learner's last optimizer has taken more steps than its last process."""
    lines = read_lines(journal)
    _, restart = (index for index, x in enumerate(lines) if x["kind"] == "recovered")
    assert lines[restart]["source"] in {"checkpoint", "peer"}
    inner = load_training_state(checkpoint).inner
    [num_steps] = {int(value) for name, value in inner.items() if name.endswith("step")}
    assert num_steps > sum(x["kind"] == "step" for x in lines[restart:]) > 0
