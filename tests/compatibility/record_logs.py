"""Records files in store format 2, which keeps fragments as checkpoints and logs.

    .venv/bin/python -m tests.compatibility.record_logs

The files must open with every later version, so run it only to add to them.
"""

import contextlib
import json
import platform
import shutil
import tempfile
import time
from pathlib import Path

import torch
from safetensors.torch import save_file

from learner_client import Learner
from tests.compatibility import stored
from tests.compatibility.versions import ROOT, TODAY
from tests.support.learner.published_kit import StoredRun, synchronizer, tied_model

LOGGED = Path(__file__).with_name("format-2")
_SETTINGS = """\
[run]
num_learners = 2
num_fragments = 4
sync_interval = 4
total_global_steps = 8
heartbeat_timeout_s = 30.0
push_floor_s = 20.0
[trainer]
preset = "micro"
sequence_length = 16
batch_size = 2
[fleet]
data = ["LICENSE"]
device = "cpu"
pace = 0.1
evaluate_every = 1000
"""


def vector_digests(states) -> dict[str, str]:
    """Hashes the published copy, the residual and the momentum of every fragment."""
    return stored.digests(
        {f"{name}.{p}": x for p, state in states.items() for name, x in state.named().items()}
    )


def record_store(folder: Path) -> dict[str, object]:
    """The snapshot starts from the seed; the store also has a checkpoint with all three vectors."""
    run = StoredRun(folder / "store", tied_model(), num_fragments=2, checkpoint_every=6)
    readings = {}
    with contextlib.closing(run.store):
        for name, num_rounds in (("snapshot", 5), ("store", 7)):
            run.advance(num_rounds)
            readings[name] = {
                "global_step": run.record.global_step,
                "weights": stored.digests(run.model.state_dict()),
                "vectors": vector_digests(run.states),
            }
            if name == "snapshot":
                run.snapshot()
    return readings


def _record_learner() -> dict[str, object]:
    model = tied_model()
    with (
        synchronizer(total_global_steps=6) as fleet,
        Learner(model, address=fleet.address, learner_id="a") as learner,
    ):
        while not learner.finished:
            model.scale.data += 0.125
            learner.step(num_tokens=1)
            time.sleep(0.002)  # stands in for the work of an inner step
        learner.adopt_published()
        save_file(learner.state_dict(), LOGGED / "learner.safetensors")
        versions = fleet.store.cut().record.versions
        return {"local_step": learner.local_step, "digests": [x.digest.hex() for x in versions]}


def _record_tape(folder: Path) -> str:
    shutil.copy(ROOT / "LICENSE", folder)
    (folder / "fleet.toml").write_text(_SETTINGS)
    where = ("--run-dir", "run", "--config", "fleet.toml")
    TODAY.run("diloco_fleet.cli", "run", *where, folder=folder)
    for name in ("data", "store/tape"):
        shutil.copytree(folder / "run" / name, LOGGED / "taped" / name)
    shutil.copy(folder / "run/config.toml", LOGGED / "taped")
    return stored.replay_hash(TODAY, folder / "run")


def main() -> None:
    shutil.rmtree(LOGGED, ignore_errors=True)
    with tempfile.TemporaryDirectory() as folder:
        readings = {
            "platform": [platform.machine(), torch.__version__],
            **record_store(LOGGED),
            "learner": _record_learner(),
            "replay": _record_tape(Path(folder)),
        }
    (LOGGED / "readings.json").write_text(json.dumps(readings, indent=1) + "\n")


if __name__ == "__main__":
    main()
