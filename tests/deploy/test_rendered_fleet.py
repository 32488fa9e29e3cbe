"""The chart's default containers train on loopback, with the Secrets that its caretaker fills."""

import contextlib
import json
import os
import re
import shutil
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

from benchmarks.harness.polling import wait_for
from tests.support.deploy.chart import render
from tests.support.deploy.chart_values import DATACENTER, HUB
from tests.support.deploy.manifests import Pod, Resource, find, pods, walk
from tests.support.deploy.namespace import Namespace
from tests.support.programs import require_system_redis
from tests.support.synchronizer.redis_server import free_port

pytestmark = [pytest.mark.integration, pytest.mark.release]

SCRIPT = """
import torch
from learner_client import Learner

model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Linear(8, 8))
optimizer = torch.optim.AdamW(model.parameters())
with Learner(model, optimizer, tokens_per_step=4) as learner:
    while not learner.finished:
        optimizer.zero_grad()
        model(torch.randn(4, 8)).square().mean().backward()
        optimizer.step()
"""
VALUES = {
    "command": ["python", "-c", SCRIPT],
    "run": {"total_global_steps": 0},
    "learner": {"env": [{"name": "DILOCO_PACE", "value": "0.05"}]},
}
SYNCHRONIZERS = ("synchronizer-0", "synchronizer-1")
PATH = f"{Path(sys.executable).parent}:{os.defpath}"


class Machine:
    """Runs pods as processes. Volumes become folders, and Services become ports on loopback."""

    def __init__(self, folder: Path, stack: contextlib.ExitStack) -> None:
        self._folder, self._stack = folder, stack
        self.ports = {x: str(free_port()) for x in (*SYNCHRONIZERS, "redis", "relay-dc-a-0")}
        self.processes: dict[str, subprocess.Popen] = {}

    def start_hub(self, release: list[Resource]) -> Namespace:
        """Starts the caretaker, Redis and both synchronizers."""
        namespace = Namespace(release)
        account = self._folder / "account"
        api = self._stack.enter_context(namespace.served(account))
        places = {"/var/run/secrets/kubernetes.io/serviceaccount": str(account)}
        # Its record of the run needs the cluster's DNS.
        self.start("caretaker", release, namespace, places, api | {"RELEASE": ""})
        places = {"6379": self.ports["redis"]}
        self.start("redis", release, namespace, places)
        for name, peer in (SYNCHRONIZERS, SYNCHRONIZERS[::-1]):
            places = {
                "$peer:50051": f"localhost:{self.ports[peer]}",
                "$POD_NAME:50051": f"localhost:{self.ports[name]}",
                "0.0.0.0:50051": f"127.0.0.1:{self.ports[name]}",
            }
            self.start(name, release, namespace, places)
        _key(namespace, "operator-tls", "tls.crt")
        return namespace

    def start(self, name, release, namespace, places=None, variables=None) -> None:
        """Starts a pod of the workload with a like name, once its Secrets are filled."""
        kind = name.removesuffix("-0").removesuffix("-1") if "learner" not in name else name
        [pod] = (x for x in pods(release) if x.name.split("/")[1].startswith(kind))
        root = self._folder / name
        self._mount(pod, root, release, namespace)
        *inits, main = [*pod.spec.get("initContainers", []), *pod.spec["containers"]]
        for container in (*inits, main):
            mounts = {x["mountPath"]: f"{root / x['name']}" for x in container["volumeMounts"]}
            localize = self._localizer(mounts | (places or {}))
            given = _variables(container, name, release, namespace, localize) | (variables or {})
            words = [*container["command"], *container.get("args", [])]
            words = [localize(_expand(x, given)) for x in words]
            if name == "redis":
                words = [
                    shutil.which("redis-server", path=os.defpath),
                    *words[1:],
                    "--bind",
                    "127.0.0.1",
                ]
            process = self._stack.enter_context(subprocess.Popen(words, env=given, cwd=root))
            self._stack.callback(process.terminate)
            assert container is main or process.wait() == 0
        self.processes[name] = process

    def _mount(self, pod: Pod, root: Path, release: list[Resource], namespace: Namespace) -> None:
        for volume in [*pod.spec["volumes"], *({"name": x} for x in pod.claims)]:
            (folder := root / volume["name"]).mkdir(parents=True)
            files = {}
            if "configMap" in volume:
                data = find(release, "ConfigMap", volume["configMap"]["name"])["data"]
                files = {key: text.encode() for key, text in data.items()}
            for source in walk(volume, "secret"):
                secret = source.get("secretName") or source["name"]
                files |= {x["path"]: _key(namespace, secret, x["key"]) for x in source["items"]}
            for path, content in files.items():
                (folder / path).parent.mkdir(exist_ok=True)
                (folder / path).write_bytes(content)
                (folder / path).chmod(0o440)

    def _localizer(self, places: dict[str, str]):
        services = {f"{x}:50051": f"localhost:{self.ports[x]}" for x in SYNCHRONIZERS}
        relay = self.ports["relay-dc-a-0"]
        places = places | services | {"redis:6379": f"localhost:{self.ports['redis']}"}
        places |= {
            "relay-dc-a-0:50071": f"localhost:{relay}",
            "0.0.0.0:50071": f"127.0.0.1:{relay}",
        }
        # Other listeners get any port. A mount path counts only at the start of a path.
        known = "|".join(map(re.escape, sorted(places, key=len, reverse=True)))
        pattern = re.compile(rf"(?<![\w/])(?:{known})|0\.0\.0\.0:\d+")

        def localize(text: str) -> str:
            if text.startswith(str(self._folder)):
                return text
            return pattern.sub(lambda x: places.get(x[0]) or f"127.0.0.1:{free_port()}", text)

        return localize

    def diloco(self, *arguments: str, operator: dict[str, bytes]) -> subprocess.CompletedProcess:
        """Runs an operator's command with the files of a Secret, or in plaintext without any."""
        flags = [] if operator else ["--insecure"]
        for flag, name in (("cert", "tls.crt"), ("key", "tls.key"), ("ca", "ca.crt")):
            if name in operator:
                (self._folder / name).write_bytes(operator[name])
                flags.append(f"--tls-{flag}={self._folder / name}")
        address = ",".join(f"localhost:{self.ports[x]}" for x in SYNCHRONIZERS)
        source = address if arguments[0] == "export" else f"--address={address}"
        command = (sys.executable, "-m", "diloco_fleet.cli", *arguments, source)
        return subprocess.run(
            (*command, *flags), capture_output=True, text=True, check=False, cwd=self._folder
        )

    def wait_for_rounds(self, namespace: Namespace) -> Resource:
        """Waits for five more rounds, and returns the leader's status."""
        steps = []

        def look() -> Resource | None:
            assert [x for x, process in self.processes.items() if process.poll() is not None] == []
            done = self.diloco("status", "--json", operator=namespace.files("operator-tls"))
            status = json.loads(done.stdout or "{}").get("status")
            if not status or status["role"] != "leading":
                return None
            steps.append(int(status["global_step"]))
            return status if steps[-1] >= steps[0] + 5 else None

        return wait_for(look, "five rounds", timeout_s=120, poll_s=1)


def _key(namespace: Namespace, secret: str, key: str) -> bytes:
    return wait_for(lambda: namespace.files(secret).get(key), f"{key} in {secret}", timeout_s=60)


def _expand(text: str, variables: dict[str, str]) -> str:
    return re.sub(r"\$\((\w+)\)", lambda x: variables.get(x[1], x[0]), text)


def _variables(container, name, release, namespace, localize) -> dict[str, str]:
    """Fills in a container's variables as the kubelet does. Every field of a pod is its name."""
    found = {x: os.environ[x] for x in ("PYTHONPATH", "PYTHONPYCACHEPREFIX") if x in os.environ}
    found["PATH"] = PATH
    if "envFrom" in container:
        found |= find(release, "ConfigMap", "run")["data"]
    for variable in container.get("env", []):
        if source := variable.get("valueFrom", {}).get("secretKeyRef"):
            found[variable["name"]] = _key(namespace, source["name"], source["key"]).decode()
        else:
            found[variable["name"]] = localize(_expand(variable.get("value", name), found))
    return found


@pytest.fixture
def machine(tmp_path):
    require_system_redis()
    with contextlib.ExitStack() as stack:
        yield Machine(tmp_path, stack)


def test_a_default_release_trains_and_admits_only_its_own_certificates(machine):
    release = render(**VALUES, learners=1)
    namespace = machine.start_hub(release)
    machine.start("learner-0", release, namespace)
    status = machine.wait_for_rounds(namespace)
    assert [x["learner_id"] for x in status["learners"]] == ["local-0"]
    assert [x["in_sync"] for x in status["replication"]["replicas"]] == [True]

    operator = namespace.files("operator-tls")
    assert machine.diloco("export", "--out=model", operator=operator).returncode == 0
    learners = namespace.files("local-learners-tls")
    learner = operator | {f"tls.{x}": learners[f"local-0.{x}"] for x in ("crt", "key")}
    assert machine.diloco("status", operator={}).returncode
    assert "PERMISSION_DENIED" in machine.diloco("drain", "local-0", operator=learner).stderr
    assert namespace.forbidden == []


def test_a_datacenter_and_its_relay_join_with_codes_and_outlive_a_synchronizer(machine):
    values = VALUES | {"datacenters": {"dc-a": 2}, "relay": {"enabled": True}}
    values["run"] = values["run"] | {"quorum": 2}  # A sum needs two pushes.
    hub = machine.start_hub(render(**values, **HUB))

    def invite(*flags: str) -> str:
        ask = partial(
            machine.diloco, "invite", "--days=inf", *flags, operator=hub.files("operator-tls")
        )
        return wait_for(lambda: ask().stdout, "a code", timeout_s=60).strip()

    codes = {"code": invite(), "relayCode": invite("--relay=dc-a", "--host=localhost")}
    release = render(**values, **DATACENTER, hub={"addresses": ["localhost"] * 2, **codes})
    datacenter = Namespace(release)
    for pod in ("relay-dc-a-0", "learner-0", "learner-1"):
        machine.start(pod, release, datacenter)

    def num_sums() -> int:
        return sum(int(x["num_sums"]) for x in machine.wait_for_rounds(hub).get("sites", []))

    wait_for(num_sums, "the relay's sums", timeout_s=60)
    status = machine.wait_for_rounds(hub)
    assert {x["learner_id"] for x in status["learners"]} == {"dc-a-0", "dc-a-1"}
    shown = machine.diloco("status", "--json", operator=hub.files("operator-tls")).stdout
    [address] = (x["address"] for x in json.loads(shown)["synchronizers"] if x["role"] == "leading")
    [leader] = (x for x in SYNCHRONIZERS if address.endswith(machine.ports[x]))
    machine.processes.pop(leader).kill()
    assert int(machine.wait_for_rounds(hub)["claim"]["term"]) > int(status["claim"]["term"])
