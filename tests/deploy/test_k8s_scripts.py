"""The cluster tests' helpers and scripts, with a fake `kubectl` instead of a cluster."""

import copy
import itertools
import json
import os
import subprocess
from pathlib import Path

import pytest
import yaml

from tests.deploy.k8s.cluster import COMPONENT, NUM_LEARNERS, PATIENCE_S, Cluster
from tests.support.deploy import k8s_checks
from tests.support.deploy.chart import problems
from tests.support.deploy.manifests import ROOT, name_of, pods
from tests.support.messages import lines_mention, mentions

pytestmark = pytest.mark.integration

SCRIPTS = ROOT / "scripts"


class Machine:
    """A machine whose `kubectl`, `helm` and `python` are programs of the test.

    Args:
        folder: where they lie.
        kubectl: what `kubectl` does, as a shell script.
        python: what the tests do.
    """

    def __init__(self, folder: Path, kubectl: str, python: str = "") -> None:
        self.folder = folder / "bin"
        self.folder.mkdir()
        self.config = folder / "config"
        self.config.touch()
        self.asked_file = folder / "asked"
        self.asked_file.touch()
        for name, script in (("kubectl", kubectl), ("python", python), ("helm", "")):
            path = self.folder / name
            path.write_text(f'#!/bin/sh\necho "{name} $*" >> {self.asked_file}\n{script}\n')
            path.chmod(0o755)

    def run(self, name: str, *arguments: str, **environ: str) -> subprocess.CompletedProcess[str]:
        clean = {k: v for k, v in os.environ.items() if k not in ("KUBECONFIG", "IMAGE")}
        return subprocess.run(
            [SCRIPTS / name, *arguments],
            check=False,
            capture_output=True,
            text=True,
            env={
                **clean,
                "PATH": f"{self.folder}:{os.environ['PATH']}",
                "PYTHON": str(self.folder / "python"),
                **environ,
            },
            timeout=60,
        )

    def asked(self, *words: str) -> list[str]:
        """Calls with some words."""
        lines = self.asked_file.read_text().splitlines()
        return [line for line in lines if all(word in line for word in words)]


def test_without_a_cluster_or_root_the_error_names_the_remedy(tmp_path: Path) -> None:
    machine = Machine(tmp_path, "exit 1")
    (machine.folder / "id").write_text("#!/bin/sh\necho 1000\n")
    (machine.folder / "id").chmod(0o755)
    done = machine.run("k8s-tests.sh")
    assert done.returncode == 69
    assert lines_mention(
        done.stderr.splitlines(), ("root", "make test-k8s KUBECONFIG=FILE IMAGE=NAME:TAG")
    )
    assert machine.asked("") == []


def test_a_cluster_that_does_not_answer_fails_the_tests(tmp_path: Path) -> None:
    machine = Machine(tmp_path, "exit 1")
    done = machine.run("k8s-tests.sh", KUBECONFIG=str(machine.config))
    assert done.returncode == 1
    assert f"the cluster of {machine.config} does not answer" in done.stderr
    assert machine.asked("create") == []


def test_a_cluster_that_is_too_old_is_refused_before_anything_is_made(tmp_path: Path) -> None:
    machine = Machine(tmp_path, """echo '{"major": "1", "minor": "28+"}'""")
    done = machine.run("k8s-tests.sh", KUBECONFIG=str(machine.config))
    assert done.returncode == 1
    assert mentions(done.stderr, "1.28", "1.29")
    assert machine.asked("create") == []


def test_a_kubeconfig_is_found_where_the_script_was_called(tmp_path: Path) -> None:
    machine = Machine(tmp_path, f'echo "$KUBECONFIG" > {tmp_path}/told; exit 1')
    given = "mine/config:/other:~/config"
    machine.run("k8s-tests.sh", KUBECONFIG=given, HOME=str(tmp_path))
    told = (tmp_path / "told").read_text().strip()
    assert told == f"{Path.cwd()}/mine/config:/other:{machine.config}"
    done = machine.run("k8s-tests.sh", KUBECONFIG="nowhere/config")
    assert done.returncode == 64
    assert lines_mention(done.stderr.splitlines(), ("error", "nowhere/config"))


def test_an_unresponsive_cluster_times_out(tmp_path: Path) -> None:
    """kubectl itself times out, and never prompts for a name."""
    machine = Machine(tmp_path, "exit 1")
    machine.run("k8s-tests.sh", KUBECONFIG=str(machine.config))
    [asked] = machine.asked("kubectl")
    assert "--request-timeout=20s" in asked
    assert "</dev/null" in (SCRIPTS / "k8s-tests.sh").read_text()


@pytest.mark.parametrize("code", [0, 3])
def test_the_namespace_is_removed_however_the_tests_end(tmp_path: Path, code: int) -> None:
    machine = Machine(tmp_path, "exit 0", f"exit {code}")
    done = machine.run("k8s-tests.sh", "-k", "nothing", KUBECONFIG=str(machine.config))
    assert done.returncode == code, done.stderr
    assert machine.asked("python", "tests/deploy/k8s -k nothing")
    [made] = machine.asked("create namespace")
    namespace = made.split()[-1]
    assert namespace.startswith("diloco-test-")
    assert machine.asked("label namespace", namespace, "enforce=restricted")
    assert ["delete jobs" in x for x in machine.asked("delete ", namespace)] == [True, False]
    assert bool(machine.asked("get events")) is (code != 0)


def test_runs_at_a_time_have_namespaces_of_their_own(tmp_path: Path) -> None:
    """Also those of other machines and containers, where a process has the same number."""
    record = f'case "$*" in *"create namespace"*) echo "$3-$PPID" >> {tmp_path}/made ;; esac'
    machine = Machine(tmp_path, record)
    for _ in range(2):
        machine.run("k8s-tests.sh", KUBECONFIG=str(machine.config))
    names = [x.split("-") for x in (tmp_path / "made").read_text().splitlines()]
    assert len({tuple(x for x in name if x != name[-1]) for name in names}) == 2
    assert all(len("-".join(x)) <= 63 for x in names), "it is the value of a label, too"


def test_a_namespace_that_is_not_of_this_run_is_left_alone(tmp_path: Path) -> None:
    machine = Machine(tmp_path, 'case "$*" in *"create namespace"*) exit 1 ;; esac')
    done = machine.run("k8s-tests.sh", KUBECONFIG=str(machine.config))
    assert done.returncode == 1
    assert mentions(done.stderr, "TEST_NAMESPACE=NAME")
    assert machine.asked("delete") == machine.asked("python") == []


@pytest.mark.parametrize("code", [0, 3])
def test_an_existing_namespace_can_be_given(tmp_path: Path, code: int) -> None:
    machine = Machine(tmp_path, "exit 0", f"exit {code}")
    done = machine.run("k8s-tests.sh", KUBECONFIG=str(machine.config), TEST_NAMESPACE="mine")
    assert done.returncode == code, done.stderr
    assert machine.asked("create") == machine.asked("label ") == []
    asked = machine.asked("")
    before = asked[: asked.index(*machine.asked("python"))]
    for where in (before, asked[len(before) :]):
        deletions = [x for x in where if " delete " in x]
        assert all("--namespace mine delete --selector decoupled-diloco/test " in x
                   for x in deletions)  # fmt: skip
        assert [x.split()[-1].split(",")[-1] for x in deletions] == [
            "networkpolicies",
            "persistentvolumeclaims",
        ]


def test_a_fleet_that_is_not_of_the_tests_is_never_touched(tmp_path: Path) -> None:
    kubectl = 'case "$*" in *" get statefulsets"*) echo persistentvolumeclaim/state-0 ;; esac'
    machine = Machine(tmp_path, kubectl)
    done = machine.run("k8s-tests.sh", KUBECONFIG=str(machine.config), TEST_NAMESPACE="mine")
    assert done.returncode == 64
    assert "is in namespace mine: persistentvolumeclaim/state-0" in done.stderr
    assert machine.asked("delete") == machine.asked("python") == []


NAMES = "dc-a-learner-tls-0 dc-a-learner-tls-1 dc-b-learner-tls-0 relay-dc-b-tls relay-dc-b-2-tls x"
SECRETS = "\n".join(f"secret/{x}" for x in NAMES.split())
COPYING = f"""
case "$*" in
*"--context hub"*"get secrets"*) echo '{SECRETS}' ;;
*"--context hub"*"get secret "*) printf '  tls.crt: QQ==\\n  tls.key: Qg==\\n' ;;
*"create namespace"*) echo '{{}}' ;;
*"--filename -"*) cat >> "$0.given"; echo --- >> "$0.given" ;;
esac
"""


def test_certificates_of_a_datacenter_are_copied_under_the_names_that_learners_ask_for(
    tmp_path: Path,
) -> None:
    machine = Machine(tmp_path, COPYING)
    done = machine.run("k8s-copy-certificates.sh", "hub", "there", "dc-a")
    assert done.returncode == 0, done.stderr
    assert done.stdout.split() == ["dc-a:", "learner-tls-0", "dc-a:", "learner-tls-1"]
    given = [x for x in yaml.safe_load_all((machine.folder / "kubectl.given").read_text()) if x]
    assert [x["metadata"]["name"] for x in given] == ["learner-tls-0", "learner-tls-1"]
    assert all(x["data"] == {"tls.crt": "QQ==", "tls.key": "Qg=="} for x in given)
    assert all("--context there" in x for x in machine.asked("apply"))


def test_the_certificate_of_a_datacenters_relay_is_copied_too(tmp_path: Path) -> None:
    machine = Machine(tmp_path, COPYING)
    done = machine.run("k8s-copy-certificates.sh", "hub", "there", "dc-b")
    assert done.returncode == 0, done.stderr
    given = [x for x in yaml.safe_load_all((machine.folder / "kubectl.given").read_text()) if x]
    assert [x["metadata"]["name"] for x in given] == ["learner-tls-0", "relay-dc-b-tls"]
    read = [x.partition("get secret ")[2].split()[0] for x in machine.asked("get secret ")]
    assert read == ["dc-b-learner-tls-0", "relay-dc-b-tls"]


def test_the_secrets_of_a_remote_standby_are_copied(tmp_path: Path) -> None:
    machine = Machine(tmp_path, COPYING)
    done = machine.run("k8s-copy-standby.sh", "hub", "there")
    assert done.returncode == 0, done.stderr
    assert done.stdout.split() == ["synchronizer", "synchronizer-2-tls"]
    given = [x for x in yaml.safe_load_all((machine.folder / "kubectl.given").read_text()) if x]
    assert [x["metadata"]["name"] for x in given] == done.stdout.split()
    assert all(x["data"] == {"tls.crt": "QQ==", "tls.key": "Qg=="} for x in given)


def test_a_remote_standby_gets_the_charts_authority_and_its_operator(tmp_path: Path) -> None:
    found = 'case "$*" in *"authority --ignore-not-found"*) echo secret/authority; exit; esac'
    machine = Machine(tmp_path, f"{found}\n{COPYING}")
    done = machine.run("k8s-copy-standby.sh", "hub", "there")
    assert done.stdout.split()[2:] == ["authority", "operator-tls"], done.stderr


def test_a_hub_without_a_remote_standby_is_reported(tmp_path: Path) -> None:
    done = Machine(tmp_path, "exit 1").run("k8s-copy-standby.sh", "hub")
    assert (done.returncode, "usage:" in done.stderr) == (64, True)
    failing = COPYING.replace("printf '  tls.crt", "exit 1; printf '  tls.crt")
    (tmp_path / "other").mkdir()
    done = Machine(tmp_path / "other", failing).run("k8s-copy-standby.sh", "hub", "there")
    assert done.returncode == 1
    assert "standby.datacenter" in done.stderr


@pytest.mark.parametrize(
    ("arguments", "code", "why"),
    [(["hub"], 64, "usage:"), (["hub", "there", "dc-c"], 1, "has no Secret dc-c-learner-tls")],
)
def test_a_failed_copy_reports_the_reason(
    tmp_path: Path, arguments: list[str], code: int, why: str
) -> None:
    done = Machine(tmp_path, COPYING).run("k8s-copy-certificates.sh", *arguments)
    assert done.returncode == code
    assert why in done.stderr


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Cluster:
    monkeypatch.setenv("IMAGE", "registry:5000/own/image:7")
    monkeypatch.setenv("REDIS_IMAGE", "redis:8")
    return Cluster("diloco-test-1")


@pytest.mark.parametrize("has_storage", [True, False])
def test_the_manifests_of_the_cluster_tests_are_consistent(
    cluster: Cluster, has_storage: bool
) -> None:
    cluster.__dict__["has_storage"] = has_storage
    resources = cluster.resources
    assert all(x["metadata"]["namespace"] == cluster.namespace for x in resources)
    found = problems(copy.deepcopy(resources), k8s_checks.CHECKS)
    assert not found, "\n".join(found)
    images = {c["image"] for pod in pods(resources) for _, c in pod.containers()}
    assert images == {"registry:5000/own/image:7", "redis:8"}
    key, _, value = cluster.own.partition("=")
    assert all(pod.labels[0][key] == value for pod in pods(resources))
    claims = [y for x in resources for y in x.get("spec", {}).get("volumeClaimTemplates", [])]
    assert bool(claims) is has_storage
    for made in (*resources, *claims):
        assert made["metadata"]["labels"][key] == value, "so it is found, and removed"
    assert any(name_of(x) == "PersistentVolumeClaim/evaluator" for x in resources) is has_storage


def line(kind: str, **values: object) -> str:
    return json.dumps({"kind": kind, "time": 1.0, **values})


def round_line(term: int, step: int, digest: str) -> str:
    return line(
        "round", term=term, global_step=step, fragment=step, digest=digest, live=["local-0"],
        contributors=["local-0"], tokens=1, measured_h=1.0, bytes_up=1, bytes_down=1,
    )  # fmt: skip


def step_line(term: int, step: int, digest: str) -> str:
    applied = [[step, term, step, digest]]
    return line(
        "step", local_step=step, global_step=step, loss=1.0, num_tokens=1, step_s=1.0,
        compute_s=1.0, overhead_s=0.0, state="online", incarnation="1.1", applied=applied,
    )  # fmt: skip


@pytest.mark.parametrize(("published", "lost"), [(2, set()), (3, {(1, 3)})])
def test_a_round_that_a_learner_applied_in_vain_is_seen(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, published: int, lost: set[tuple[int, int]]
) -> None:
    first = [line("start", term=1, global_step=0), *(round_line(1, i, f"a{i}") for i in (1, 2))]
    second = [line("start", term=2, global_step=2), round_line(2, 3, "b3")]
    files = {
        "synchronizer-0": first,
        "synchronizer-1": second,
        "learner-0-xyz12": [step_line(1, i, f"a{i}") for i in range(1, published + 1)],
    }

    def attempt(*arguments: str, **_: object) -> subprocess.CompletedProcess[str]:
        text = "\n".join(files[arguments[1]]) + "\n"
        return subprocess.CompletedProcess(arguments, 0, text, "")

    monkeypatch.setattr(cluster, "attempt", attempt)
    monkeypatch.setattr(cluster, "ready", lambda _: ["learner-0-xyz12"])
    assert cluster.lost() == lost


def said(role: str, term: int, *, in_sync: bool = True) -> dict[str, object]:
    learners = [{"learner_id": f"local-{i}", "state": "live"} for i in range(NUM_LEARNERS)]
    replicas = [{"connected": True, "in_sync": in_sync}]
    return {
        "role": role,
        "claim": {"term": term},
        "global_step": 7,
        "learners": learners,
        "replication": {"replicas": replicas},
    }


def ready_pod(component: str) -> dict[str, object]:
    return {
        "metadata": {"name": "x", "labels": {COMPONENT: component}},
        "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]},
    }


def test_an_api_that_is_away_for_a_moment_breaks_no_test(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nor does it pass for a pod that is gone, or for a budget."""
    monkeypatch.setattr("tests.deploy.k8s.cluster.POLL_S", 0.0)
    away = [
        "The connection to the server 10.0.0.1:6443 was refused: connection refused",
        'Get "https://10.0.0.1:6443/api/v1/namespaces/x/pods": EOF',
        "Error from server (Timeout): the server was unable to return a response in time",
    ]

    def attempt(*arguments: str, **_: object) -> subprocess.CompletedProcess[str]:
        if answers:
            return subprocess.CompletedProcess(arguments, 1, "", answers.pop())
        found = "uid-1" if arguments[0] == "get" else ""
        is_known = arguments[0] != "delete" or "--ignore-not-found" in arguments
        return subprocess.CompletedProcess(arguments, 0 if is_known else 1, found, "")

    monkeypatch.setattr(cluster, "attempt", attempt)
    for ask in (
        lambda: cluster.evict("x") == "",
        lambda: not cluster.is_gone("x", "uid-1"),
        lambda: cluster.delete("learner-0-x") is None,
    ):
        answers = list(away)
        assert ask()


def test_a_missing_image_fails_although_its_pull_errors_alternate(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    says = itertools.cycle(["ErrImagePull: not found", "ImagePullBackOff: waits"])
    clock = itertools.count(step=10)
    monkeypatch.setattr("tests.deploy.k8s.cluster.POLL_S", 0.0)
    monkeypatch.setattr("tests.deploy.k8s.cluster.time.monotonic", lambda: float(next(clock)))
    monkeypatch.setattr(cluster, "why_not_started", lambda: [f"pod x on n: {next(says)}"])
    with pytest.raises(AssertionError, match="pod x on n"):
        cluster.wait_started()
    assert next(clock) < PATIENCE_S, "before all patience is over"


def test_the_leader_is_the_pod_with_the_highest_term(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    looks = {"synchronizer-0": said("leading", 1), "synchronizer-1": said("leading", 2)}
    monkeypatch.setattr(cluster, "look", looks.get)
    found = cluster.leader()
    assert found is not None
    assert found[0] == "synchronizer-1"
    looks["synchronizer-1"] = said("following", 2)
    found = cluster.leader()
    assert found is not None
    assert found[0] == "synchronizer-0"


def test_missing_parts_of_a_fleet_are_reported(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    looks = {"synchronizer-0": said("leading", 1), "synchronizer-1": None}
    there = {"redis": 1, "synchronizer": 2, "learner": NUM_LEARNERS}
    monkeypatch.setattr(cluster, "look", looks.get)

    def pods(*_: object) -> dict[str, object]:
        return {"items": [ready_pod(name) for name, number in there.items() for _ in range(number)]}

    monkeypatch.setattr(cluster, "get", pods)
    assert cluster.missing() == []
    looks["synchronizer-0"] = said("leading", 1, in_sync=False)
    there["learner"] = 1
    assert lines_mention(cluster.missing(), (1, "learner"), ("standby",))
    looks["synchronizer-0"] = None
    assert cluster.missing()[-1] == "nobody leads"
