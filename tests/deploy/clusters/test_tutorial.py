"""The commands of docs/containers.md run as written, in one shell and a fresh clone.

Docker and both clusters are real. Only kind is replaced, because its nodes come from a registry.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from itertools import pairwise
from pathlib import Path

import safetensors.numpy

from tests.support.clusters.host import ROOT, require_sandbox, run
from tests.support.documents import page
from tests.support.programs import report_missing

require_sandbox()

PAGE = page("containers")
STEPS = re.findall(r"(?s)```sh\n(.*?)```(?:\n\n```text\n(.*?)```)?", PAGE)
"""Each block of commands, and the output that the page shows below it."""

# The kind cluster diloco-NAME is the test's cluster NAME, whose only node has the host name NAME-1.
KIND = """
case "$1" in
create) kubectl config set-context "kind-$4" --{cluster,user}="${4#diloco-}" >/dev/null ;;
load)
    for pid in $(pgrep --exact containerd); do
        [[ $(nsenter --target "$pid" --uts hostname) == "${4#diloco-}-1" ]] || continue
        docker save "$5" | ctr --address "/proc/$pid/root/run/containerd/containerd.sock" \
            --namespace k8s.io images import - >/dev/null
    done
    ;;
delete) for name in "${@:3}"; do kubectl config delete-context "kind-$name" >/dev/null; done ;;
esac
"""
# The nodes' default route leads to the tests' own network namespace, so a route belongs there.
# This hub has another network for its Services than kind's.
DOCKER = """
if [[ "$1 ${{2:-}}" == "exec diloco-dc-a-control-plane" ]]; then
    exec "${{@:3:3}}" 10.1.200.0/24 "${{@:7}}" dev hub-1 onlink
fi
exec {docker} "$@"
"""
PORTS = ("SYNCHRONIZER_PORT", "STANDBY_PORT", "STATUS_PORT", "STANDBY_STATUS_PORT")


def copy_clone(target: Path) -> Path:
    """Copies the tracked files and any wheel of torch."""
    built = ROOT.glob("wheels/*.whl")
    for name in (*run("git", "ls-files").splitlines(), *(x.relative_to(ROOT) for x in built)):
        (target / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(ROOT / name, target / name, follow_symlinks=False)
    return target


def write_programs(folder: Path) -> Path:
    folder.mkdir()
    for name, script in (("kind", KIND), ("docker", DOCKER.format(docker=shutil.which("docker")))):
        (folder / name).write_text(f"#!/usr/bin/env bash\nset -euo pipefail\n{script}")
        (folder / name).chmod(0o755)
    return folder


def without_figures(text: str) -> str:
    return re.sub(r"\s+", " ", re.sub(r"\d[\d.,]*", "0", text)).strip()


def test_the_tutorial_leads_from_a_clone_to_a_verdict(start_cluster, tmp_path, report):
    if subprocess.run(("docker", "info"), capture_output=True, check=False).returncode != 0:
        report_missing("docker", "no container engine runs; leave out K8S_BUILD=0")
    for name in ("hub", "dc-a"):
        start_cluster(name, nodes=1)
    clone = copy_clone(tmp_path / "clone")
    path = (write_programs(tmp_path / "bin"), Path(sys.executable).parent, os.environ["PATH"])
    variables = os.environ | dict.fromkeys(PORTS, "0")
    variables |= {"PATH": ":".join(map(str, path)), "PYTHONPATH": str(clone)}
    variables |= {"COMPOSE_PROJECT_NAME": f"diloco-tutorial-{os.environ['K8S_CGROUP']}"}
    mark = 'echo "=== $SECONDS"\n'
    script = mark + mark.join(commands for commands, _ in STEPS) + mark
    log = tmp_path / "tutorial.log"
    try:
        with log.open("w") as file:
            code = subprocess.call(
                ("bash", "-ec", script),
                cwd=clone, env=variables, stdin=subprocess.DEVNULL, stdout=file, stderr=file,
            )  # fmt: skip
    finally:
        run("docker", "compose", "-p", variables["COMPOSE_PROJECT_NAME"], "down", "--volumes")
    assert code == 0, log.read_text()

    _, *parts = re.split(r"(?m)^=== (\d+)\n", log.read_text())
    seconds, outputs = list(map(int, parts[::2])), parts[1:-1:2]
    for (commands, shown), output, (began, ended) in zip(
        STEPS, outputs, pairwise(seconds), strict=True
    ):
        report(f"{began} to {ended} s: {commands.splitlines()[-1]}")
        for line in shown.splitlines():
            assert without_figures(line) in without_figures(output), output
    [advice] = (x for x in outputs if "Now try" in x)
    assert {x.strip() for x in advice.splitlines()[-2:]} <= {*PAGE.splitlines()}
    results = [json.loads(x.read_text()) for x in clone.glob("tour/runs/chaos-*/chaos.json")]
    assert [(x["verdict"], x["learners"]) for x in results] == [("passed", 2)] * 2
    model = safetensors.numpy.load_file(clone / "tour/model/model.safetensors")
    assert model["head.weight"].shape == (256, 32)
