"""A fake Kubernetes API, in this process or over HTTP for kubectl. Deleted pods return at once."""

import asyncio
import json
import ssl
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl

import pytest
import yaml
from aiohttp import web

from diloco_fleet.admin.kubernetes.cluster import Cluster
from diloco_fleet.admin.kubernetes.kubectl import failure_of, refusal_of
from tests.support.chaos.fake_exec import Answer, NotRun, kubectl_says, respond
from tests.support.chaos.fake_forward import forward
from tests.support.programs import require

NAMESPACE = "diloco"
NOWHERE = ("127.0.0.1:9", "127.0.0.1:9")
"""Addresses at which no synchronizer listens."""
PART_OF = {"app.kubernetes.io/part-of": "decoupled-diloco"}
INDEX = "batch.kubernetes.io/job-completion-index"

Object = dict[str, Any]

PLURALS = {
    "pods": "Pod",
    "jobs": "Job",
    "statefulsets": "StatefulSet",
    "networkpolicies": "NetworkPolicy",
    "leases": "Lease",
    "nodes": "Node",
    "secrets": "Secret",
    "configmaps": "ConfigMap",
    "services": "Service",
}
_PODS = {"name": "pods", "singularName": "pod", "namespaced": True, "kind": "Pod", "verbs": ["get"]}
_DISCOVERY = {
    "/version": {"major": "1", "minor": "32", "gitVersion": "v1.32.0"},
    "/api": {"kind": "APIVersions", "versions": ["v1"]},
    "/apis": {"kind": "APIGroupList", "groups": []},
    "/api/v1": {"kind": "APIResourceList", "groupVersion": "v1", "resources": [_PODS]},
}


def component(role: str) -> dict[str, str]:
    return {**PART_OF, "app.kubernetes.io/component": role}


class FakeCluster:
    """A namespace with two synchronizers, three learners and Redis on two nodes.

    Attributes:
        objects: by kind and name.
        executed: pod and command of everything that was run in a pod.
        held_up: pods that a disruption budget keeps where they are.
        forbidden: verb and resource of operations that are not permitted.
        refused: verb and resource of requests that fail, with their status.
        answers: a program's output in a pod, keyed by an argument of its command.
        asked: method and path of every request.
        is_restricted: whether Pod Security admission refuses ephemeral containers.
        ephemeral_state: the state in which an added ephemeral container is reported.

    Args:
        network: the first three numbers of its pods' addresses.
    """

    def __init__(self, network: str = "10.0.0") -> None:
        self.is_restricted = True
        self.ephemeral_state: Object = {"running": {}}
        self._network = network
        self.objects: dict[str, dict[str, Object]] = {kind: {} for kind in PLURALS.values()}
        self.executed: list[tuple[str, list[str]]] = []
        self.held_up: set[str] = set()
        self.forbidden: set[tuple[str, str]] = set()
        self.refused: dict[tuple[str, str], int] = {}
        self.answers: dict[str, Callable[[str], Answer]] = {}
        self.asked: list[str] = []
        self.ports: dict[str, int] = {}
        self.lives: Counter[str] = Counter()
        self._version = 0
        for node in ("node-a", "node-b"):
            self.add("Node", node, spec={})
        self.workload("StatefulSet", "synchronizer", "synchronizer", 2)
        self.workload("StatefulSet", "redis", "redis", 1)
        for index in range(2):
            self.start("synchronizer", index, node=f"node-{'ab'[index]}")
        self.start("redis", 0, node="node-b")
        for index in range(3):
            self.workload("Job", f"learner-{index}", "learner", 1)
            self.start(f"learner-{index}", 0, node=f"node-{'aab'[index]}")

    # -- what there is ----------------------------------------------------------------------------

    def add(self, kind: str, name: str, **values: Any) -> Object:
        self._version += 1
        made = {"metadata": {"name": name, "namespace": NAMESPACE, "labels": {}}, **values}
        made["metadata"] |= {"uid": f"uid-{self._version}", "resourceVersion": str(self._version)}
        self.objects[kind][name] = made
        return made

    def workload(self, kind: str, name: str, role: str, number: int) -> None:
        size = "replicas" if kind == "StatefulSet" else "completions"
        template = {
            "metadata": {"labels": component(role)},
            "spec": {"containers": [{"name": role}]},
        }
        self.add(kind, name, spec={size: number, "template": template}, status={})

    def start(self, workload: str, index: int, node: str = "node-a", suffix: str = "") -> Object:
        kind = "Job" if workload in self.objects["Job"] else "StatefulSet"
        labels = self.objects[kind][workload]["spec"]["template"]["metadata"]["labels"]
        role = labels["app.kubernetes.io/component"]
        # A Job's pod without an index has no host name of its own, so the Job's stands in for it.
        is_numbered = kind != "Job" or "completionMode" in self.objects[kind][workload]["spec"]
        hostname = f"{workload}-{index}" if is_numbered else workload
        name = f"{hostname}{'-' if kind == 'Job' else ''}{suffix}"
        if kind == "Job":
            self.lives[role] += 1
            name += f"x{self.lives[role]}"
        env = [
            {"name": "DILOCO_RUN_DIR", "value": "/run/diloco"},
            {"name": "DILOCO_JOURNAL", "value": "/state/journal.jsonl"},
        ]
        pod = self.add(
            "Pod",
            name,
            apiVersion="v1",
            spec={
                "nodeName": node,
                "hostname": hostname,
                "shareProcessNamespace": role != "redis",
                "containers": [
                    {
                        "name": role,
                        "env": env if role != "redis" else [],
                        "ports": [{"name": "grpc", "containerPort": 50051}],
                    }
                ],
            },
            status={
                "phase": "Running",
                "podIP": f"{self._network}.{self._version}",
                "containerStatuses": [{"name": role, "restartCount": 0, "state": {"running": {}}}],
            },
        )
        pod["kind"] = "Pod"
        meta = pod["metadata"]
        meta["labels"] = labels | ({INDEX: str(index)} if kind == "Job" else {})
        meta["ownerReferences"] = [{"kind": kind, "name": workload, "controller": True}]
        meta["creationTimestamp"] = f"2026-01-01T00:00:{self._version % 60:02d}Z"
        return pod

    def lay_out(self, resources: list[Object]) -> None:
        """Gives the cluster the workloads and policies of a build, and a pod for each of them."""
        for kind in ("StatefulSet", "Job", "NetworkPolicy", "Pod"):
            self.objects[kind].clear()
        for resource in resources:
            if resource["kind"] in {"StatefulSet", "Job", "NetworkPolicy"}:
                made = self.add(resource["kind"], resource["metadata"]["name"])
                made["spec"] = resource["spec"]
        for kind, size in (("StatefulSet", "replicas"), ("Job", "completions")):
            for name, found in self.objects[kind].items():
                for index in range(found["spec"].get(size, 1)):
                    pod = self.start(name, index)
                    template = found["spec"]["template"]
                    pod["spec"] |= template["spec"]
                    pod["metadata"]["labels"] |= template["metadata"]["labels"]

    def pod(self, hostname: str) -> Object:
        """The pod of a workload's index, as it is now."""
        [found] = [x for x in self.objects["Pod"].values() if x["spec"]["hostname"] == hostname]
        return found

    def marks(self) -> set[str]:
        """Every object that chaos has marked or made."""
        return {
            f"{kind} {name}"
            for kind, named in self.objects.items()
            for name, found in named.items()
            if any("chaos" in key for key in found["metadata"]["labels"])
        }

    def end(self, hostname: str) -> None:
        """Removes a pod without recreating it."""
        del self.objects["Pod"][self.pod(hostname)["metadata"]["name"]]

    def renew(self, pod: Object) -> None:
        """Removes a pod and lets its workload recreate it."""
        del self.objects["Pod"][pod["metadata"]["name"]]
        [owner] = pod["metadata"]["ownerReferences"]
        index = int(
            pod["metadata"]["labels"].get(INDEX, pod["spec"]["hostname"].rpartition("-")[2])
        )
        if owner["kind"] == "Job" or self.replicas(owner["name"]) > index:
            self.start(owner["name"], index)

    def replicas(self, name: str) -> int:
        return int(self.objects["StatefulSet"][name]["spec"]["replicas"])

    def scaled(self, name: str) -> None:
        """A StatefulSet has another size."""
        there = {x["spec"]["hostname"]: x for x in self.objects["Pod"].values()}
        wanted = {f"{name}-{index}" for index in range(self.replicas(name))}
        for hostname, pod in there.items():
            owner = pod["metadata"]["ownerReferences"][0]["name"]
            if owner == name and hostname not in wanted:
                del self.objects["Pod"][pod["metadata"]["name"]]
        for hostname in wanted - set(there):
            self.start(name, int(hostname.rpartition("-")[2]))

    # -- what is asked ----------------------------------------------------------------------------

    def handle(self, method: str, path: str, query: dict[str, str], body: Any) -> Object:
        self.asked.append(f"{method} {path}")
        parts = path.strip("/").split("/")
        if "selfsubjectaccessreviews" in parts:
            wanted = body["spec"]["resourceAttributes"]
            name = "/".join(filter(None, (wanted["resource"], wanted.get("subresource", ""))))
            return {"status": {"allowed": (wanted["verb"], name) not in self.forbidden}}
        plural = next(part for part in parts if part in PLURALS)
        kind, rest = PLURALS[plural], parts[parts.index(plural) + 1 :]
        failing = self.refused.get((method, plural))
        if failing is not None:
            raise RefusedError(failing, f"{plural} say no")
        if not rest:
            return self._create(kind, body) if method == "POST" else self._list(kind, query)
        if rest[1:] == ["ephemeralcontainers"]:
            return self._add_ephemeral(self._of_one("GET", kind, rest, None), query, body)
        return self._of_one(method, kind, rest, body)

    def _add_ephemeral(self, pod: Object, query: dict[str, str], body: Object) -> Object:
        if self.is_restricted:
            raise RefusedError(403, 'violates PodSecurity "restricted:latest"')
        if query.get("dryRun") != "All":
            [container] = body["spec"]["ephemeralContainers"]
            pod["spec"].setdefault("ephemeralContainers", []).append(container)
            status = {"name": container["name"], "state": self.ephemeral_state}
            pod["status"].setdefault("ephemeralContainerStatuses", []).append(status)
        return pod

    def _create(self, kind: str, body: Object) -> Object:
        name = body["metadata"]["name"]
        if name in self.objects[kind]:
            raise RefusedError(409, f"{name} already exists")
        made = self.add(kind, name)
        made |= {key: value for key, value in body.items() if key != "metadata"}
        made["metadata"] |= body["metadata"]
        return made

    def _list(self, kind: str, query: dict[str, str]) -> Object:
        selector = [x for x in query.get("labelSelector", "").split(",") if x]
        found = [
            x
            for x in self.objects[kind].values()
            if all(_selects(x["metadata"]["labels"], part) for part in selector)
        ]
        return {"items": found}

    def _of_one(self, method: str, kind: str, rest: list[str], body: Any) -> Object:
        name = rest[0]
        found = self.objects[kind].get(name)
        if found is None:
            raise RefusedError(404, f"{name} not found")
        if rest[1:] == ["eviction"]:
            self._check(found, body.get("deleteOptions") or {})
            if name in self.held_up:
                raise RefusedError(
                    429, "Cannot evict pod as it would violate the disruption budget."
                )
            self.renew(found)
        elif method == "DELETE":
            self._check(found, body or {})
            if kind == "Pod":
                self.renew(found)
            else:
                del self.objects[kind][name]
        elif method == "PUT":
            self._check(found, {"preconditions": body["metadata"]})
            self._version += 1
            self.objects[kind][name] = body
            body["metadata"]["resourceVersion"] = str(self._version)
            return dict(body)
        elif method == "PATCH":
            _merge(found, body)
            if kind == "StatefulSet":
                self.scaled(name)
        return found

    @staticmethod
    def _check(found: Object, options: Object) -> None:
        for key, wanted in (options.get("preconditions") or {}).items():
            if key in {"uid", "resourceVersion"} and found["metadata"][key] != wanted:
                raise RefusedError(409, f"{key} is another one")

    def execute(self, name: str, command: list[str]) -> Answer:
        self.executed.append((name, command))
        text = " ".join(command)
        for word, answer in self.answers.items():
            if word in text:
                return answer(name)
        pod = self.objects["Pod"][name]
        if "KILL" in command:
            if pod["metadata"]["ownerReferences"][0]["kind"] == "Job":
                self.renew(pod)
            else:
                pod["status"]["containerStatuses"][0]["restartCount"] += 1
            return 137, ""  # the shell is killed with its container
        if "STOP" in command or "CONT" in command:
            pod["frozen"] = "STOP" in command
        return 0, ""


class RefusedError(Exception):
    """The API rejects a request."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


def _selects(labels: dict[str, str], part: str) -> bool:
    key, equals, value = part.partition("=")
    return labels.get(key) == value if equals else key in labels


def _merge(into: Object, patch: Object) -> None:
    for key, value in patch.items():
        if value is None:
            into.pop(key, None)
        elif isinstance(value, dict):
            _merge(into.setdefault(key, {}), value)
        else:
            into[key] = value


class _Server:
    """Serves a fake cluster."""

    def __init__(self, fake: FakeCluster) -> None:
        self._fake = fake

    async def answer(self, request: web.Request) -> web.StreamResponse:
        parts = request.path.split("/")
        if request.path in _DISCOVERY:
            return web.json_response(_DISCOVERY[request.path])
        if parts[-1] in {"exec", "portforward"} and parts[-2] not in self._fake.objects["Pod"]:
            return _refusal(404, f"pods {parts[-2]} not found")
        if parts[-1] == "exec":
            answer = self._fake.execute(parts[-2], request.query.getall("command"))
            return await respond(request, answer)
        if parts[-1] == "portforward":
            # As under a Role without `get`, kubectl must fall back from a WebSocket to SPDY.
            if request.method == "GET" or ("POST", "portforward") in self._fake.refused:
                return _refusal(403, 'cannot use resource "pods/portforward"')
            return await forward(request, lambda: self._fake.ports.get(parts[-2]))
        # Of JSON patches, which are lists, nothing is known here.
        assert request.method != "PATCH" or "strategic-merge-patch" in request.content_type
        text = await request.text()
        try:
            found = self._fake.handle(
                request.method, request.path, dict(request.query), json.loads(text or "null")
            )
        except RefusedError as refused:
            return _refusal(refused.status, str(refused))
        return web.json_response(found)


def _refusal(code: int, message: str) -> web.Response:
    reason = {403: "Forbidden", 404: "NotFound"}.get(code, "")
    status = {"apiVersion": "v1", "kind": "Status", "status": "Failure", "reason": reason}
    return web.json_response({**status, "code": code, "message": message}, status=code)


class FakeKubectl(Cluster):
    """Asks a fake cluster in this process, in place of kubectl."""

    def __init__(self, fake: FakeCluster, context: str) -> None:
        self.namespace = NAMESPACE
        self.context = context
        self._fake = fake
        self._lock = threading.Lock()

    def request(self, what: str, method: str, url: str, body: object = None) -> bytes:
        path, _, query = url.partition("?")
        with self._lock:
            try:
                sent = json.loads(json.dumps(body))
                found = self._fake.handle(method, path, dict(parse_qsl(query)), sent)
            except RefusedError as refused:
                raise refusal_of(what, refused.status, str(refused).encode()) from None
            return json.dumps(found).encode()

    def execute(self, pod: str, container: str, command: Sequence[str]) -> tuple[int | None, str]:
        answer: Answer = NotRun(f'pods "{pod}" not found')
        with self._lock:
            if pod in self._fake.objects["Pod"]:
                answer = self._fake.execute(pod, list(command))
        if not isinstance(answer, NotRun) and answer[0] == 0:
            return answer
        return failure_of(self.in_context(f"pod {pod}"), kubectl_says(answer))[0], answer[1]

    def close(self) -> None:
        """Has nothing to close."""


@contextmanager
def serving(fake: FakeCluster, tls: ssl.SSLContext | None = None) -> Iterator[str]:
    """Serves a fake cluster from a thread; yields where."""
    loop = asyncio.new_event_loop()

    async def start() -> web.AppRunner:
        application = web.Application()
        application.router.add_route("*", "/{path:.*}", _Server(fake).answer)
        runner = web.AppRunner(application, shutdown_timeout=1.0)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=tls).start()
        return runner

    runner = loop.run_until_complete(start())
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()
    try:
        yield f"{'https' if tls else 'http'}://127.0.0.1:{runner.addresses[0][1]}"
    finally:
        asyncio.run_coroutine_threadsafe(runner.cleanup(), loop).result(30)
        loop.call_soon_threadsafe(loop.stop)
        thread.join(30)
        loop.close()


@contextmanager
def cluster_of(fake: FakeCluster, context: str = "") -> Iterator[Cluster]:
    """A cluster that asks a fake one."""
    yield FakeKubectl(fake, context)


@contextmanager
def kubeconfig(folder: Path, current: FakeCluster, **others: FakeCluster) -> Iterator[Path]:
    """Serves fake clusters, and makes them the only ones that the real kubectl knows."""
    require("kubectl", "conda-forge has it in the package kubernetes-client")
    with ExitStack() as stack, pytest.MonkeyPatch.context() as patch:
        server = stack.enter_context(serving(current))
        urls = {name: stack.enter_context(serving(fake)) for name, fake in others.items()}
        file = write_config(folder, server, **urls)
        patch.setenv("KUBECONFIG", str(file))
        patch.setenv("KUBECACHEDIR", str(folder / "cache"))
        yield file


def write_config(folder: Path, server: str, **others: str) -> Path:
    """A kubeconfig with the current context ``fake`` and further servers by context."""
    file = folder / "config"
    servers = {"fake": server, **others}
    config = {
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": "fake",
        "contexts": [{"name": x, "context": {"cluster": x, "user": "me"}} for x in servers],
        "clusters": [{"name": x, "cluster": {"server": url}} for x, url in servers.items()],
        "users": [{"name": "me", "user": {"token": "mine"}}],
    }
    file.write_text(yaml.safe_dump(config))
    return file
