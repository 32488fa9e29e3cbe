"""Access rules of a real Redis, started as the chart starts it with TLS."""

import contextlib
import os
import re
import shutil
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from diloco_fleet.chaos.kubernetes.pods import _redis_options
from synchronizer_server.membership.redis_client import RedisClient
from synchronizer_server.membership.redis_connections import RedisFiles
from synchronizer_server.membership.redis_lease import RedisLease
from tests.support.deploy.chart import render
from tests.support.deploy.chart_values import CERT_MANAGER
from tests.support.deploy.manifests import ROOT, Resource, containers, environment
from tests.support.programs import require_system_redis
from tests.support.synchronizer.lease_stores import RedisBackend, claim_of, take
from tests.support.synchronizer.redis_server import free_port
from tests.support.tls_files import Authority

pytestmark = pytest.mark.integration


PASSWORD = "secret"


def container(name: str) -> Resource:
    [found] = containers(render(**CERT_MANAGER), name)
    return found


class RedisPod:
    """Its container as a process on loopback, with variables filled in as the kubelet does."""

    def __init__(self, folder: Path, certificates: Path) -> None:
        self._container, port = container("redis"), str(free_port())
        self._places = {
            "/etc/redis-tls": str(certificates), "/data": str(folder), "6379": port,
            "@redis": "@127.0.0.1", "redis-cli": f"redis-cli -p {port}",
        }  # fmt: skip
        self._variables: dict[str, str] = {"PATH": os.defpath}
        for x in self._container["env"]:
            assert ("value" in x) != ("valueFrom" in x)
            given = PASSWORD if "secretKeyRef" in x.get("valueFrom", ()) else "uid"
            self._variables[x["name"]] = self.local(x.get("value", given))

    def local(self, text: str) -> str:
        text = re.sub(r"\$\((\w+)\)", lambda x: self._variables[x[1]], text)
        return re.sub("|".join(self._places), lambda x: self._places[x[0]], text)

    def execute(self, *command: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            command, env=self._variables, text=True, check=False,
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        )  # fmt: skip

    def ask(self, *words: str) -> str:
        """Runs redis-cli with the options that `diloco chaos` uses and returns its output."""
        pod = {"metadata": {}, "spec": {"containers": [self._container]}}
        return self.execute("redis-cli", *map(self.local, _redis_options(pod)), *words).stdout

    @contextlib.contextmanager
    def ready(self) -> Iterator[None]:
        command = map(self.local, self._container["command"] + self._container["args"])
        probe = [self.local(x) for x in self._container["readinessProbe"]["exec"]["command"]]
        with subprocess.Popen([*command, "--bind", "127.0.0.1"], env=self._variables) as process:
            try:
                deadline = time.monotonic() + 60
                while (probed := self.execute(*probe)).returncode:
                    assert process.poll() is None
                    assert time.monotonic() < deadline, probed.stdout
                    time.sleep(0.02)
                yield
            finally:
                process.kill()


def test_synchronizers_are_the_user_that_they_are_in_compose() -> None:
    user = (ROOT / "compose/redis/users.acl").read_text().splitlines()[-1]
    user = user.replace("#PASSWORD_SHA256", ">$(REDIS_PASSWORD)")
    assert f"--{user} --" in " ".join(container("redis")["args"])
    url = environment(container("synchronizer"))["DILOCO_REDIS"]
    assert url.startswith("rediss://synchronizer@")


@pytest.mark.redis
@pytest.mark.asyncio
async def test_the_lease_outlives_a_kill_and_its_password_opens_nothing_else(
    tmp_path: Path,
) -> None:
    require_system_redis()
    authority = Authority(tmp_path)
    own = authority.server()
    shutil.copy(authority.ca, own.cert.parent)
    pod = RedisPod(tmp_path, own.cert.parent)
    url = pod.local(environment(container("synchronizer"))["DILOCO_REDIS"])
    (password := tmp_path / "password").write_text(PASSWORD)

    def connected() -> contextlib.aclosing[RedisClient]:
        files = RedisFiles(ca=authority.ca, cert=own.cert, key=own.key, password=password)
        return contextlib.aclosing(RedisClient(url, "run", files=files, timeout_s=30.0))

    with pod.ready():
        async with connected() as client:
            await take(RedisLease(client), claim_of(RedisBackend(client.where, run_id="run"), 1))
        for words in ("flushall", "get other", "config get dir", "acl list"):
            assert "NOPERM" in pod.ask("--user", "synchronizer", "--pass", PASSWORD, *words.split())
        for user in ("default", "pod"):
            assert "WRONGPASS" in pod.ask("--user", user, "--pass", PASSWORD, "ping")
        assert "NOPERM" in pod.ask("config", "get", "dir")
    with pod.ready():
        async with connected() as client:
            assert (await RedisLease(client).read()).term == 1
            assert pod.ask("flushall").strip() == "OK"
            assert (await RedisLease(client).read()).term == 0
