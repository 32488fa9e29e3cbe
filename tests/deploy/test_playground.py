"""k8s/playground.sh with fake Docker, kind and clusters. test_tutorial.py has real ones."""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from ipaddress import ip_address, ip_network
from pathlib import Path

import pytest

from decoupled_diloco.security.codes import parse_code
from tests.support.deploy.fake_api import FakeApi, as_contexts
from tests.support.documents import ROOT, run_shell

pytestmark = pytest.mark.integration

FAKES = {
    "docker": '[ "$1" != build ] || echo sha256:0123456789abcdef',
    "kind": '[ "$1" != get ] || echo "$CLUSTERS"',
    "kubectl": 'case "$*" in *"get nodes"*) echo 172.18.0.2 ;; *) exec "$KUBECTL" "$@" ;; esac',
    "helm": 'exec "$HELM" "$@"',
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
        programs = {name.upper(): shutil.which(name) or "" for name in ("helm", "kubectl")}
        return subprocess.run(
            (ROOT / "k8s/playground.sh", *arguments),
            cwd=tmp_path, capture_output=True, text=True, check=False,
            env=os.environ | programs | {"PATH": f"{tmp_path}/bin:{os.defpath}"} | variables,
        )  # fmt: skip

    return run


@pytest.fixture
def clusters(tmp_path: Path) -> Iterator[list[FakeApi]]:
    apis = [FakeApi(f"kind-diloco-{name}", []) for name in ("hub", "dc-a")]
    with as_contexts(tmp_path, *apis):
        yield apis


@pytest.mark.release
def test_the_datacenter_reaches_the_hub_and_gets_only_a_code(playground, clusters, tmp_path):
    run_shell("touch train.py && diloco init train.py", tmp_path)
    done = playground(CLUSTERS="diloco-hub\ndiloco-dc-a-of-my-own")
    assert done.returncode == 0, done.stderr
    asked = (tmp_path / "asked").read_text().splitlines()
    assert [x.split()[4] for x in asked if x.startswith("kind create")] == ["diloco-dc-a"]
    [route] = (x.split()[-3:] for x in asked if " ip route replace " in x)
    assert route[1:] == ["via", "172.18.0.2"]
    _, datacenter = clusters
    addresses = parse_code(datacenter.secret("join")["code"]).addresses
    assert [ip_address(x.partition(":")[0]) in ip_network(route[0]) for x in addresses] == [
        True
    ] * 2
    assert [x for x in datacenter.objects["secrets"] if not x.startswith("sh.helm.")] == ["join"]
    pods = [x["spec"]["template"]["spec"] for x in datacenter.objects["jobs"].values()]
    assert [x["containers"][0]["image"] for x in pods] == ["diloco-playground:0123456789ab"] * 2
    run_shell(". playground/operator.sh", tmp_path)  # As the tutorial of 0.8.0 does.
    assert done.stdout.splitlines()[-1].split()[:3] == ["diloco", "chaos", "run"]


@pytest.mark.release
@pytest.mark.usefixtures("clusters")
def test_learners_that_do_not_train_end_it_with_their_logs(playground, tmp_path):
    run_shell("touch train.py && diloco init train.py -- --refused", tmp_path)
    done = playground()
    assert done.returncode != 0
    assert "the last words of learner-0" in done.stdout
    assert "diloco chaos" not in done.stdout


def test_a_mistake_is_refused_before_anything_starts(playground, tmp_path):
    assert "diloco init" in playground().stderr
    assert "usage" in playground("dwon").stderr
    assert not (tmp_path / "asked").exists()


def test_down_deletes_only_its_own_clusters(playground, tmp_path):
    assert playground("down").returncode == 0
    assert (tmp_path / "asked").read_text() == "kind delete clusters diloco-hub diloco-dc-a\n"
