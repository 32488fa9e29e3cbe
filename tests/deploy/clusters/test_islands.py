"""The chart runs one learner as several pods under torchrun."""

from __future__ import annotations

import time

from tests.deploy.k8s.cluster import wait_for
from tests.support.clusters.fleet import NAMESPACE, Fleet
from tests.support.clusters.host import require_sandbox

require_sandbox()

SCRIPT = """
import torch
from learner_client import Island

torch.distributed.init_process_group("gloo")
assert torch.distributed.get_world_size() == 2
layers = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.Linear(64, 64))
model = torch.nn.parallel.DistributedDataParallel(layers)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
with Island(model) as island:
    while not (island.finished or island.draining):
        optimizer.zero_grad()
        (model(torch.randn(8, 64)) - torch.randn(8, 64)).square().mean().backward()
        optimizer.step()
        island.step(num_tokens=8)
"""


def test_an_island_of_two_pods_returns_after_losing_one(start_cluster):
    fleet = Fleet(start_cluster("two", nodes=2))
    fleet.kubectl.run("create", "namespace", NAMESPACE)
    fleet.kubectl.run("create", "configmap", "script", f"--from-literal=island.py={SCRIPT}")
    learner = {
        "pods": 2,
        "volumes": [{"name": "script", "configMap": {"name": "script"}}],
        "volumeMounts": [{"name": "script", "mountPath": "/script"}],
    }
    fleet.install(command=["torchrun", "/script/island.py"], learners=1, learner=learner)
    fleet.wait_merging(1, since=0)
    fleet.wait_ready(learner=2)

    old = fleet.ready("learner")
    fleet.kubectl.run("delete", "pod", max(old))
    wait_for("both pods have ended", lambda: old.isdisjoint(fleet.ready("learner")))
    fleet.wait_merging(1, since=time.time())
    fleet.wait_ready(learner=2)
    assert fleet.lost_rounds() == set()
