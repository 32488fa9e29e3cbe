"""A fake Kubernetes API over HTTPS that holds a rendered release, and enforces its Role."""

import base64
import contextlib
import copy
import itertools
import json
import ssl
import threading
from collections.abc import Iterator
from datetime import UTC, datetime
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

from decoupled_diloco.security.certificates import issue_server, new_authority
from tests.support.deploy.manifests import Resource, of_kind

_PREFIX = "/api/v1/namespaces/diloco/"
_PLURALS = {"Secret": "secrets", "PersistentVolumeClaim": "persistentvolumeclaims"}
_APPLY = "application/apply-patch+yaml"
STALE_CACHE = {"type": "ERROR", "object": {"message": "Timeout: Too large resource version"}}
"""How Kubernetes 1.34 on etcd 3.4 ends a watch that names no version, while nothing changes."""


class RefusalError(Exception):
    """Its argument is the response's status."""


class Namespace:
    """The pods, claims, Secrets and events of a namespace. No kubelet confirms a pod's end.

    Attributes:
        resources: by path, such as ``pods/NAME``.
        used: the verbs and kinds that the Role has allowed.
        forbidden: the requests that it has refused.
        num_writes: the requests that have changed something.
        changes: the events that a watch yields.
    """

    def __init__(self, release: list[Resource]) -> None:
        self.resources: dict[str, Resource] = {}
        self.used: set[tuple[str, str]] = set()
        self.forbidden: list[tuple[str, str]] = []
        self.num_writes = 0
        self.changes: list[Resource] = []
        self._numbers = itertools.count()
        self.apply(release)

    def apply(self, release: list[Resource]) -> None:
        """Applies a rendering, as Argo CD does. Fields that it omits keep their values."""
        [role] = of_kind(release, "Role")
        self._rules = role["rules"]
        for resource in of_kind(release, *_PLURALS):
            path = f"{_PLURALS[resource['kind']]}/{resource['metadata']['name']}"
            if path in self.resources:
                _merge(self.resources[path], resource)
            else:
                self.add(path, copy.deepcopy(resource))

    def add(self, path: str, resource: Resource) -> Resource:
        """Creates a resource, and returns it."""
        given = {"name": path.partition("/")[2], "uid": f"uid-{next(self._numbers)}"}
        resource.setdefault("metadata", {}).update(given, resourceVersion="1")
        self.resources[path] = resource
        return resource

    def files(self, secret: str) -> dict[str, bytes]:
        """Returns the content of a Secret."""
        data = self.resources[f"secrets/{secret}"].get("data", {})
        return {key: base64.b64decode(text) for key, text in data.items()}

    def answer(self, method: str, url: str, kind: str, body: Resource) -> list[Resource]:
        """Returns the documents of the response to a request."""
        parts = urlsplit(url)
        path, query = parts.path.removeprefix(_PREFIX), dict(parse_qsl(parts.query))
        if "/" not in path:
            self._authorize("watch" if "watch" in query else "list", path)
            if "watch" in query:
                return self.changes if query.get("resourceVersion") == "1" else [STALE_CACHE]
            items = [x for x in self._of(path) if _is_selected(x, query)]
            return [{"metadata": {"resourceVersion": "1"}, "items": items}]
        self._authorize(method.lower(), path)
        if kind == _APPLY and path not in self.resources:
            self._authorize("create", path)
            assert query == {"fieldManager": "helm"}
            assert path.endswith(f"/{body['metadata']['name']}")
            self.add(path, body)
        elif path not in self.resources:
            raise RefusalError(HTTPStatus.NOT_FOUND)
        elif method == "GET":
            return [self.resources[path]]
        else:
            self._change(method, self.resources[path], body)
        self.num_writes += 1
        self._collect()
        return [{}]

    def _change(self, method: str, resource: Resource, body: Resource) -> None:
        metadata = resource["metadata"]
        expected = body.get("preconditions", {}) | body.get("metadata", {})
        if any(expected.get(x, metadata[x]) != metadata[x] for x in ("uid", "resourceVersion")):
            raise RefusalError(HTTPStatus.CONFLICT)
        if method == "PATCH":
            _merge(resource, body)
        else:
            metadata.setdefault("deletionTimestamp", datetime.now(UTC).isoformat())
            metadata["deletionGracePeriodSeconds"] = body.get("gracePeriodSeconds", 60)
        metadata["resourceVersion"] += "1"

    def _collect(self) -> None:
        """Drops the deleted pods that nothing holds, and the deleted claims that no pod holds."""
        for pod in self._of("pods"):
            metadata = pod["metadata"]
            if metadata.get("deletionGracePeriodSeconds") == 0 and not metadata.get("finalizers"):
                del self.resources[f"pods/{metadata['name']}"]
        placed = json.dumps([x["spec"] for x in self._of("pods") if x["spec"].get("nodeName")])
        for claim in self._of("persistentvolumeclaims"):
            name = claim["metadata"]["name"]
            if "deletionTimestamp" in claim["metadata"] and f'"{name}"' not in placed:
                del self.resources[f"persistentvolumeclaims/{name}"]

    def _of(self, plural: str) -> list[Resource]:
        return [x for path, x in self.resources.items() if path.startswith(f"{plural}/")]

    def _authorize(self, verb: str, path: str) -> None:
        plural, _, name = path.partition("/")
        for rule in self._rules:
            is_named = name in rule.get("resourceNames", [name])
            if plural in rule["resources"] and verb in rule["verbs"] and is_named:
                self.used.add((verb, plural))
                return
        self.forbidden.append((verb, path))
        raise RefusalError(HTTPStatus.FORBIDDEN)

    @contextlib.contextmanager
    def served(self, account: Path) -> Iterator[dict[str, str]]:
        """Serves on loopback, fills a service account's folder, and yields a pod's variables."""
        now = datetime.now(UTC)
        authority = new_authority("cluster", now=now, days=1)
        pair = issue_server(authority, "api", hosts=["127.0.0.1"], now=now, days=1)
        files = {"ca.crt": authority.cert, "server.pem": b"".join(pair), "token": b"token"}
        account.mkdir(exist_ok=True)
        for name, content in (files | {"namespace": b"diloco"}).items():
            (account / name).write_bytes(content)
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(account / "server.pem")
        with _Server(("127.0.0.1", 0), _Handler) as server:
            server.namespace = self
            server.socket = tls.wrap_socket(server.socket, server_side=True)
            thread = threading.Thread(target=server.serve_forever, args=(0.005,))
            thread.start()
            try:
                port = str(server.server_port)
                yield {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_PORT": port}
            finally:
                server.shutdown()
                thread.join()


class _Server(HTTPServer):
    namespace: Namespace


class _Handler(BaseHTTPRequestHandler):
    server: _Server
    disable_nagle_algorithm = True

    def respond(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"] or 0)) or "{}")
        kind, status = self.headers["Content-Type"], HTTPStatus.OK
        try:
            documents = self.server.namespace.answer(self.command, self.path, kind, body)
        except RefusalError as refusal:
            documents, [status] = [], refusal.args
        text = "".join(f"{json.dumps(x)}\n" for x in documents).encode()
        self.send_response(HTTPStatus.CREATED if (kind, status) == (_APPLY, 200) else status)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text)

    do_GET = do_PATCH = do_DELETE = respond  # noqa: N815 - the base class looks for these names

    def log_message(self, *_arguments: object) -> None:
        """Keeps the tests' output free of requests."""


def _merge(resource: Resource, change: Resource) -> None:
    for key, value in change.items():
        if value is None:
            resource.pop(key, None)
        elif isinstance(value, dict):
            _merge(resource.setdefault(key, {}), value)
        else:
            resource[key] = value


def _is_selected(resource: Resource, query: dict[str, str]) -> bool:
    """An event lists its selectable fields under their dotted names."""
    sources = {"labelSelector": resource["metadata"].get("labels", {}), "fieldSelector": resource}
    return all(
        sources[kind].get(term.partition("=")[0]) == term.partition("=")[2]
        for kind in sources.keys() & query.keys()
        for term in query[kind].split(",")
    )
