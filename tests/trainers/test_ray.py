"""Sites as Ray Train jobs. Ray starts only through the fixture, which cuts it off the network."""

import contextlib
import json
import os
import signal
import tempfile
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from benchmarks.harness.journals import read_lines
from benchmarks.harness.polling import wait_for
from decoupled_diloco.errors import EXIT_USAGE
from examples.common import text_files
from learner_client import load_training_state
from tests.trainers.isolated import Isolated
from tests.trainers.launched import EXAMPLES

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]

HEAD, HUB = "127.0.0.1:6379", "127.0.0.1:7000"
FILE_ROWS, NUM_SAMPLES, SYNC_INTERVAL, OVERLAP = 101, 128 * 101, 8, 2
# With a quorum of one, a step that outlasts the grace window would cost its site a round's samples.
MARKING_RUN = (
    "--learners=2", "--quorum=2", "--global-steps=0", "--pace=0.2", "--recipe=fast",
    "--outer-optimizer=sgd", "--merge=average", "--codec-up=fp32", "--codec-down=fp32",
    "--num-fragments=4", f"--sync-interval={SYNC_INTERVAL}", "--recover=checkpoint",
    "--checkpoint-every-s=3", f"--overlap={OVERLAP}",
)  # fmt: skip


@pytest.fixture
def fleet(tmp_path, monkeypatch):
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    with contextlib.ExitStack() as stack:
        fleet = Isolated(
            stack,
            tmp_path,
            # The paths of Ray's sockets would be too long in tmp_path.
            RAY_TMPDIR=stack.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)),
            HOME=str(tmp_path),
            RAY_USAGE_STATS_ENABLED="0",
            RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S="20",
            # With so few CPUs, Ray would keep ending one site's idle workers to start the other's.
            RAY_idle_worker_killing_time_threshold_ms="900000",
            RAY_num_workers_soft_limit="16",
            RAY_DATA_DISABLE_PROGRESS_BARS="1",
            GLOO_SOCKET_IFNAME="lo",
        )
        fleet.assert_runs_the_wheel()
        yield fleet


def start_node(fleet: Isolated, name: str, site: str, *flags: str):
    """Starts a node for a site's workers. It knows nothing of the run."""
    resources = f"--resources={json.dumps({site: 2})}", f"--object-store-memory={200 << 20}"
    ports = "--min-worker-port=0", "--max-worker-port=0"
    node = fleet.beside(name, "ray", "start", "--block", *resources, *ports, *flags)
    node.wait_until(lambda: "Ray runtime started" in node.output(), f"the node {name}")
    return node


class Generation:
    """The logs of the two workers that a site has between two restarts."""

    def __init__(self, folder: Path, site: int, number: int) -> None:
        self.number = number
        self._logs = [folder / f"learner-{site}.{number}.{rank}.jsonl" for rank in (0, 1)]

    def start(self, rank: int = 0) -> dict:
        return read_lines(self._logs[rank])[0]

    def samples(self, rank: int) -> list[int]:
        return [x for line in read_lines(self._logs[rank])[1:] for x in line["samples"]]

    def num_steps(self) -> int:
        return len(self.samples(0)) // 2

    def optimizer_steps_at_end(self) -> int:
        return self.start()["optimizer_steps"] + self.num_steps()


def assert_whole_files(samples: list[int]) -> None:
    """Each file is read once, from its first row to its last."""
    files = dict.fromkeys(x // FILE_ROWS for x in samples)
    rows = [file * FILE_ROWS + row for file in files for row in range(FILE_ROWS)]
    assert samples == rows[: len(samples)]


def test_each_sample_is_in_the_model_once_after_a_kill_a_preemption_and_a_stop(fleet, tmp_path):
    for first in range(0, NUM_SAMPLES, FILE_ROWS):
        lines = map(str, range(first, first + FILE_ROWS))
        (tmp_path / f"{first:05}.txt").write_text("\n".join(lines))
    fleet.call("ray", "get-auth-token", "--generate")  # It goes into the HOME of this test.
    start_node(fleet, "head", "learner-0", "--head", "--num-cpus=2", "--include-dashboard=false")
    spot = start_node(fleet, "spot", "learner-1", f"--address={HEAD}", "--num-cpus=0")
    steady = Generation(tmp_path, 0, 0)
    killed, preempted, last = (Generation(tmp_path, 1, number) for number in range(3))
    script = Path(__file__).with_name("ray_marking.py")
    with fleet.running(*MARKING_RUN, "--", "python", script, NUM_SAMPLES) as run:
        run.wait_until(lambda: killed.num_steps() > 60 and steady.num_steps(), "both sites")
        # Merging begins only once both sites train, and an earlier kill would lose all those steps.
        run.wait_until(lambda: fleet.global_step() >= 8, "two syncs")
        os.kill(killed.start(rank=1)["pid"], signal.SIGKILL)  # This uses up the FailureConfig.
        run.wait_until(lambda: preempted.num_steps() > 40, "the workers after the kill")
        spot.stop()
        start_node(fleet, "new-spot", "learner-1", f"--address={HEAD}", "--num-cpus=0")
        run.wait_until(lambda: last.num_steps() > 60, "the workers after the preemption")
    assert fleet.restarts() == {}, "only Ray restarts anything"
    log = fleet.files.log_of("learner-1").read_text()
    assert "stopped for a preemption" in log, "workers that wait would race the end of their node"
    assert not fleet.warnings() & {"DATA_NOT_RESUMED", "FRESH_STATE", "FEATURE_DISABLED"}
    assert not list(tmp_path.glob("*.complete"))

    assert 0 < preempted.start()["optimizer_steps"] <= killed.num_steps() + 1
    assert last.start()["optimizer_steps"] == preempted.optimizer_steps_at_end()
    for site, each in (("learner-0", steady), ("learner-1", last)):
        inner = load_training_state(tmp_path / f"results/{site}/diloco/{site}.safetensors").inner
        steps = {int(value) for name, value in inner.items() if name.endswith("step")}
        assert steps == {each.optimizer_steps_at_end()}

    fleet.call("diloco", "export", fleet.files.root, "--out", "model")
    marks = torch.stack(list(load_file(tmp_path / "model/model.safetensors").values())) != 0
    assert marks.sum((1, 2)).max() == 1, "no two sites or generations have merged one sample"
    for each in (steady, killed, preempted, last):
        own = marks[:, each.start()["shard"], each.number]
        # Rounds that began without a returning site overwrite its steps until they have arrived.
        first = 2 * (1 + OVERLAP) if each.number else 0
        for rank in (0, 1):  # The work of the last syncs may end with its process.
            assert own[:, each.samples(rank)[first : -2 * 2 * SYNC_INTERVAL]].all()
    for rank in (0, 1):
        assert_whole_files(steady.samples(rank))
    # The kill may come between a step and its report. No push holds that step, so it is repeated.
    before, after = killed.samples(0), preempted.samples(0) + last.samples(0)
    assert_whole_files((before[:-2] if before[-2:] == after[:2] else before) + after)


def start_example(fleet: Isolated, folder: Path, num_files: int, num_rounds: int = 150):
    """Runs the example as a container does. It starts a Ray of its own."""
    (folder / "text").mkdir()
    text_files(folder / "text", num_files)
    length = f"--total-global-steps={num_rounds}"
    run = "--num-learners=2", "--quorum=1", "--startup-wait-s=1", length
    fleet.beside("hub", "diloco-synchronizer", "serve", f"--address={HUB}", "--store=store", *run)
    command = f"python {EXAMPLES / 'ray_train.py'} text"
    site = f"--address={HUB}", "--learner-id=a", "--run-dir=run", "--checkpoints=kept"
    return fleet.started("diloco-learner", "train", *site, f"--command={command}")


def test_the_example_learns_and_reports_the_final_model_to_ray(fleet, tmp_path):
    with start_example(fleet, tmp_path, num_files=4) as site:
        assert site.wait() == 0
    assert fleet.lines("a", "step")[-1]["loss"] < 3.5  # An untrained model has 5.5.
    assert (tmp_path / "kept/a.safetensors").exists()
    fleet.call("diloco", "export", "store", "--out", "model")
    [reported] = tmp_path.glob("ray_results/a/*/model.safetensors")
    exported = load_file(tmp_path / "model/model.safetensors")
    torch.testing.assert_close(load_file(reported), exported, rtol=0, atol=0)


def test_a_stopped_site_saves_and_leaves_no_process_of_its_own_ray(fleet, tmp_path):
    with start_example(fleet, tmp_path, num_files=4, num_rounds=100_000) as site:
        site.wait_until(lambda: fleet.lines("a", "step"), "a step")
        site.stop()
    assert (tmp_path / "kept/a.safetensors").exists()
    wait_for(lambda: len(fleet.pids()) == 1, "the end of all processes but the synchronizer")


def test_a_mistake_ends_the_site_although_restarts_are_left(fleet, tmp_path):
    with start_example(fleet, tmp_path, num_files=1) as site:
        assert site.wait() == EXIT_USAGE
        assert "UsageError: CONFIG_CONFLICT: 1 files for 2 shards" in site.output()
    assert len(fleet.lines("a", "joined")) == 1
