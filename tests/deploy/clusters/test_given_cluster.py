"""`make test-k8s KUBECONFIG=FILE` passes on a real cluster, and leaves it as it was."""

import os
import re
import subprocess
import sys

from tests.deploy.k8s.cluster import PATIENCE_S, wait_for
from tests.support.clusters import images
from tests.support.clusters.host import ROOT, require_sandbox
from tests.support.clusters.local import LocalCluster
from tests.support.messages import mentions

require_sandbox()

NO_EVICTIONS = """
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: no-evictions}
spec:
  matchConstraints:
    resourceRules:
      - {apiGroups: ["*"], apiVersions: ["*"], operations: [CREATE], resources: [pods/eviction]}
  validations: [{expression: "false", message: no evictions here}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: no-evictions}
spec: {policyName: no-evictions, validationActions: [Deny]}
"""


def start_tests(*arguments: str, **environ: str) -> subprocess.Popen[str]:
    defaults = {"PYTHON": sys.executable, "IMAGE": images.LEARNER, "K8S_ROUNDS": "2"}
    return subprocess.Popen(
        [ROOT / "scripts/k8s-tests.sh", "-p", "no:cacheprovider", *arguments],
        env={**os.environ, **defaults, **environ},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )


def run_tests(*arguments: str, **environ: str) -> tuple[int, str]:
    with start_tests(*arguments, **environ) as process:
        output, _ = process.communicate()
    return process.returncode, output


def cordoned(cluster: LocalCluster) -> list[str]:
    nodes = cluster.plane.items("nodes")
    return [x["metadata"]["name"] for x in nodes if x["spec"].get("unschedulable")]


def leftovers(cluster: LocalCluster) -> list[str]:
    names = [x["metadata"]["name"] for x in cluster.plane.items("namespaces")]
    return [*cordoned(cluster), *(x for x in names if x.startswith("diloco"))]


def test_the_fleet_survives_deletions_drains_and_updates(start_cluster, report):
    cluster = start_cluster("two", nodes=2)
    code, output = run_tests()
    assert code == 0, output
    assert re.search(r"\b9 passed", output), output
    assert "skipped" not in output
    report(re.findall(r"global step \d+ to \d+ in .*", output)[0])
    assert leftovers(cluster) == []


def test_the_admin_of_a_namespace_finds_it_unchanged(start_cluster, tmp_path):
    """Only the remains of an earlier run, which was killed, are gone."""
    cluster = start_cluster("one", nodes=1)
    kubectl = cluster.kubectl("mine")
    kubectl.run("create", "namespace", "mine")
    kubectl.run("create", "configmap", "others")
    kubectl.run("create", "serviceaccount", "me")
    kubectl.run("create", "rolebinding", "me", "--clusterrole=admin", "--serviceaccount=mine:me")
    token = kubectl.run("create", "token", "me").strip()
    cluster.plane.write_kubeconfig(tmp_path / "mine", {"token": token})
    listing = (
        "get",
        "all,configmaps,secrets,serviceaccounts,roles,pvc,pdb,netpol",
        "--output=name",
    )
    before = kubectl.run(*listing)
    claim = {
        "metadata": {"name": "left", "labels": {"decoupled-diloco/test": "mine"}},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
    }
    cluster.plane.request("POST", "/api/v1/namespaces/mine/persistentvolumeclaims", claim)
    given = {"KUBECONFIG": str(tmp_path / "mine"), "TEST_NAMESPACE": "mine", "K8S_STORAGE": "0"}
    code, output = run_tests("-k", "ready_and_one or draining", **given)
    assert code == 0, output
    assert "1 passed, 1 skipped" in output
    assert kubectl.run(*listing) == before


def test_a_drain_that_evicts_no_pod_is_a_failure(start_cluster):
    cluster = start_cluster("two", nodes=2)
    cluster.kubectl("default").run("apply", "--filename=-", given=NO_EVICTIONS)
    code, output = run_tests("-k", "draining")
    assert code != 0, output
    assert "not evicted: " in output
    assert "no evictions here" in output
    assert leftovers(cluster) == []


def test_a_missing_image_is_named_once_for_all_tests(start_cluster):
    start_cluster("one", nodes=1)
    code, output = run_tests(IMAGE="localhost:5000/mine:7", K8S_PATIENCE="40")
    assert code != 0
    assert mentions(output, "image", "localhost:5000/mine:7", "node")
    assert float(re.findall(r"9 errors in ([\d.]+)s", output)[0]) < 120


def test_stopping_the_tests_leaves_nothing_behind(start_cluster):
    cluster = start_cluster("two", nodes=2)
    with start_tests("-k", "draining") as process:
        wait_for(lambda: bool(cordoned(cluster)) or process.poll() is not None, "a drain")
        process.terminate()
        output, _ = process.communicate(timeout=PATIENCE_S)
    assert process.returncode == 130, output
    assert leftovers(cluster) == []
