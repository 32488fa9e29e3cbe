"""An operator's commands reach a fleet with TLS by its context alone, also after a failover."""

import base64
import json
import sys
import time

import safetensors.numpy

from tests.deploy.k8s.cluster import SYNCHRONIZERS, wait_for
from tests.support.clusters.fleet import DILOCO, NAMESPACE, Fleet
from tests.support.clusters.host import require_sandbox, run
from tests.support.clusters.proxy import http_proxy, socks_proxy
from tests.support.deploy.readme_image import SHAPES

require_sandbox()

OPERATOR = "certs/operator/operator"
REACH = (
    "--context=one", f"--tls-cert={OPERATOR}/tls.crt", f"--tls-key={OPERATOR}/tls.key",
    f"--tls-ca={OPERATOR}/ca.crt",
)  # fmt: skip


def test_commands_find_the_leader_after_a_failover(start_cluster, tmp_path):
    def diloco(*arguments: str) -> str:
        return run(*DILOCO, *arguments, cwd=tmp_path)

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


PLUGIN = """
import datetime, json, sys, time
time.sleep(3)
end = datetime.datetime.now(datetime.UTC) + datetime.timedelta(minutes=4)
status = {"token": sys.argv[1], "expirationTimestamp": f"{end:%Y-%m-%dT%H:%M:%SZ}"}
print(json.dumps({"apiVersion": sys.argv[2], "kind": "ExecCredential", "status": status}))
"""
"""Like a cloud's command line, it is slow, and its tokens expire soon."""


def test_the_least_role_suffices_behind_a_proxy_and_a_credential_plugin(
    start_cluster, tmp_path, monkeypatch
):
    fleet = Fleet(start_cluster("one", nodes=1))
    fleet.install(learners=1)
    fleet.wait_ready(synchronizer=2)
    fleet.kubectl.run("create", "serviceaccount", "me")
    rights = {
        "look": ("--verb=get,list", "--resource=pods"),
        "forward": ("--verb=create", "--resource=pods/portforward"),
        "certificate": ("--verb=get", "--resource=secrets", "--resource-name=operator-tls"),
    }
    for name, flags in rights.items():
        fleet.kubectl.run("create", "role", name, *flags)
        binding = (f"--role={name}", f"--serviceaccount={NAMESPACE}:me")
        fleet.kubectl.run("create", "rolebinding", name, *binding)
    version = "client.authentication.k8s.io/v1beta1"
    arguments = ["-c", PLUGIN, fleet.kubectl.run("create", "token", "me").strip(), version]
    plugin = {"apiVersion": version, "command": sys.executable, "args": arguments}
    fleet.cluster.plane.write_kubeconfig(tmp_path / "mine", {"exec": plugin})

    def role_through(proxy_url: str) -> str:
        with monkeypatch.context() as patch:
            patch.setenv("KUBECONFIG", str(tmp_path / "mine"))
            run("kubectl", "config", "set-cluster", "one", f"--proxy-url={proxy_url}")
            return json.loads(fleet.diloco("status", "--json"))["status"]["role"]

    requests: list[str] = []
    with http_proxy(requests) as proxy:
        assert role_through(f"http://me:secret@{proxy}") == "leading"
    assert requests
    assert all(base64.b64encode(b"me:secret").decode() in x for x in requests)

    targets: list[str] = []
    with socks_proxy(targets) as proxy:
        assert role_through(f"socks5://{proxy}") == "leading"
    assert targets
