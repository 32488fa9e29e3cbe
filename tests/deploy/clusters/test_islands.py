"""The values of `diloco plan` run a user's script as an island of several pods under torchrun."""

import json
import sys
import time
from pathlib import Path

from tests.deploy.k8s.cluster import Object, wait_for
from tests.support.clusters import images
from tests.support.clusters.fleet import NAMESPACE, Fleet
from tests.support.clusters.host import require_sandbox, run

require_sandbox()

PLAN = "--params 8320 --chips 2 --gpus-per-node 1 -M 1 --step 0.2s --shards 2"
ZONE = "topology.kubernetes.io/zone"
SCRIPT = """
import ctypes, os, resource
import torch
from decoupled_diloco.errors import Reason, UsageError
from learner_client import Island

# NCCL loads these for RDMA, which locks memory. IPC_LOCK lifts the limit only for root.
ctypes.CDLL("libibverbs.so.1"), ctypes.CDLL("libmlx5.so.1")
resource.setrlimit(resource.RLIMIT_MEMLOCK, (1 << 16, 1 << 16))
pages = ctypes.create_string_buffer(1 << 20)
assert (ctypes.CDLL(None).mlock(pages, len(pages)) == 0) == (os.getuid() == 0)

torch.distributed.init_process_group("gloo")
assert torch.distributed.get_world_size() == 2
layers = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.Linear(64, 64))
model = torch.nn.parallel.DistributedDataParallel(layers)
optimizer = torch.optim.AdamW(model.parameters())
is_done = torch.zeros(1)
with Island(model, optimizer, tokens_per_step=8) as island:
    while not (island.finished or island.draining or is_done):
        optimizer.zero_grad()
        (model(torch.randn(8, 64)) - torch.randn(8, 64)).square().mean().backward()
        optimizer.step()
        is_done.fill_(os.path.exists("/shared/done"))
        torch.distributed.broadcast(is_done, 0)

if is_done and torch.distributed.get_rank() == 0:
    try:
        with open("/model.pt", "wb") as file:  # The root is read-only.
            torch.save(layers.state_dict(), file)
    except OSError as error:
        if os.environ["FAILURES"] == "0":
            raise
        # The Job would repeat any other error 50 times, which takes hours.
        raise UsageError(Reason.CONFIG_INVALID, f"the model cannot be saved: {error}") from None
"""
_FAILURES = "metadata.annotations['batch.kubernetes.io/job-index-failure-count']"
_LITTLE = {"requests": {"cpu": "100m", "memory": "128Mi"}}
OWN = {
    "image": images.TRAIN,
    "command": ["torchrun", "/script/island.py"],
    "run": {"total_global_steps": 0},
    "checkpoints": {"location": "/shared/checkpoints"},
    "learner": {
        "topologyKey": ZONE,
        "resources": _LITTLE | {"limits": {"rdma/hca": 1}},
        "securityContext": {"capabilities": {"add": ["IPC_LOCK"]}},
        "env": [
            {"name": "DILOCO_DEVICE", "value": "cpu"},
            {"name": "DILOCO_PACE", "value": "0.2"},
            {"name": "FAILURES", "valueFrom": {"fieldRef": {"fieldPath": _FAILURES}}},
        ],
        "volumes": [
            {"name": "script", "configMap": {"name": "script"}},
            {"name": "shared", "persistentVolumeClaim": {"claimName": "shared"}},
        ],
        "volumeMounts": [{"name": x, "mountPath": f"/{x}"} for x in ("script", "shared")],
    },
    "synchronizer": {"image": images.SYNCHRONIZER, "resources": _LITTLE, "shardResources": _LITTLE},
    "evaluator": {"enabled": False},
}
"""The user's file. It lowers the plan's requests for two cores, and keeps its limits."""


def prepare(fleet: Fleet) -> None:
    """Puts each node into a zone of its own, with devices that only the scheduler knows."""
    plane = fleet.cluster.plane
    for name in fleet.cluster.nodes:
        devices = {"status": {"capacity": {"nvidia.com/gpu": "2", "rdma/hca": "2"}}}
        plane.request("PATCH", f"/api/v1/nodes/{name}/status", devices)
        fleet.kubectl.run("label", "node", name, f"{ZONE}={name}")
    fleet.kubectl.run("create", "namespace", NAMESPACE)
    fleet.kubectl.run("create", "configmap", "script", f"--from-literal=island.py={SCRIPT}")
    spec = {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1Gi"}}}
    claim = {"metadata": {"name": "shared"}, "spec": spec}
    plane.request("POST", f"/api/v1/namespaces/{NAMESPACE}/persistentvolumeclaims", claim)


def shared_folder(fleet: Fleet) -> Path:
    folder = fleet.cluster.plane.folder
    return wait_for(lambda: next(folder.glob("volumes/*/shared"), None), "the shared volume")


def wait_training(fleet: Fleet, old: set[str]) -> set[str]:
    """Waits until new pods have replaced the old ones and merge. Returns their nodes."""
    wait_for(lambda: old.isdisjoint(fleet.ready("learner")), "both pods have ended")
    fleet.wait_ready(learner=2)
    fleet.wait_merging(1, since=time.time())
    pods = fleet.pods("learner")
    return {pods[name]["spec"]["nodeName"] for name in fleet.ready("learner")}


def exit_codes(pods: dict[str, Object]) -> dict[str, list[int]]:
    """Returns the codes of the pods that have ended, oldest first, by their index in the Job."""
    codes: dict[str, list[int]] = {}
    for pod in sorted(pods.values(), key=lambda x: x["metadata"]["creationTimestamp"]):
        index = pod["metadata"]["annotations"]["batch.kubernetes.io/job-completion-index"]
        for status in pod["status"].get("containerStatuses", []):
            if ended := status["state"].get("terminated"):
                codes.setdefault(index, []).append(ended["exitCode"])
    return codes


def test_a_planned_island_trains_returns_and_ends_as_one(start_cluster, tmp_path, report):
    fleet, plan = Fleet(start_cluster("two", nodes=2)), tmp_path / "plan.yaml"
    prepare(fleet)
    (shared := shared_folder(fleet)).chmod(0o777)
    run(Path(sys.executable).with_name("diloco"), "plan", *PLAN.split(), f"--values={plan}")
    fleet.helm(
        "install", "run", "k8s/chart", f"--values={plan}", "--values=-", given=json.dumps(OWN)
    )
    assert len(wait_training(fleet, set())) == 1, "the island is in one zone"
    fleet.wait_ready(shard=4)

    old = fleet.ready("learner")
    fleet.kubectl.run("delete", "pod", max(old))
    assert len(wait_training(fleet, old)) == 1
    assert any(x.is_file() for x in shared.glob("checkpoints/**/*"))

    old = fleet.ready("learner")
    fleet.kubectl.run("label", "nodes", "--all", "--overwrite", f"{ZONE}=same")
    root = {"runAsUser": 0, "runAsNonRoot": False}
    fast = {
        "learner": {"hostNetwork": True, "securityContext": root},
        "networkPolicy": {"nodes": [f"{fleet.cluster.plane.prefix}.0.0/24"]},
    }
    fleet.helm(
        "upgrade", "run", "k8s/chart", "--reuse-values", "--values=-", given=json.dumps(fast)
    )
    assert len(wait_training(fleet, old)) == 2, "the nodes' ports keep the pods apart"
    assert fleet.lost_rounds() == set()

    def conditions() -> set[str]:
        [job] = fleet.cluster.plane.items("jobs", "/apis/batch/v1")
        return {x["type"] for x in job["status"].get("conditions", [])}

    (shared / "done").touch()
    wait_for(lambda: not conditions().isdisjoint({"Failed", "Complete"}), "the Job has ended")
    pods = fleet.pods("learner")
    codes = exit_codes(pods)
    report(f"after rank 0's failed saves, the pods' exit codes were {codes}")
    assert "Failed" in conditions()
    assert {x["status"]["phase"] for x in pods.values()} == {"Failed"}
    assert codes["0"] == [1, 64]
    # The Job deletes the second pod of index 1, unless that has ended first.
    assert codes["1"] in ([75], [75, 75])
