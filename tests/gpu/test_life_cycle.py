"""A learner or island on a device goes through everything that a long run brings."""

import subprocess
import tempfile
from pathlib import Path

import pytest
from safetensors.torch import load_file

from benchmarks.harness.process import SYNCHRONIZER
from tests.gpu.recorded_loop import train
from tests.gpu.setups import SETUPS
from tests.support.fleet.view import read_lines
from tests.support.learner.published_kit import run_export
from tests.support.tiers import for_release

pytestmark = [pytest.mark.integration, pytest.mark.timeout(900)]

SETTINGS = {
    "run_id": "life",
    "num_learners": 2,
    "startup_wait_s": 0,
    "sync_interval": 4,
    "num_fragments": 4,
    "snapshot_every": 8,
    "keep_snapshots": 1000,
}


class Run:
    def __init__(self, fleet, setup: str, device: str) -> None:
        self.fleet = fleet
        self.setup = setup
        self.device = device
        self.snapshots = fleet.folder / "snapshots"
        self.hub = fleet.serve(snapshots=self.snapshots, **SETTINGS)

    def serve_again(self, **settings) -> None:
        same = {"address": self.hub.address, "store": self.hub.store, "snapshots": self.snapshots}
        self.hub = self.fleet.serve(**same, **SETTINGS, **settings)

    def snapshot_with(self, learner_id: str) -> str | None:
        complete = (x.parent for x in self.snapshots.glob("*/manifest.json"))
        return next((x.name for x in complete if any(x.rglob(f"{learner_id}.safetensors"))), None)


class Member:
    """One start of a learner or island."""

    def __init__(self, run: Run, learner_id: str, **options) -> None:
        self._control = Path(tempfile.mkdtemp(dir=run.fleet.folder))
        self.checkpoints = run.fleet.folder / learner_id
        options |= {"address": run.hub.address, "learner_id": learner_id}
        options |= {"checkpoints": self.checkpoints, "snapshots": run.snapshots}
        arguments = run.setup, run.device, self._control, options
        ranks = SETUPS[run.setup].ranks
        self.job = run.fleet.start(train, *arguments, ranks=ranks, device=run.device)

    def steps(self) -> list[dict]:
        return read_lines(self._control / "steps")

    def train_rounds(self, count: int) -> None:
        last = self.job.wait_until(self.steps, "a step")[-1]["global_step"] + count
        self.job.wait_until(lambda: self.steps()[-1]["global_step"] >= last, "further rounds")

    def stop(self) -> list[dict]:
        (self._control / "stop").touch()
        return self.job.results()

    def crash(self) -> list[dict]:
        (self._control / "crash").touch()
        return self.stop()


def restored_step(ranks: list[dict], source: str, origins: list[dict]) -> int:
    """The step of ``origins`` whose state all ranks began with, each tensor on its device."""
    steps = set()
    for rank, origin in zip(ranks, origins, strict=True):
        assert rank["source"] == source
        assert rank["history"][0] in origin["history"][1:], "the state is that of no step"
        steps.add(origin["history"].index(rank["history"][0]))
    assert len(steps) == 1, "the ranks have the states of different steps"
    return steps.pop()


def outlast_an_outage(run: Run, member: Member) -> None:
    run.hub.kill()
    member.job.wait_until(
        lambda: not any(x["online"] for x in member.steps()[-12:]), "offline steps"
    )
    run.serve_again()
    member.train_rounds(8)


def finish_from_snapshot(run: Run, name: str) -> list[dict]:
    run.hub.kill()
    flags = f"--store={run.hub.store}", f"--snapshots={run.snapshots}", f"--snapshot={name}"
    subprocess.run([*SYNCHRONIZER, "restore", f"--run-id={SETTINGS['run_id']}", *flags], check=True)
    run.serve_again(total_global_steps=int(name.partition(".")[2]) + 20)
    return Member(run, "a").job.results()


def check_life_cycle(run: Run) -> None:
    member = Member(run, "a")
    snapshot = member.job.wait_until(lambda: run.snapshot_with("a"), "a snapshot")
    member.train_rounds(2)
    first = member.stop()

    (checkpoint,) = member.checkpoints.rglob("a.safetensors")
    written_at = checkpoint.stat().st_mtime_ns
    member = Member(run, "a", checkpoint_every_s=1)
    member.train_rounds(4)
    newcomer = Member(run, "b")
    newcomer.train_rounds(2)
    joined = newcomer.stop()
    outlast_an_outage(run, member)
    member.job.wait_until(lambda: checkpoint.stat().st_mtime_ns > written_at, "a checkpoint")
    second = member.crash()
    assert restored_step(second, "checkpoint", first) == len(first[0]["losses"])
    assert [x["first_generator"] for x in second] == [x["last_generator"] for x in first]
    assert restored_step(joined, "peer", second)
    assert restored_step(Member(run, "a").stop(), "checkpoint", second)

    last = finish_from_snapshot(run, snapshot)
    assert restored_step(last, "snapshot", first) < len(first[0]["losses"])
    run_export(run.hub.store, run.fleet.folder / "export")
    exported = load_file(run.fleet.folder / "export/model.safetensors")
    for rank in last:
        assert rank["weights"] == {name: exported[name].tolist() for name in rank["weights"]}
        assert rank["losses"][-1] < 0.8 * first[0]["losses"][0]


@pytest.mark.parametrize("setup", ["fsdp2", *for_release(*(x for x in SETUPS if x != "fsdp2"))])
def test_restart_peer_recovery_outage_snapshot_and_export(on_device, setup):
    check_life_cycle(Run(on_device, setup, on_device.device))


@pytest.mark.parametrize("setup", for_release("own-stream", "fsdp2"))
def test_the_same_on_another_accelerator(on_standin, setup):
    check_life_cycle(Run(on_standin, setup, "npu"))
