"""A mixture of experts and a vision model through all that a run offers, on real processes.

Each trains with two learners of which one is killed and recovers from the other, is replayed from
its tape, goes back to a snapshot and ends again. Exit code 1 if anything is not as promised.

    make proof-models
"""

import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from benchmarks.harness.churned_fleet import run_fleet
from benchmarks.harness.process import DILOCO
from decoupled_diloco.errors import EXIT_USAGE
from diloco_fleet.report.records import read_metrics
from diloco_fleet.run_files import RunFiles

CASES = (("moe-micro", "muon", "shards"), ("vit-micro", "adamw", "leases"))
FIGURES = (
    *("evaluation_loss_before", "evaluation_loss_after", "evaluation_accuracy"),
    *("participation", "measured_h"),
)


def checks(files: RunFiles, preset: str, optimizer: str, mode: str) -> Iterator[tuple[str, bool]]:
    """Each guarantee, and whether it holds."""

    def diloco(*words: str) -> subprocess.CompletedProcess[str]:
        command = [*DILOCO, *words, str(files.root)]
        return subprocess.run(command, capture_output=True, text=True, check=False, timeout=900)

    run = {"num_learners": 2, "total_global_steps": 300, "num_fragments": 8, "sync_interval": 8}
    trainer = {"sequence_length": 16, "batch_size": 16, "learning_rate": 0.01}
    settings = {
        "run": run | {"snapshot_every": 270, "data_mode": mode},
        "trainer": trainer | {"preset": preset, "inner_optimizer": optimizer},
        "fleet": {"pace": 0.15, "device": "cpu", "evaluate_every": 300},
    }
    run_fleet(files, settings, kills=[20], seed=0)
    report = json.loads((files.root / "report.json").read_text(encoding="utf-8"))
    print("  " + ", ".join(f"{x} {report[x]:.3f}" for x in FIGURES if report[x] is not None))
    yield "the loss falls by 40 %", report[FIGURES[1]] < 0.6 * report[FIGURES[0]]
    logs = "".join(x.read_text() for x in files.logs.glob("learner-*.log"))
    is_back = report["restarts"] == 1 and "has the inner state of" in logs
    yield "the killed learner has its peer's optimizer state", is_back
    yield "the replay is bit-identical", "bit-identical" in diloco("replay").stdout
    said = diloco("generate", "--run-dir")
    if preset.startswith("vit"):
        yield "generate is refused", said.returncode == EXIT_USAGE and "images" in said.stderr
    else:
        yield "the exported model writes text", said.stdout.startswith("The ")
    ended = diloco("run", "--resume", "--snapshot", "latest", "--run-dir").returncode == 0
    metrics = read_metrics(files.metrics)
    resumed = all(metrics.marks_of(f"learner-{i}", "resumed") for i in range(2))
    yield "both go on from their parts of a snapshot, to the end", ended and resumed


def main() -> None:
    is_fine = True
    for case in CASES:
        print(", ".join(case))
        with tempfile.TemporaryDirectory(prefix="proof-models-") as folder:
            for what, holds in checks(RunFiles(Path(folder)), *case):
                print(f"  {what}: {'yes' if holds else 'NO'}")
                is_fine &= holds
    sys.exit(0 if is_fine else 1)


if __name__ == "__main__":
    main()
