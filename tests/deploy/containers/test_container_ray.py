"""The Ray Train example runs from a user's image, with the restrictions of compose/.

Ray asks the metadata addresses of several clouds when it starts. The containers therefore share
one network that has nothing but loopback.
"""

import contextlib
import os
import subprocess

import pytest
import torch
from safetensors.torch import load_file

from benchmarks.harness.journals import read_lines
from tests.deploy.containers.compose_fleet import health, inspect, require_containers, run, wait_for
from tests.support.deploy.readme_image import COMMAND, build_extra_image
from tests.support.deploy.restarts import assert_kept_optimizer_state

require_containers()

pytestmark = [pytest.mark.release, pytest.mark.timeout(1200)]

RUN, STORE, HUB = "/var/lib/diloco/run", "/var/lib/diloco/store", "127.0.0.1:50051"
RESTRICTIONS = "--init", "--read-only", "--tmpfs=/tmp:exec", "--cap-drop=ALL", "--shm-size=1g"
SITE = (
    "train", f"--address={HUB}", "--learner-id=a", f"--run-dir={RUN}", "--pace=0.1",
    f"--command={COMMAND} {RUN}/text --storage {RUN}/results",
)  # fmt: skip


@pytest.fixture
def start():
    """Returns a function that starts a container. pytest shows its log if the test fails."""
    with contextlib.ExitStack() as stack:

        def start(*arguments: str) -> str:
            name = run("docker", "run", "--detach", *RESTRICTIONS, *arguments).strip()
            stack.callback(run, "docker", "rm", "--force", "--volumes", name)
            stack.callback(subprocess.call, ["docker", "logs", "--tail=80", name])
            return name

        yield start


def test_a_stopped_site_keeps_its_state_and_reports_the_final_model(start, tmp_path):
    image, base = (f"decoupled-diloco/{x}:{os.environ['IMAGE_TAG']}" for x in ("ray", "learner"))
    build_extra_image(image, base, "ray", "examples/ray_train.py", "LICENSE")
    volumes = f"--volume={RUN}", f"--volume={STORE}"
    pod = start("--network=none", *volumes, "--entrypoint=sleep", image, "infinity")
    devices = run("docker", "exec", pod, "cat", "/proc/net/dev").splitlines()[2:]
    assert [x.partition(":")[0].strip() for x in devices] == ["lo"]
    run("docker", "exec", pod, "install", "-D", "/app/LICENSE", f"{RUN}/text/LICENSE")

    shared = f"--network=container:{pod}", f"--volumes-from={pod}"
    hub = f"--address={HUB}", f"--store={STORE}", "--num-learners=1", "--total-global-steps=100"
    start(*shared, "--entrypoint=diloco-synchronizer", image, "serve", *hub)
    site = start(*shared, "--env=RAY_USAGE_STATS_ENABLED=0", image, *SITE)

    def has_trained() -> bool:
        assert health(site) != "exited"
        journal = run("docker", "exec", pod, "cat", f"{RUN}/metrics/a.jsonl", check=False)
        return journal.count('"step"') > 30

    wait_for(has_trained, "the first syncs", timeout_s=400)
    run("docker", "stop", "--time=60", site)
    assert inspect(site)["State"]["ExitCode"] == 143
    run("docker", "start", site)
    assert run("docker", "wait", site).strip() == "0"

    run("docker", "exec", pod, "diloco", "export", STORE, f"--out={RUN}/model")
    run("docker", "cp", f"{pod}:{RUN}/.", str(tmp_path))
    journal = tmp_path / "metrics/a.jsonl"
    assert_kept_optimizer_state(journal, tmp_path / "checkpoints/a.safetensors")
    losses = [x["loss"] for x in read_lines(journal) if x["kind"] == "step"]
    assert losses[-1] < 3.5  # An untrained model has 5.5.
    [reported] = tmp_path.glob("results/a/*/model.safetensors")
    exported = load_file(tmp_path / "model/model.safetensors")
    torch.testing.assert_close(load_file(reported), exported, rtol=0, atol=0)
