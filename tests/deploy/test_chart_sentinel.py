"""The chart's Redis and Sentinel containers, run as processes on loopback."""

import asyncio
import contextlib
import os
import re
import shutil
import subprocess

import pytest

from benchmarks.harness.polling import wait_for
from decoupled_diloco.errors import DilocoError
from diloco_fleet.local.plan import free_ports
from synchronizer_server.membership.redis_client import RedisClient
from synchronizer_server.membership.redis_connections import RedisFiles
from synchronizer_server.membership.redis_lease import RedisLease
from tests.support.deploy.chart import render
from tests.support.deploy.manifests import ROOT, environment, find
from tests.support.programs import require_system_redis
from tests.support.synchronizer.lease_stores import RedisBackend, claim_of, take
from tests.support.tls_files import Authority

pytestmark = [pytest.mark.integration, pytest.mark.redis]


PASSWORD = "se/cr+et#@="


class Pods:
    """The three pods. Pod N has the address 127.0.0.(N + 1) in place of the name ``redis-N``."""

    def __init__(self, resources, folder, certificates):
        require_system_redis()
        spec = find(resources, "StatefulSet", "redis")["spec"]["template"]["spec"]
        self._containers, self._folder, self._running = spec["containers"], folder, {}
        self._places = dict(zip(("26379", "6379"), map(str, free_ports(0, 0)), strict=True))
        self._places |= {f"redis-{index}": f"127.0.0.{index + 1}" for index in range(3)}
        self._places |= {"/etc/redis-tls": str(certificates)}
        self._places["milliseconds diloco 5000"] = "milliseconds diloco 1000"

    def local(self, text, index=0):
        host, own = f"127.0.0.{index + 1}", self._folder / str(index)
        places = self._places | {"/data": str(own), "/tmp": str(own)}
        places |= {"redis-cli": f"redis-cli -h {host}", "--aclfile": f"--bind {host} --aclfile"}
        return re.sub("|".join(map(re.escape, places)), lambda x: places[x[0]], text)

    def _variables(self, index):
        names = {"POD_NAME": self.local(f"redis-{index}"), "PATH": os.defpath}
        return names | {"REDIS_PASSWORD": PASSWORD, "REDISCLI_AUTH": "admin-secret"}

    def start(self, index):
        (self._folder / str(index)).mkdir(exist_ok=True)
        self._running[index] = [
            subprocess.Popen(
                [*x["command"], self.local(x["args"][0], index)], env=self._variables(index)
            )
            for x in self._containers
        ]

    def kill(self, *indices):
        for index in indices or [*self._running]:
            for process in self._running.pop(index):
                process.kill()
                process.wait()

    def is_ready(self, index):
        assert all(process.poll() is None for process in self._running[index])
        probes = (x["readinessProbe"]["exec"]["command"][-1] for x in self._containers)
        script = self.local(" && ".join(["sleep 0.2", *probes]), index)
        return not subprocess.call(["sh", "-c", script], env=self._variables(index))

    def primary_of(self, index):
        """The host that a server replicates from; None for a primary."""
        found = re.search(r"replicaof (\S+)", (self._folder / f"{index}/redis.conf").read_text())
        return found and found[1]


def test_synchronizers_have_the_rules_of_compose():
    rules = (ROOT / "compose/redis/users.acl").read_text().partition("#PASSWORD_SHA256")[2]
    redis = find(render(redis={"sentinel": True}), "StatefulSet", "redis")
    assert rules in redis["spec"]["template"]["spec"]["containers"][0]["args"][0]


@pytest.fixture
def deployment(tmp_path):
    """Three ready pods under TLS, and a function that says whether they hold the leader lease."""
    resources = render(redis={"sentinel": True}, tls={"mode": "cert-manager"})
    authority = Authority(tmp_path)
    own = authority.server(hosts=("127.0.0.1", "127.0.0.2", "127.0.0.3"))
    shutil.copy(authority.ca, own.cert.parent)
    pods = Pods(resources, tmp_path, own.cert.parent)
    spec = find(resources, "StatefulSet", "synchronizer")["spec"]["template"]["spec"]
    url = pods.local(environment(spec["containers"][0])["DILOCO_REDIS"])
    (tmp_path / "password").write_text(PASSWORD)
    files = RedisFiles(ca=authority.ca, cert=own.cert, key=own.key, password=tmp_path / "password")

    async def term(acquire):
        async with contextlib.aclosing(
            RedisClient(url, "run", files=files, timeout_s=10)
        ) as client:
            if acquire:
                await take(RedisLease(client), claim_of(RedisBackend(url, run_id="run"), 1))
            return (await RedisLease(client).read()).term

    def has_lease(*, acquire=False):
        with contextlib.suppress(DilocoError):
            return asyncio.run(term(acquire)) == 1
        return False

    try:
        for index in range(3):
            pods.start(index)
        wait_for(lambda: all(map(pods.is_ready, range(3))), "all pods are ready")
        yield pods, has_lease
    finally:
        pods.kill()


def test_a_synchronizer_finds_the_primary_and_acquires_the_lease(deployment):
    pods, has_lease = deployment
    assert [pods.primary_of(index) for index in range(3)] == [None, "127.0.0.1", "127.0.0.1"]
    assert has_lease(acquire=True)


@pytest.mark.release
def test_the_lease_survives_the_loss_of_the_primarys_pod_which_returns_as_a_replica(deployment):
    pods, has_lease = deployment
    assert has_lease(acquire=True)
    pods.kill(0)
    wait_for(lambda: pods.is_ready(1) and pods.is_ready(2), "a replica is promoted")
    wait_for(has_lease, "the new primary has the lease")
    pods.kill(1, 2)
    pods.start(1)
    pods.start(2)
    wait_for(has_lease, "restarted pods remember the new primary")
    pods.start(0)
    wait_for(lambda: pods.primary_of(0) and pods.is_ready(0), "the old primary replicates")
    assert pods.primary_of(0) in {"127.0.0.2", "127.0.0.3"}
