"""k8s/playground.sh with fakes in place of Docker and kind. test_tutorial.py has real clusters."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from tests.support.documents import ROOT, run_shell
from tests.support.programs import require

pytestmark = pytest.mark.integration

KUBECTL = """
case "$*" in
*"get nodes"*) echo 172.18.0.2 ;;
*"get service synchronizer-0"*) echo 10.97.0.20 ;;
*"get service synchronizer-1"*) echo 10.97.0.21 ;;
*"get pods --selector"*) echo "${READY-true true}" ;;
*logs*) echo "No module named 'transformers'" ;;
*apply*) cat >>"applied-in-$2" ;;
esac
"""
FAKES = {
    "docker": '[ "$1" != build ] || echo sha256:0123456789abcdef',
    "kind": '[ "$1" != get ] || echo "$CLUSTERS"',
    "kubectl": KUBECTL,
    "helm": 'shift 2; "$HELM" template --kube-version 1.34.0 "$@" >"rendered-in-$4"',
    # Issuing and printing certificates is left to the real command.
    "diloco": f'exec {sys.executable} -m diloco_fleet.cli "$@"',
}


@pytest.fixture
def playground(tmp_path: Path):
    """Runs the script in a folder whose file `asked` lists the calls of the fakes."""
    (tmp_path / "bin").mkdir()
    for name, script in FAKES.items():
        (tmp_path / "bin" / name).write_text(f'#!/bin/sh\necho "{name} $*" >>asked\n{script}\n')
        (tmp_path / "bin" / name).chmod(0o755)

    def run(*arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
        programs = {"PATH": f"{tmp_path}/bin:{os.defpath}", "HELM": shutil.which("helm") or ""}
        return subprocess.run(
            (ROOT / "k8s/playground.sh", *arguments),
            cwd=tmp_path, env=os.environ | programs | {"KUBECONFIG": os.devnull} | variables,
            capture_output=True, text=True, check=False,
        )  # fmt: skip

    return run


@pytest.fixture
def project(tmp_path: Path) -> Path:
    require("helm", "conda-forge has it as kubernetes-helm")
    run_shell("touch train.py && diloco init train.py", tmp_path)
    return tmp_path


def test_the_datacenter_reaches_the_hub_and_gets_only_its_own_keys(playground, project):
    done = playground(CLUSTERS="diloco-hub\ndiloco-dc-a-of-my-own")
    assert done.returncode == 0, done.stderr
    asked = (project / "asked").read_text().splitlines()
    assert [x.split()[4] for x in asked if x.startswith("kind create")] == ["diloco-dc-a"]
    assert all(" --context kind-diloco-" in x for x in asked if x.startswith("kubectl"))
    datacenter = (project / "rendered-in-kind-diloco-dc-a").read_text()
    assert "diloco-playground:0123456789ab" in datacenter
    for address in ("10.97.0.20", "10.97.0.21"):
        assert address in datacenter
        assert any(x.endswith(f"ip route replace {address} via 172.18.0.2") for x in asked)
    secrets = yaml.safe_load((project / "applied-in-kind-diloco-dc-a").read_text())["items"]
    assert [x["metadata"]["name"] for x in secrets] == ["dc-a-learners-tls"]
    run_shell('. playground/operator.sh; cd /; test -s "$DILOCO_TLS_KEY"', project)
    assert done.stdout.splitlines()[-1].startswith("diloco chaos run ")


@pytest.mark.release
@pytest.mark.usefixtures("project")
def test_learners_that_do_not_train_end_it_with_their_logs(playground):
    done = playground(READY="true false", PATIENCE_S="0")
    assert done.returncode == 75
    assert "No module named 'transformers'" in done.stderr
    assert "diloco chaos" not in done.stdout


def test_a_mistake_is_refused_before_anything_starts(playground, tmp_path):
    assert "diloco init" in playground().stderr
    assert "usage" in playground("dwon").stderr
    assert not (tmp_path / "asked").exists()


def test_down_deletes_only_its_own_clusters(playground, tmp_path):
    assert playground("down").returncode == 0
    assert (tmp_path / "asked").read_text() == "kind delete clusters diloco-hub diloco-dc-a\n"
