"""An operator's commands reach a fleet with TLS by its context alone, also after a failover."""

from __future__ import annotations

import json
import sys
import time

import safetensors.numpy

from tests.deploy.k8s.cluster import SYNCHRONIZERS, wait_for
from tests.support.clusters.fleet import NAMESPACE, Fleet
from tests.support.clusters.host import require_sandbox, run
from tests.support.deploy.readme_image import SHAPES

require_sandbox()

OPERATOR = "certs/operator/operator"
REACH = (
    "--context=one", f"--tls-cert={OPERATOR}/tls.crt", f"--tls-key={OPERATOR}/tls.key",
    f"--tls-ca={OPERATOR}/ca.crt",
)  # fmt: skip


def test_commands_find_the_leader_after_a_failover(start_cluster, tmp_path):
    def diloco(*arguments: str) -> str:
        return run(sys.executable, "-m", "diloco_fleet.cli", *arguments, cwd=tmp_path)

    def status() -> dict:
        return json.loads(diloco("status", "--json", *REACH))

    def leader() -> dict:
        [found] = (x for x in status()["synchronizers"] if x["role"] == "leading")
        return found

    fleet = Fleet(start_cluster("one", nodes=1))
    members = (f"--synchronizer={x}" for x in SYNCHRONIZERS)
    diloco("certs", "fleet", *members, "--learners=local=2")
    fleet.kubectl.run("create", "namespace", NAMESPACE)
    for flags in ((), ("--learners=local",)):
        secrets = diloco("certs", "secrets", *flags)
        fleet.kubectl.run("apply", "--server-side", "--filename=-", given=secrets)
    fleet.install(tls={"mode": "secrets"})
    fleet.wait_merging(2, since=0)

    first = leader()
    fleet.kill(first["address"])
    fleet.wait_merging(2, since=time.time())
    assert leader()["term"] > first["term"]

    diloco("export", "--out=model", *REACH)
    model = safetensors.numpy.load_file(tmp_path / "model/model.safetensors")
    assert {name: x.shape for name, x in model.items()} == SHAPES

    diloco("drain", "local-1", *REACH)
    wait_for(
        lambda: [x["state"] for x in status()["status"]["learners"]] == ["live", "drained"],
        "the second learner has left",
    )
