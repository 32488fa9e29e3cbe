"""Does the chores of a release that need the Kubernetes API, so that no other pod gets a token.

It clears the back-off of killed pods, fills in the secrets of a rendered chart, and describes the
run on the stores' claims. Training never waits for it after the first start. It imports only the
standard library, so that it runs in the image of any release.
"""

from __future__ import annotations

import base64
import contextlib
import http.client
import json
import logging
import os
import secrets
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlencode

Object = dict[str, Any]

logger = logging.getLogger("caretaker")

_ACCOUNT: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")
_WATCH_S: Final = 60
_TIMEOUT_S: Final = 10

_FLEET: Final = "app.kubernetes.io/part-of=decoupled-diloco"
_JOB: Final = "batch.kubernetes.io/controller-uid"
_UNSETTLED: Final = "batch.kubernetes.io/job-tracking"
"""The finalizer that a Job keeps on a pod until that has succeeded or has been replaced."""
_FAILURE_COUNTS: Final = (
    "batch.kubernetes.io/job-index-failure-count",
    "batch.kubernetes.io/job-index-ignored-failure-count",
)
"""A Job delays a pod's replacement by 10 s, and doubles that for each failure in these counts."""
_SIGNALLED: Final = (137, 143)
_STABLE: Final = timedelta(minutes=10)
"""The kubelet, too, forgets the earlier crashes of a container that has run this long."""

_SECRET_KEYS: Final = ("key", "redis-password", "redis-admin-password")
_SYNCHRONIZERS: Final = ("synchronizer-0", "synchronizer-1")
_RUN: Final = "decoupled-diloco/run"


class Api:
    """The core API of this pod's namespace. Failures raise OSError or HTTPException."""

    def get(self, path: str, **query: str) -> Object:
        """Returns a resource or a list."""
        with self._request("GET", f"{path}?{urlencode(query)}") as response:
            return dict(json.load(response))

    def patch(self, path: str, change: Object) -> None:
        """Merges a change into a resource."""
        with self._request("PATCH", path, json.dumps(change)):
            pass

    def delete(self, path: str, uid: str) -> None:
        """Deletes a resource, but not a successor of the same name."""
        with self._request("DELETE", path, json.dumps({"preconditions": {"uid": uid}})):
            pass

    def watch(self, path: str, **query: str) -> Iterator[Object]:
        """Yields all resources of a list, and then each one that changes within a minute."""
        asked = urlencode({"watch": "true", "timeoutSeconds": _WATCH_S, **query})
        with self._request("GET", f"{path}?{asked}", timeout_s=_WATCH_S + _TIMEOUT_S) as response:
            for event in map(json.loads, response):
                if event["type"] in {"ADDED", "MODIFIED"}:
                    yield event["object"]

    @contextlib.contextmanager
    def _request(
        self, method: str, path: str, body: str | None = None, timeout_s: float = _TIMEOUT_S
    ) -> Iterator[http.client.HTTPResponse]:
        # From Python 3.13 on, the default context refuses the authorities of older clusters.
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.load_verify_locations(_ACCOUNT / "ca.crt")
        host, port = (os.environ[f"KUBERNETES_SERVICE_{x}"] for x in ("HOST", "PORT"))
        namespace, token = ((_ACCOUNT / x).read_text() for x in ("namespace", "token"))
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {token}", "Content-Type": kind}
        connection = http.client.HTTPSConnection(host, int(port), context=tls, timeout=timeout_s)
        with contextlib.closing(connection):
            connection.request(method, f"/api/v1/namespaces/{namespace}/{path}", body, headers)
            response = connection.getresponse()
            if response.status != http.HTTPStatus.OK:
                raise OSError(f"{method} {path}: {response.read().decode()}")
            yield response


def clear_backoffs(api: Api) -> None:
    """Watches the fleet's pods for a minute, and lets no kill delay a pod's next return."""
    for pod in api.watch("pods", labelSelector=_FLEET):
        metadata = pod["metadata"]
        if _is_unsettled(pod) and _is_blameless(pod):
            _reset_failure_counts(api, metadata["labels"][_JOB])
        elif "deletionTimestamp" not in metadata and _waits_after_a_kill(pod):
            # The kubelet forgets a back-off only with its pod. Servers keep their state in claims.
            api.delete(f"pods/{metadata['name']}", metadata["uid"])
            logger.info("replaced pod %s, whose killed container had to wait", metadata["name"])


def _reset_failure_counts(api: Api, job: str) -> None:
    """A Job counts every lost pod, even one that its failure policy ignores (kubernetes#130881).

    All of its pods are reset, because an island's other pods end with the one that was lost.
    """
    for pod in filter(_is_unsettled, api.get("pods", labelSelector=f"{_JOB}={job}")["items"]):
        name = pod["metadata"]["name"]
        annotations = pod["metadata"].get("annotations", {})
        if cleared := {x: "0" for x in _FAILURE_COUNTS if annotations.get(x, "0") != "0"}:
            api.patch(f"pods/{name}", {"metadata": {"annotations": cleared}})
            logger.info("cleared the back-off of pod %s", name)


def _is_blameless(pod: Object) -> bool:
    """Returns whether a Job has lost this pod to something other than a crash loop."""
    status = pod["status"]
    is_disrupted = any(
        (x["type"], x["status"]) == ("DisruptionTarget", "True")
        for x in status.get("conditions", [])
    )
    if is_disrupted or "deletionTimestamp" in pod["metadata"]:
        return True
    if status.get("reason") == "Evicted":  # It has exceeded its own limit on disk space.
        return False
    ends = (x["state"].get("terminated") for x in status.get("containerStatuses", []))
    return any(_was_killed(end) or _has_run_stably(end) for end in ends if end)


def _waits_after_a_kill(pod: Object) -> bool:
    return any(
        x["state"].get("waiting", {}).get("reason") == "CrashLoopBackOff"
        and _was_killed(x["lastState"].get("terminated", {}))
        for x in pod["status"].get("containerStatuses", [])
    )


def _was_killed(end: Object) -> bool:
    return end.get("exitCode") in _SIGNALLED and end.get("reason") != "OOMKilled"


def _is_unsettled(pod: Object) -> bool:
    return _UNSETTLED in pod["metadata"].get("finalizers", [])


def _has_run_stably(end: Object) -> bool:
    # A container that could not be started has no times, or began in 1970.
    if end.get("reason") not in {"Error", "OOMKilled"} or not end.get("startedAt"):
        return False
    began, ended = (datetime.fromisoformat(end[x]) for x in ("startedAt", "finishedAt"))
    return ended - began >= _STABLE


def fill_secret(api: Api, name: str) -> None:
    """Draws the keys that a Secret lacks. Existing keys never change."""
    secret = api.get(f"secrets/{name}")
    drawn = {
        key: base64.b64encode(secrets.token_hex(32).encode()).decode()
        for key in _SECRET_KEYS
        if key not in secret.get("data", {})
    }
    if drawn:
        # With the version, the API refuses the second of two concurrent writers.
        version = {"resourceVersion": secret["metadata"]["resourceVersion"]}
        api.patch(f"secrets/{name}", {"metadata": version, "data": drawn})
        logger.info("filled Secret %s", name)


class RunRecorder:
    """Describes the run on the stores' claims, where the next install or upgrade finds it.

    Args:
        api: the namespace.
        release: this release's ``settings`` and ``script``.
    """

    def __init__(self, api: Api, release: Object) -> None:
        self._api = api
        self._release = release
        self._global_step: int | None = None

    def record(self, status: Object | None) -> None:
        """Brings both claims up to date with the leader's status, once the run has merged."""
        if status is None or not status["global_step"]:
            return
        news = {"finished": status["state"] == "complete"}
        if self._global_step is not None and status["global_step"] > self._global_step:
            news["script"] = self._release["script"]
        self._global_step = status["global_step"]
        for name in _SYNCHRONIZERS:
            path = f"persistentvolumeclaims/state-{name}"
            old = self._api.get(path)["metadata"].get("annotations", {}).get(_RUN)
            # The first settings stay, because only a leader that merged under them proves them.
            new = json.dumps(self._release | json.loads(old or "{}") | news)
            if new != old:
                self._api.patch(path, {"metadata": {"annotations": {_RUN: new}}})


def leader_status() -> Object | None:
    """Returns the status of the synchronizer that leads; None if neither does."""
    for name in _SYNCHRONIZERS:
        connection = http.client.HTTPConnection(f"{name}.synchronizer", 8080, timeout=_TIMEOUT_S)
        with contextlib.closing(connection), contextlib.suppress(OSError, ValueError):
            connection.request("GET", "/status.json")
            status: Object = json.load(connection.getresponse())["status"]
            if status["role"] == "leading":
                return status
    return None


def _repeat(chore: Callable[[], None], pause_s: float) -> None:
    while True:
        try:
            chore()
        except (OSError, http.client.HTTPException) as error:
            logger.warning("a request failed, and will be repeated: %s", error)
        except Exception:
            logger.exception("a chore failed, and will be repeated")
        time.sleep(pause_s)


def main() -> None:
    """Does the chores until SIGTERM. The variables SECRET and RELEASE each enable one."""
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    api = Api()
    chores: list[tuple[Callable[[], None], float]] = [(lambda: clear_backoffs(api), 1)]
    if name := os.environ.get("SECRET"):
        chores.append((lambda: fill_secret(api, name), 10))
    if release := os.environ.get("RELEASE"):
        recorder = RunRecorder(api, json.loads(release))
        chores.append((lambda: recorder.record(leader_status()), 5))
    for chore in chores:
        threading.Thread(target=_repeat, args=chore).start()


if __name__ == "__main__":
    main()
