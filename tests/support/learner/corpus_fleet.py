"""A fleet of the shipped trainer on an indexed corpus, started by hand."""

import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from benchmarks.harness.process import DILOCO, SYNCHRONIZER, Process
from diloco_fleet.local.plan import free_ports


def prepare(run: Path, source: str, num_learners: int) -> None:
    """Prepares a run of the default model on an indexed corpus."""
    command = [
        *DILOCO,
        "prepare",
        f"--run-dir={run}",
        f"--data={source}",
        "--corpus-format=indexed",
    ]
    variables = {"DILOCO_NUM_LEARNERS": str(num_learners), "DILOCO_SEQUENCE_LENGTH": "32"}
    with ExitStack() as stack:
        Process(stack, command, run, variables).finish()


def start_fleet(stack: ExitStack, run: Path, num_learners: int, *flags: str) -> list[Process]:
    """Starts a synchronizer on a new store, and learners with these flags; returns the learners."""
    folder, address = Path(tempfile.mkdtemp(dir=run)), f"--address=127.0.0.1:{free_ports(0)[0]}"
    settings = [f"--config={run}/synchronizer.toml", f"--trainer-json-file={run}/trainer.json"]
    serve = [*SYNCHRONIZER, "serve", address, f"--store={folder}/store", *settings]
    Process(stack, serve, folder / "synchronizer")
    train = [sys.executable, "-m", "learner_client.cli", "train", address, f"--run-dir={run}"]
    return [
        Process(stack, [*train, f"--learner-id={x.name}", f"--journal={x}.jsonl", *flags], x)
        for x in (folder / f"learner-{number}" for number in range(num_learners))
    ]


def losses_of(learner: Process) -> list[float]:
    """Returns the loss of each inner step so far."""
    return [x["loss"] for x in learner.answers() if "step_s" in x]
