"""A user's script keeps its optimizer state, bit for bit, through a kill, a stop and a restore."""

import os
import shutil
import signal
import sys
from contextlib import closing
from pathlib import Path

import pytest

from benchmarks.harness.polling import wait_for
from decoupled_diloco.errors import EXIT_TERMINATED
from diloco_fleet.run_files import read_fleet
from tests.support.deploy.readme_image import readme_script
from tests.support.fleet import optimizer_probe
from tests.support.fleet.harness import Fleet, diloco, read_lines
from tests.support.fleet.island_script import ISLAND
from tests.support.object_storage import BUCKET

pytestmark = [
    pytest.mark.release,
    pytest.mark.skipif(shutil.which("weed") is None, reason="needs weed of SeaweedFS"),
    pytest.mark.usefixtures("filesystem"),
]

SETTINGS = """
run = {recipe = "fast", sync_interval = 6, total_global_steps = 0}
fleet = {device = "cpu", pace = 0.05}
"""
TORCHRUN = ("-m", "torch.distributed.run", "--nproc-per-node=2")


class History:
    """The optimizer states that `optimizer_probe` has recorded in a fleet."""

    def __init__(self, folder: Path, fleet: Fleet) -> None:
        self._folder, self._fleet = folder, fleet

    def starts(self, learner: int, rank: int = 0) -> list[list[str]]:
        """The states of each process that a rank has had, oldest first."""
        paths = sorted(self._folder.glob(f"learner-{learner}.{rank}.*"))
        return [path.read_text().splitlines() for path in paths]

    def wait_training(self, *num_starts: int) -> None:
        """Waits until each learner has had so many starts, and 30 steps in the last."""

        def is_training(learner: int) -> bool:
            assert not self._fleet.ended()
            starts = self.starts(learner)
            return len(starts) == num_starts[learner] and len(starts[-1]) > 30

        wait_for(lambda: all(map(is_training, range(len(num_starts)))), "training learners")

    def source(self, learner: int) -> str:
        """Where a learner says that its latest state came from."""
        lines = read_lines(self._fleet.files.metrics_of(f"learner-{learner}"))
        return [x["source"] for x in lines if x["kind"] == "recovered"][-1]

    def assert_kept(self, learner: int, num_ranks: int, *, own: slice) -> None:
        """Every rank began with a state of the peer, or with one of its last process in ``own``."""
        for rank in range(num_ranks):
            *_, before, now = self.starts(learner, rank)
            is_from_peer = self.source(learner) == "peer"
            expected = self.starts(1 - learner, rank)[-1] if is_from_peer else before[own]
            assert now[0] in expected
            assert not now[0].startswith("0 ")


def stop(fleet: Fleet) -> None:
    fleet.interrupt()
    assert fleet.wait() == EXIT_TERMINATED, fleet.text()


@pytest.mark.parametrize(("name", "num_learners", "num_ranks"), [("readme", 2, 1), ("fsdp2", 1, 2)])
def test_a_kill_a_stop_and_a_restore_keep_the_state(tmp_path, name, num_learners, num_ranks):
    script, learners = tmp_path / "train.py", range(num_learners)
    script.write_text(readme_script() if name == "readme" else ISLAND)
    launcher = (sys.executable, *(TORCHRUN if num_ranks > 1 else ()))
    arguments = (f"--name={name}", f"--learners={num_learners}", f"--snapshots={BUCKET / name}")
    arguments += (f"--checkpoint-every-s={3600 if num_learners > 1 else 0.5}",)
    arguments += ("--", *launcher, optimizer_probe.__file__, str(tmp_path), str(script))
    with closing(Fleet(tmp_path, *arguments, settings=SETTINGS)) as fleet:
        history = History(tmp_path, fleet)
        history.wait_training(*(1, 1)[:num_learners])
        if num_learners == 1:
            wait_for((fleet.files.checkpoints / "learner-0.safetensors").exists, "a checkpoint")

        pids = {x.name: x.pid for x in read_fleet(fleet.files.fleet).processes}
        os.kill(pids["learner-0"], signal.SIGKILL)
        history.wait_training(*(2, 1)[:num_learners])
        assert history.source(0) == ("peer" if num_learners > 1 else "checkpoint")
        history.assert_kept(0, num_ranks, own=slice(None))

        stop(fleet)
        fleet.start("--resume")
        history.wait_training(*(3, 2)[:num_learners])
        assert "checkpoint" in map(history.source, learners)
        for learner in learners:
            history.assert_kept(learner, num_ranks, own=slice(-1, None))

        first = [len(history.starts(x)[-1]) - 1 for x in learners]
        taken = diloco("snapshot", f"--run-dir={fleet.files.root}")
        assert taken.returncode == 0, taken.stderr
        last = [len(history.starts(x)[-1]) for x in learners]
        fleet.kill_everything()
        fleet.files.root.rename(tmp_path / "lost")
        fleet.start(f"--config={tmp_path / 'fleet.toml'}", "--snapshot=latest", *arguments)
        history.wait_training(*(4, 3)[:num_learners])
        for learner in learners:
            assert history.source(learner) == "snapshot"
            history.assert_kept(learner, num_ranks, own=slice(first[learner], last[learner]))
        stop(fleet)
