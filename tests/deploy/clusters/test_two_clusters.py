"""The shipped chaos scenarios pass on a hub and a datacenter that are joined by mutual TLS."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from tests.deploy.k8s.cluster import SYNCHRONIZERS, wait_for
from tests.support.clusters.fleet import NAMESPACE, Fleet
from tests.support.clusters.host import require_sandbox, run

require_sandbox()

DILOCO = (sys.executable, "-m", "diloco_fleet.cli")
SCENARIOS = os.environ.get(
    "K8S_SCENARIOS", "learner-kill leader-kill shard-kill datacenter-partition"
)
"""Arguments of `diloco chaos run`."""


def give_certificates(hub: Fleet, datacenter: Fleet, folder: Path) -> None:
    """Follows the steps of docs/helm.md for a cluster without cert-manager."""

    def certs(*arguments: str) -> str:
        return run(*DILOCO, "certs", *arguments, cwd=folder)

    certs("fleet", *(f"--synchronizer={x}" for x in SYNCHRONIZERS), "--learners=dc-a=3")
    for shard in (f"{x}-shard" for x in SYNCHRONIZERS):
        hosts = (f"--host={shard}-{index}.{shard}" for index in range(2))
        certs("issue", "--keep", f"synchronizer/{shard}", *hosts)
    for fleet, flags in ((hub, ()), (datacenter, ("--learners=dc-a",))):
        fleet.kubectl.run("create", "namespace", NAMESPACE)
        fleet.kubectl.run("apply", "--server-side", "--filename=-", given=certs("secrets", *flags))


def balancer_of(hub: Fleet, service: str) -> str:
    def look() -> list[dict[str, str]] | None:
        return hub.kubectl.get("service", service)["status"]["loadBalancer"].get("ingress")

    return wait_for(f"a load balancer for {service}", look)[0]["hostname"]


def test_chaos_scenarios_pass_across_clusters(start_cluster, tmp_path, report):
    hub, datacenter = (Fleet(start_cluster(name, nodes=1)) for name in ("hub", "dc-a"))
    give_certificates(hub, datacenter, tmp_path)
    values = {"datacenters": {"dc-a": 3}, "tls": {"mode": "secrets"}, "synchronizer": {"shards": 2}}
    hub.install(role="hub", **values)
    addresses = [balancer_of(hub, service) for service in SYNCHRONIZERS]
    datacenter.install(role="datacenter", datacenter="dc-a", hub={"addresses": addresses}, **values)
    hub.wait_ready(redis=1, synchronizer=2, shard=4)
    datacenter.wait_ready(learner=3)

    me = "certs/operator/operator"
    command = (
        *DILOCO, "chaos", "run", *SCENARIOS.split(), "--injector=kubernetes",
        "--context=hub", "--context=dc-a",
        f"--tls-cert={me}/tls.crt", f"--tls-key={me}/tls.key", f"--tls-ca={me}/ca.crt",
    )  # fmt: skip
    with (tmp_path / "chaos.log").open("w") as log:
        done = subprocess.run(command, cwd=tmp_path, stdout=log, stderr=log, check=False)
    report((tmp_path / "chaos.log").read_text())
    assert done.returncode == 0
