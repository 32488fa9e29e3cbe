"""A Kubernetes API that stores any object, which is enough for the real helm and kubectl.

It also plays the controllers and the caretaker, at once and without containers. A learner steps
unless its command has one of the `FATES` as an argument, and a caretaker runs unless its image has
the tag ``unpulled``.
"""

import base64
import json
import re
import subprocess
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import pytest
from google.protobuf.empty_pb2 import Empty
from google.protobuf.unknown_fields import UnknownFieldSet

from decoupled_diloco.security.certificates import new_authority
from tests.support.chaos.fake_cluster import write_config
from tests.support.programs import require

Object = dict[str, Any]

_KINDS = {
    "v1": "ConfigMap Namespace PersistentVolumeClaim Pod Secret Service ServiceAccount",
    "apps/v1": "Deployment StatefulSet",
    "batch/v1": "Job",
    "networking.k8s.io/v1": "NetworkPolicy",
    "policy/v1": "PodDisruptionBudget",
    "rbac.authorization.k8s.io/v1": "Role RoleBinding",
    "storage.k8s.io/v1": "StorageClass",
}
_PATH = re.compile(r"/apis?/((?:[\w.]+/)?v1)(?:/namespaces/[\w-]+)?/(\w+)/?([^/]*)/?(\w*)")
_NO_IMAGE = {"state": {"waiting": {"reason": "ImagePullBackOff", "message": "no such image"}}}
FATES: dict[str, tuple[Object, Object]] = {
    "--refused": ({"conditions": [{"type": "Failed", "status": "True"}]}, {"phase": "Failed"}),
    "--crashes": ({"failed": 2}, {"phase": "Failed"}),
    "--ends": ({"conditions": [{"type": "Complete", "status": "True"}]}, {"phase": "Succeeded"}),
    "--unpulled": ({}, {"phase": "Pending", "containerStatuses": [_NO_IMAGE]}),
    "--hangs": ({}, {"phase": "Running"}),
}
"""The status of a Job and of its pod."""
_STEPS: Object = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}


def _plural(kind: str) -> str:
    return re.sub("y$", "ie", re.sub("ss$", "sse", kind.lower())) + "s"


def _discovery() -> dict[str, Object]:
    groups = []
    pages = {"/version": {"major": "1", "minor": "32", "gitVersion": "v1.32.0"}}
    for version, kinds in _KINDS.items():
        resources = [
            {"name": _plural(x), "kind": x, "namespaced": x not in {"Namespace", "StorageClass"}}
            for x in kinds.split()
        ]
        page = {"kind": "APIResourceList", "groupVersion": version, "resources": resources}
        pages[f"/{'api' if version == 'v1' else 'apis'}/{version}"] = page
        own = {"groupVersion": version, "version": "v1"}
        groups.append({"name": version[:-3], "versions": [own], "preferredVersion": own})
    pages["/api"] = {"kind": "APIVersions", "versions": ["v1"]}
    pages["/apis"] = {"kind": "APIGroupList", "groups": groups[1:]}
    return pages


_DISCOVERY = _discovery()
_KIND_OF = {_plural(kind): kind for kinds in _KINDS.values() for kind in kinds.split()}


class FakeApi:
    """One namespace.

    Attributes:
        name: of its context.
        objects: by plural and name.
        events: ``+NAME`` and ``-NAME`` for each Job or StatefulSet that has come or gone, after
            this cluster's name. Several clusters may share the list.
    """

    def __init__(self, name: str, events: list[str]) -> None:
        self.objects: dict[str, dict[str, Object]] = {plural: {} for plural in _KIND_OF}
        self.events = events
        self.name = name
        self._lock = threading.Lock()

    def commands(self) -> dict[str, str]:
        """The command of each learner, by the name of its Job."""
        return {name: _command(x) for name, x in self.objects["jobs"].items() if "learner" in name}

    def secret(self, name: str) -> dict[str, str]:
        data = self.objects["secrets"][name]["data"]
        return {key: base64.b64decode(value).decode() for key, value in data.items()}

    def answer(self, method: str, url: str, body: Any) -> tuple[int, Object | str]:
        path, query = urlsplit(url).path, dict(parse_qsl(urlsplit(url).query))
        if path in _DISCOVERY or path == "/openapi/v2":
            return 200, _DISCOVERY.get(path, "")
        if path.endswith("selfsubjectaccessreviews"):
            return 201, {"status": {"allowed": True}}
        found = _PATH.fullmatch(path)
        if found is None:
            return _failure(404, "NotFound")
        version, plural, name, part = found.groups()
        with self._lock:
            named = self.objects[plural]
            if method == "GET" and not name:
                items = [x for x in named.values() if _selects(query.get("labelSelector", ""), x)]
                return 200, {
                    "apiVersion": version,
                    "kind": f"{_KIND_OF[plural]}List",
                    "items": items,
                }
            if method == "POST" and body["metadata"]["name"] in named:
                return _failure(409, "AlreadyExists")
            if method in {"GET", "DELETE"} and name not in named:
                return _failure(404, "NotFound")
            if method == "GET":
                return 200, f"the last words of {name}" if part else named[name]
            if method == "DELETE":
                return 200, self._delete(plural, name)
            return 200, self._store(
                plural, body | {"apiVersion": version, "kind": _KIND_OF[plural]}
            )

    def _delete(self, plural: str, name: str) -> Object:
        if plural in {"jobs", "statefulsets"}:
            self.events.append(f"{self.name} -{name}")
            self.objects["pods"].pop(f"{name}-0", None)
        return self.objects[plural].pop(name)

    def _store(self, plural: str, given: Object) -> Object:
        """Replaces an object, except for the parts that others own, as a server-side apply does."""
        name = given["metadata"]["name"]
        old = self.objects[plural].get(name, {})
        made = self.objects[plural][name] = old | given
        made["metadata"]["creationTimestamp"] = "2026-01-01T00:00:00Z"
        if plural == "secrets":
            plain = made.pop("stringData", None) or {}
            if not old and not plain and not made.get("data") and name != "join":
                pair = new_authority(self.name, now=datetime.now(UTC), days=10)
                plain = {"ca.crt": pair.cert.decode(), "ca.key": pair.key.decode()}
            encoded = {key: base64.b64encode(x.encode()).decode() for key, x in plain.items()}
            made["data"] = old.get("data", {}) | (made.get("data") or {}) | encoded
        elif plural == "services" and not old:
            address = f"192.0.2.{len(self.objects[plural])}"
            made["spec"].setdefault("clusterIP", f"10.97.0.{len(self.objects[plural])}")
            made["status"] = {"loadBalancer": {"ingress": [{"ip": address}]}}
        elif plural in {"jobs", "statefulsets"} and not old:
            self.events.append(f"{self.name} +{name}")
            if plural == "jobs":
                self._start(made)
        elif plural == "deployments":
            template = made["spec"]["template"]
            is_unpulled = template["spec"]["containers"][0]["image"].endswith(":unpulled")
            status = FATES["--unpulled"][1] if is_unpulled else _STEPS
            self._add_pod(name, template["metadata"]["labels"], status)
        return made

    def _start(self, job: Object) -> None:
        name = job["metadata"]["name"]
        job["status"], status = FATES.get(_command(job).rpartition(" ")[2], ({}, _STEPS))
        labels = job["spec"]["template"]["metadata"]["labels"]
        self._add_pod(name, labels | {"batch.kubernetes.io/job-name": name}, status)

    def _add_pod(self, owner: str, labels: Object, status: Object) -> None:
        meta = {"name": f"{owner}-0", "labels": labels}
        self._store("pods", {"apiVersion": "v1", "kind": "Pod", "metadata": meta, "status": status})


def _command(job: Object) -> str:
    variables = job["spec"]["template"]["spec"]["containers"][0]["env"]
    return next((x["value"] for x in variables if x["name"] == "DILOCO_COMMAND"), "")


def _selects(selector: str, found: Object) -> bool:
    labels = found["metadata"].get("labels") or {}
    return all(labels.get(key) == x for key, x in re.findall(r"([^,=]+)=([^,]+)", selector))


def _failure(code: int, reason: str) -> tuple[int, Object]:
    status = {"apiVersion": "v1", "kind": "Status", "status": "Failure", "reason": reason}
    return code, status | {"code": code, "message": reason}


def _decoded(content: bytes) -> Object | None:
    """Helm sends the Secret in which it records a release as protobuf, and all else as JSON."""
    if not content.startswith(b"k8s\0"):
        return json.loads(content or "null")

    def field(message: bytes, number: int) -> list[bytes]:
        known = UnknownFieldSet(Empty.FromString(message))
        return [x.data for x in known if x.field_number == number]

    def mapping(message: bytes, number: int) -> dict[str, str]:
        return {field(x, 1)[0].decode(): field(x, 2)[0].decode() for x in field(message, number)}

    [secret] = field(content[4:], 2)
    [meta] = field(secret, 1)
    own = {"name": field(meta, 1)[0].decode(), "labels": mapping(meta, 11)}
    return {"metadata": own, "stringData": mapping(secret, 2)}


@contextmanager
def _serving(api: FakeApi) -> Iterator[str]:
    """Serves the API on loopback; yields its URL."""

    class Handler(BaseHTTPRequestHandler):
        def serve(self) -> None:
            text = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            code, answer = api.answer(self.command, self.path, _decoded(text))
            content = (answer if isinstance(answer, str) else json.dumps(answer)).encode()
            self.send_response(code)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            self.wfile.write(content)

        do_GET = do_POST = do_PUT = do_PATCH = do_DELETE = serve  # noqa: N815

        def log_message(self, *_: object) -> None:
            """Stays quiet."""

    class Server(ThreadingHTTPServer):
        request_queue_size = 128  # helm sends a kind's objects all at once

    with Server(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


@contextmanager
def as_contexts(folder: Path, *apis: FakeApi) -> Iterator[None]:
    """Makes these the only clusters that helm and kubectl know."""
    require("kubectl", "conda-forge has it in the package kubernetes-client")
    require("helm", "conda-forge has it as kubernetes-helm")
    if subprocess.check_output(("helm", "version", "--short")).startswith(b"v3"):
        pytest.skip("the fake API knows only the server-side apply of Helm 4")
    with ExitStack() as stack, pytest.MonkeyPatch.context() as patch:
        urls = {api.name: stack.enter_context(_serving(api)) for api in apis}
        file = write_config(folder, urls[apis[0].name], **urls)
        file.chmod(0o600)
        patch.setenv("KUBECONFIG", str(file))
        patch.setenv("KUBECACHEDIR", str(folder / "cache"))
        yield
