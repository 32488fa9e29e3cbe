"""The API of a cluster, over HTTP: as much of it as kubectl and the tests of a cluster ask for."""

from __future__ import annotations

import asyncio
import copy
import json
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import yaml
from aiohttp import web

from tests.support.k8s_double.controllers import Controllers
from tests.support.k8s_double.objects import (
    BY_PLURAL,
    RESOURCES,
    Object,
    RefusedError,
    Resource,
    Store,
    is_over,
    selected,
)

Execute = Callable[[Object, list[str]], tuple[int, str]]
"""The result of a command in a pod: its exit code and output."""
_STEP_S = 0.02


class Api:
    """Answers requests.

    Args:
        speed: see `Controllers`.
        execute: see `Execute`.
        step: is called at every step of the cluster.

    Attributes:
        store: the objects.
        controllers: what moves them.
        forbidden: verb and resource of forbidden requests.
        asked: method and path of every request, with its query.
    """

    def __init__(self, speed: float) -> None:
        self.store = Store()
        self.controllers = Controllers(self.store, speed)
        self.execute: Execute = lambda _pod, _command: (0, "")
        self.step: Callable[[], None] = lambda: None
        self.forbidden: set[tuple[str, str]] = set()
        self.asked: list[str] = []
        self._closing = asyncio.Event()

    async def run(self) -> None:
        """Advances the cluster until it is closed."""
        while not self._closing.is_set():
            self.controllers.step()
            self.step()
            await asyncio.sleep(_STEP_S)

    def close(self) -> None:
        """Ends it."""
        self._closing.set()

    # -- requests ---------------------------------------------------------------------------------

    async def answer(self, request: web.Request) -> web.StreamResponse:
        """Answers one."""
        self.asked.append(f"{request.method} {request.path_qs}")
        try:
            return await self._answer(request)
        except RefusedError as refused:
            return web.json_response(refused.body(), status=refused.status)

    async def _answer(self, request: web.Request) -> web.StreamResponse:
        parts = request.path.strip("/").split("/")
        told = _discovery(parts)
        if told is not None:
            return web.json_response(told)
        body = yaml.safe_load(await request.text() or "{}")
        rest = parts[2:] if parts[0] == "api" else parts[3:]
        namespace = ""
        if not rest:
            raise RefusedError(404, "NotFound", "the server could not find the requested resource")
        if rest[0] == "namespaces" and len(rest) > 2:
            namespace, rest = rest[1], rest[2:]
        resource, query = BY_PLURAL.get(rest[0]), request.query
        if resource is None:
            raise RefusedError(404, "NotFound", "the server could not find the requested resource")
        if resource.plural == "selfsubjectaccessreviews":
            return web.json_response(self._review(body), status=201)
        if len(rest) > 2:
            pod = self.store.get(resource.plural, namespace, rest[1])
            return await self._sub(request, pod, rest[2], body)
        if "apply-patch" in request.content_type:
            return web.json_response(self._apply(resource, namespace, rest[1], body))
        if len(rest) == 2:
            found = self.store.get(resource.plural, namespace, rest[1])
            return web.json_response(self._one(request, resource, found, body))
        if request.method == "POST":
            made = self.store.add(resource.plural, body, namespace)
            return web.json_response(made, status=201)
        if query.get("watch") in ("true", "1"):
            return await self._watch(request, resource, namespace)
        items = self._list(request, resource, namespace)
        meta = {"resourceVersion": "1"}
        return web.json_response(
            {"kind": f"{resource.kind}List", "apiVersion": resource.group, "metadata": meta,
             "items": items}
        )  # fmt: skip

    def _list(self, request: web.Request, resource: Resource, namespace: str) -> list[Object]:
        labels = request.query.get("labelSelector", "")
        fields = request.query.get("fieldSelector", "")
        return [
            x for x in self.store.all(resource.plural, namespace) if selected(x, labels, fields)
        ]

    def _one(self, request: web.Request, resource: Resource, found: Object, body: Object) -> Object:
        if request.method == "DELETE":
            self.controllers.delete(resource.plural, found, body)
        elif request.method == "PATCH":
            assert "json-patch+" not in request.content_type, request.content_type
            self.store.patch(resource.plural, found, body)
        else:
            assert request.method == "GET", request.method
        return found

    def _apply(self, resource: Resource, namespace: str, name: str, body: Object) -> Object:
        """Applied by the server: made where it is not there yet."""
        try:
            found = self.store.get(resource.plural, namespace, name)
        except RefusedError:
            return self.store.add(resource.plural, body, namespace)
        self.store.patch(resource.plural, found, body)
        return found

    def _review(self, body: Object) -> Object:
        asked = body["spec"]["resourceAttributes"]
        sub = asked.get("subresource", "")
        what = (asked["verb"], f"{asked['resource']}/{sub}" if sub else asked["resource"])
        return {**body, "status": {"allowed": what not in self.forbidden}}

    async def _sub(
        self, request: web.Request, pod: Object, sub: str, body: Object
    ) -> web.StreamResponse:
        if sub == "eviction":
            assert body["kind"] == "Eviction", body
            self.controllers.evict(pod, body.get("deleteOptions") or {})
            return web.json_response({"kind": "Status", "status": "Success"}, status=201)
        if sub == "log":
            return web.Response(text=f"a line of {pod['metadata']['name']}\n")
        assert sub == "exec", sub
        if is_over(pod) or pod["status"]["phase"] == "Pending":
            name = pod["metadata"]["name"]
            raise RefusedError(400, "BadRequest", f"pod {name} does not run")
        return await self._exec(request, pod)

    async def _exec(self, request: web.Request, pod: Object) -> web.StreamResponse:
        containers = [x["name"] for x in pod["spec"]["containers"]]
        if request.query.get("container", containers[0]) not in containers:
            raise RefusedError(400, "BadRequest", "there is no such container")
        socket = web.WebSocketResponse(protocols=["v5.channel.k8s.io", "v4.channel.k8s.io"])
        await socket.prepare(request)
        code, said = self.execute(pod, request.query.getall("command"))
        await socket.send_bytes(b"\x01" + said.encode())
        status: Object = {"metadata": {}, "status": "Success"}
        if code:
            causes = [{"reason": "ExitCode", "message": str(code)}]
            status = {
                "metadata": {}, "status": "Failure", "reason": "NonZeroExitCode",
                "message": f"command terminated with exit code {code}",
                "details": {"causes": causes},
            }  # fmt: skip
        await socket.send_bytes(b"\x03" + json.dumps(status).encode())
        await socket.close()
        return socket

    async def _watch(
        self, request: web.Request, resource: Resource, namespace: str
    ) -> web.StreamResponse:
        """Streams every change until the client disconnects."""
        response = web.StreamResponse(headers={"Content-Type": "application/json"})
        await response.prepare(request)
        told: dict[str, Object] = {}
        with suppress(ConnectionError):
            while not self._closing.is_set():
                now = {x["metadata"]["uid"]: x for x in self._list(request, resource, namespace)}
                for uid in set(told) - set(now):
                    await _tell(response, "DELETED", told.pop(uid))
                for uid, found in now.items():
                    if told.get(uid) != found:
                        await _tell(response, "MODIFIED" if uid in told else "ADDED", found)
                        told[uid] = copy.deepcopy(found)
                await asyncio.sleep(_STEP_S)
        return response


async def _tell(response: web.StreamResponse, kind: str, found: Object) -> None:
    await response.write(json.dumps({"type": kind, "object": found}).encode() + b"\n")


def _discovery(parts: list[str]) -> Any:
    """Answers an API discovery request; returns None for any other request."""
    groups = sorted({x.group for x in RESOURCES})
    match parts:
        case ["version"]:
            return {"major": "1", "minor": "31", "gitVersion": "v1.31.0"}
        case ["api"]:
            return {"kind": "APIVersions", "versions": ["v1"]}
        case ["apis"]:
            named = [x for x in groups if "/" in x]
            versions = [{"groupVersion": x, "version": x.partition("/")[2]} for x in named]
            found = [
                {"name": x["groupVersion"].partition("/")[0], "versions": [x],
                 "preferredVersion": x} for x in versions
            ]  # fmt: skip
            return {"kind": "APIGroupList", "apiVersion": "v1", "groups": found}
        case ["api", group] | ["apis", group, _]:
            group = group if parts[0] == "api" else "/".join(parts[1:])
            return {
                "kind": "APIResourceList", "groupVersion": group,
                "resources": [y for x in RESOURCES if x.group == group for y in _told(x)],
            }  # fmt: skip
        case ["openapi", "v3"]:
            return {
                "paths": {
                    ("api/v1" if x == "v1" else f"apis/{x}"): {
                        "serverRelativeURL": f"/openapi/v3/{x}"
                    }
                    for x in groups
                }
            }
        case ["openapi", "v3", *group]:
            return _schema("/".join(group))
    return None


def _told(resource: Resource) -> Iterator[Object]:
    """A resource and its subresources, as discovery has them."""
    verbs = ["create", "delete", "get", "list", "patch", "update", "watch"]
    common = {"namespaced": resource.namespaced, "singularName": resource.kind.lower()}
    short = [resource.short] if resource.short else []
    yield {**common, "name": resource.plural, "kind": resource.kind, "verbs": verbs,
           "shortNames": short}  # fmt: skip
    for sub in resource.subs:
        kind = {"kind": "Eviction", "group": "policy", "version": "v1"} if sub == "eviction" else {
            "kind": resource.kind
        }  # fmt: skip
        yield {**common, **kind, "name": f"{resource.plural}/{sub}", "verbs": ["create", "get"]}


def _schema(group: str) -> Object:
    """The part of OpenAPI that kubectl checks: that the server validates fields."""
    parameters = [{"in": "query", "name": "fieldValidation", "schema": {"type": "string"}}]
    paths = {}
    for resource in [x for x in RESOURCES if x.group == group]:
        name, _, version = group.rpartition("/")
        gvk = {"group": name, "version": version, "kind": resource.kind}
        operation = {"parameters": parameters, "x-kubernetes-group-version-kind": gvk}
        paths[f"/{resource.plural}/{{name}}"] = {"patch": operation}
    return {"openapi": "3.0.0", "info": {"title": "", "version": ""}, "paths": paths}


@contextmanager
def serving(api: Api) -> Iterator[str]:
    """Serves it from a thread; yields where."""
    loop = asyncio.new_event_loop()

    async def start() -> tuple[web.AppRunner, asyncio.Task[None]]:
        application = web.Application()
        application.router.add_route("*", "/{path:.*}", api.answer)
        runner = web.AppRunner(application, shutdown_timeout=1.0)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        return runner, asyncio.ensure_future(api.run())

    runner, task = loop.run_until_complete(start())
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()

    async def stop() -> None:
        api.close()
        await task
        await runner.cleanup()
        await asyncio.sleep(_STEP_S)

    try:
        yield f"http://127.0.0.1:{runner.addresses[0][1]}"
    finally:
        asyncio.run_coroutine_threadsafe(stop(), loop).result(30)
        loop.call_soon_threadsafe(loop.stop)
        thread.join(30)
        loop.close()
