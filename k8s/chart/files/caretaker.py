"""Does the chores of a release that need the Kubernetes API, so that no other pod gets a token.

It fills in the release's secrets and certificates, clears the back-off of killed pods, frees the
learners of a lost node, keeps the synchronizers apart, and describes the run on the stores' claims.
Training never waits for it after the first start. It runs in the synchronizers' image, which may be
of the previous release, so it imports from this project only the functions that issue certificates.
"""

import base64
import contextlib
import http.client
import json
import logging
import os
import re
import secrets
import ssl
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlencode

from decoupled_diloco.security import certificates
from decoupled_diloco.security.identity import Role

Object = dict[str, Any]

logger = logging.getLogger("caretaker")

_ACCOUNT: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")
_WATCH_S: Final = 10
"""Each watch begins with all pods, so this bounds the delay of a rule that depends on time."""
_TIMEOUT_S: Final = 10

_FLEET: Final = "app.kubernetes.io/part-of=decoupled-diloco"
_COMPONENT: Final = "app.kubernetes.io/component"
_APART: Final = "decoupled-diloco/apart"
"""The label of a synchronizer whose node the other one must avoid."""
_FAILOVER: Final = timedelta(seconds=30)
"""A failover that can succeed has done so by then."""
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

_MOVABLE: Final = ("learner", "checkpoints", "caretaker")
"""Components whose new pod may start while the old one still runs. A learner fences its twin."""
_OVERDUE: Final = timedelta(seconds=15)
"""A working kubelet has ended a pod so long after its grace period."""
_CHECKPOINT_CLAIM: Final = re.compile(r"checkpoints-learner-\d+")
_VOLUME_ELSEWHERE: Final = re.compile(
    r"volume node affinity|PersistentVolume's node affinity|volume zone|VolumeBinding|prefilter"
)
"""How the schedulers of several versions say that only its volume keeps a pod off some node."""

_CERTIFICATE_DAYS: Final = 3650
"""Certificates last as long as their authority, so nothing has to be renewed or restarted."""
_SECRET_KEYS: Final = ("key", "redis-password", "redis-admin-password")
_SYNCHRONIZERS: Final = ("synchronizer-0", "synchronizer-1")
_RUN: Final = "decoupled-diloco/run"


class Api:
    """The core API of this pod's namespace.

    Failures raise OSError or HTTPException, and a missing resource raises FileNotFoundError.
    """

    def get(self, path: str, **query: str) -> Object:
        """Returns a resource or a list."""
        with self._request("GET", f"{path}?{urlencode(query)}") as response:
            return dict(json.load(response))

    def patch(self, path: str, change: Object) -> None:
        """Merges a change into a resource."""
        self._send("PATCH", path, change, "application/merge-patch+json")

    def create(self, path: str, resource: Object) -> None:
        """Creates a resource in Helm's name, so that a later upgrade may change its fields."""
        self._send("PATCH", f"{path}?fieldManager=helm", resource, "application/apply-patch+yaml")

    def delete(self, path: str, **options: object) -> None:
        """Deletes a resource, if it exists. The options are those of Kubernetes's DeleteOptions."""
        with contextlib.suppress(FileNotFoundError):
            self._send("DELETE", path, options, "application/json")

    def watch(self, path: str, **query: str) -> Iterator[Object]:
        """Yields all resources of a list, and then each one that changes for some seconds."""
        # A watch could begin with the list, but Kubernetes 1.34 refuses that on an older etcd.
        listed = self.get(path, **query)
        yield from listed["items"]
        since = {"resourceVersion": listed["metadata"]["resourceVersion"]}
        asked = urlencode({"watch": "true", "timeoutSeconds": _WATCH_S, **since, **query})
        with self._request("GET", f"{path}?{asked}", timeout_s=_WATCH_S + _TIMEOUT_S) as response:
            for event in map(json.loads, response):
                if event["type"] == "ERROR":
                    raise OSError(f"the watch of {path} ended: {event['object']['message']}")
                if event["type"] in {"ADDED", "MODIFIED"}:
                    yield event["object"]

    def _send(self, method: str, path: str, body: Object, kind: str) -> None:
        with self._request(method, path, json.dumps(body), kind):
            pass

    @contextlib.contextmanager
    def _request(
        self,
        method: str,
        path: str,
        body: str | None = None,
        kind: str = "application/json",
        timeout_s: float = _TIMEOUT_S,
    ) -> Iterator[http.client.HTTPResponse]:
        # Python's default context refuses the authorities of older clusters.
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.load_verify_locations(_ACCOUNT / "ca.crt")
        host, port = (os.environ[f"KUBERNETES_SERVICE_{x}"] for x in ("HOST", "PORT"))
        namespace, token = ((_ACCOUNT / x).read_text() for x in ("namespace", "token"))
        headers = {"Authorization": f"Bearer {token}", "Content-Type": kind}
        connection = http.client.HTTPSConnection(host, int(port), context=tls, timeout=timeout_s)
        with contextlib.closing(connection):
            connection.request(method, f"/api/v1/namespaces/{namespace}/{path}", body, headers)
            response = connection.getresponse()
            if response.status >= http.HTTPStatus.MULTIPLE_CHOICES:
                error = (
                    FileNotFoundError if response.status == http.HTTPStatus.NOT_FOUND else OSError
                )
                raise error(f"{method} {path}: {response.read().decode()}")
            yield response


def tend_pods(api: Api, rules: list[Callable[[Object], None]]) -> None:
    """Applies the rules to all pods of the fleet, and for some seconds to each that changes."""
    for pod in api.watch("pods", labelSelector=_FLEET):
        for rule in rules:
            with _logged_failure():
                rule(pod)


def _component(pod: Object) -> str:
    return str(pod["metadata"]["labels"].get(_COMPONENT, ""))


def _is_ending(pod: Object) -> bool:
    return "deletionTimestamp" in pod["metadata"]


def _condition(pod: Object, kind: str) -> Object:
    return next((x for x in pod["status"].get("conditions", []) if x["type"] == kind), {})


def _fellows(api: Api, pod: Object) -> list[Object]:
    """Returns all pods of this pod's component."""
    selector = f"{_FLEET},{_COMPONENT}={_component(pod)}"
    return list(api.get("pods", labelSelector=selector)["items"])


def _delete_pod(api: Api, pod: Object, **options: object) -> None:
    """Deletes a pod, but not a successor of the same name."""
    metadata = pod["metadata"]
    api.delete(f"pods/{metadata['name']}", preconditions={"uid": metadata["uid"]}, **options)


# -- killed pods -------------------------------------------------------------------------------


def clear_backoff(api: Api, pod: Object) -> None:
    """Lets no kill delay a pod's next return."""
    if _is_unsettled(pod) and _is_blameless(pod):
        _reset_failure_counts(api, pod["metadata"]["labels"][_JOB])
    elif not _is_ending(pod) and _waits_after_a_kill(pod):
        # The kubelet forgets a back-off only with its pod. Servers keep their state in claims.
        _delete_pod(api, pod)
        logger.info("replaced pod %s, whose killed container had to wait", pod["metadata"]["name"])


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
    if _condition(pod, "DisruptionTarget").get("status") == "True" or _is_ending(pod):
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


# -- lost nodes --------------------------------------------------------------------------------


class Rescuer:
    """Lets the learners of a lost node start on another one.

    Kubernetes evicts such a pod, but replaces it only once its kubelet confirms the end. The
    rescuer removes the pod instead. If the new pod cannot start because the learner's claim is
    stuck on the lost node, the rescuer exchanges that claim for an empty one. The learner then
    takes its optimizer state from a peer.

    Args:
        api: the namespace.
        claim: the manifest of a learner's claim; None if the learners have none.
    """

    def __init__(self, api: Api, claim: Object | None) -> None:
        self._api = api
        self._claim = claim
        self._left_behind: set[str] = set()
        """Claims whose pod was lost, and that no other pod has mounted since."""

    def tend(self, pod: Object) -> None:
        """Takes the next step for one pod."""
        if _component(pod) not in _MOVABLE:
            return
        claim = _checkpoint_claim(pod) if self._claim else ""
        if _is_lost(pod):
            self._left_behind.add(claim)
            self._remove(pod)
            logger.info("removed pod %s from its lost node", pod["metadata"]["name"])
        elif claim and not _is_ending(pod):
            if pod["status"]["phase"] == "Running":
                self._left_behind.discard(claim)
            elif pod["status"]["phase"] == "Pending":
                self._provide(claim, pod)

    def _provide(self, claim: str, pod: Object) -> None:
        """Deletes a stuck claim, lets a deleted one go, and creates a missing one."""
        path = f"persistentvolumeclaims/{claim}"
        try:
            metadata = self._api.get(path)["metadata"]
        except FileNotFoundError:
            template = self._claim or {}
            self._api.create(path, template | {"metadata": template["metadata"] | {"name": claim}})
            logger.info("created claim %s", claim)
            return
        if "deletionTimestamp" not in metadata:
            if claim not in self._left_behind or not self._waits_for_its_volume(pod):
                return
            self._api.delete(path, preconditions={"uid": metadata["uid"]})
            self._left_behind.discard(claim)
            logger.warning("gave up claim %s and its checkpoints, which are on a lost node", claim)
        # A deleted claim stays while any pod that has a node names it, even one that has ended.
        for user in _fellows(self._api, pod):
            is_idle = user["spec"].get("nodeName") and user["status"]["phase"] != "Running"
            if is_idle and _checkpoint_claim(user) == claim:
                self._remove(user)

    def _remove(self, pod: Object) -> None:
        """A Job replaces a pod that has vanished at once, and counts no failure."""
        metadata = pod["metadata"]
        _delete_pod(self._api, pod, gracePeriodSeconds=0)
        if _is_unsettled(pod):
            others = [x for x in metadata["finalizers"] if x != _UNSETTLED]
            with contextlib.suppress(FileNotFoundError):
                self._api.patch(f"pods/{metadata['name']}", {"metadata": {"finalizers": others}})

    def _waits_for_its_volume(self, pod: Object) -> bool:
        """A pod that waits for room or for its image may still get its checkpoints back."""
        if not pod["spec"].get("nodeName"):
            obstacles = _condition(pod, "PodScheduled").get("message", "")
            return bool(_VOLUME_ELSEWHERE.search(obstacles))
        refusals = f"reason=FailedAttachVolume,involvedObject.uid={pod['metadata']['uid']}"
        return bool(self._api.get("events", fieldSelector=refusals)["items"])


def _is_lost(pod: Object) -> bool:
    """Returns whether a pod is being deleted, and its node cannot be expected to confirm that."""
    if not _is_ending(pod):
        return False
    eviction, ready = _condition(pod, "DisruptionTarget"), _condition(pod, "Ready")
    if eviction.get("reason") == "DeletionByPodGC":  # Its node was deleted, or is out of service.
        return True
    # A pod that is merely slow to end, as in an upgrade, must not cost its learner the checkpoints.
    has_ended = pod["status"]["phase"] in {"Succeeded", "Failed"}
    if has_ended or eviction.get("reason") != "DeletionByTaintManager":
        return False
    # The pods of an unreachable node are marked as not ready before they are evicted. A learner
    # that was still ready is on a working node, and is writing its last checkpoint.
    is_down = ready.get("status") == "False"
    if is_down and ready["lastTransitionTime"] < eviction["lastTransitionTime"]:
        return True
    deadline = datetime.fromisoformat(pod["metadata"]["deletionTimestamp"])
    return datetime.now(UTC) > deadline + _OVERDUE


def _checkpoint_claim(pod: Object) -> str:
    """Returns the chart's claim for checkpoints that a pod mounts, or an empty string."""
    volumes = pod["spec"].get("volumes", [])
    names = (x.get("persistentVolumeClaim", {}).get("claimName", "") for x in volumes)
    return next(filter(_CHECKPOINT_CLAIM.fullmatch, names), "")


# -- servers -----------------------------------------------------------------------------------


def keep_apart(api: Api, pod: Object) -> None:
    """Labels a synchronizer that runs on another node than its peer; see synchronizer.yaml.

    Merging matters more. If it has stopped while a synchronizer finds no node, as when the other
    one needs its answer after a restart of Redis, they may share a node again.
    """
    if _component(pod) != "synchronizer":
        return
    if _condition(pod, "PodScheduled").get("status") == "False":
        if _has_waited(pod) and not _is_merging(leader_status()):
            for peer in _fellows(api, pod):
                _set_apart(api, peer, None)
    elif _APART not in pod["metadata"]["labels"]:
        running = (x for x in _fellows(api, pod) if x["status"]["phase"] == "Running")
        if len({x["spec"]["nodeName"] for x in running}) > 1:
            _set_apart(api, pod, "true")


def _has_waited(pod: Object) -> bool:
    created = datetime.fromisoformat(pod["metadata"]["creationTimestamp"])
    return datetime.now(UTC) > created + _FAILOVER


def _is_merging(status: Object | None) -> bool:
    return status is not None and status["health"]["state"] != "stalled"


def _set_apart(api: Api, pod: Object, value: str | None) -> None:
    if pod["metadata"]["labels"].get(_APART) != value:
        api.patch(f"pods/{pod['metadata']['name']}", {"metadata": {"labels": {_APART: value}}})


def finish_update(api: Api, pod: Object) -> None:
    """Restarts a server that cannot talk to its updated peer: it never started, or lacks TLS.

    A rolling update would wait for ever, because the new server is not ready without its peers.
    """
    is_pending = pod["status"]["phase"] == "Pending"
    if not _revision(pod) or _is_ending(pod) or (_has_tls(pod) and not is_pending):
        return
    updated = [x for x in _fellows(api, pod) if _is_update_of(x, pod)]
    if any(is_pending or _has_tls(x) for x in updated):
        _delete_pod(api, pod)
        logger.info("replaced pod %s, which held up an update", pod["metadata"]["name"])


def _revision(pod: Object) -> str:
    """Returns the name of a pod's StatefulSet, a dash and a digest; empty for other pods."""
    return str(pod["metadata"]["labels"].get("controller-revision-hash", ""))


def _is_update_of(new: Object, old: Object) -> bool:
    (new_set, _, new_digest), (old_set, _, old_digest) = (
        _revision(x).rpartition("-") for x in (new, old)
    )
    is_younger = new["metadata"]["creationTimestamp"] > old["metadata"]["creationTimestamp"]
    return is_younger and new_set == old_set and new_digest != old_digest


def _has_tls(pod: Object) -> bool:
    return any(x["name"] == "tls" for x in pod["spec"].get("volumes", []))


# -- secrets -----------------------------------------------------------------------------------

Files = dict[str, bytes]


def _complete_secret(api: Api, name: str, make: Callable[[Files], Files]) -> Files:
    """Adds to a Secret what ``make`` returns for its content, and returns the result."""
    secret = api.get(f"secrets/{name}")
    files = {key: base64.b64decode(text) for key, text in secret.get("data", {}).items()}
    if made := make(files):
        # With the version, the API refuses the second of two concurrent writers.
        version = {"resourceVersion": secret["metadata"]["resourceVersion"]}
        data = {key: base64.b64encode(content).decode() for key, content in made.items()}
        api.patch(f"secrets/{name}", {"metadata": version, "data": data})
        logger.info("filled Secret %s", name)
    return files | made


def fill_secret(api: Api, name: str) -> None:
    """Draws the passwords that a Secret lacks. Existing ones never change."""

    def draw(files: Files) -> Files:
        return {x: secrets.token_hex(32).encode() for x in _SECRET_KEYS if x not in files}

    _complete_secret(api, name, draw)


def issue_certificates(api: Api, wanted: dict[str, dict[str, Object]]) -> None:
    """Creates the authority once, and issues the certificates that are missing or no longer fit.

    Args:
        api: the namespace.
        wanted: see ``diloco.issuedSecrets`` in _tls.tpl.
    """
    files = _complete_secret(api, "authority", _new_authority)
    authority = certificates.KeyPair(files["ca.crt"], files["ca.key"])
    for name, members in wanted.items():
        _complete_secret(api, name, partial(_due_certificates, authority, members))


def _new_authority(files: Files) -> Files:
    if files:
        return {}
    now = datetime.now(UTC)
    pair = certificates.new_authority("Decoupled DiLoCo", now=now, days=_CERTIFICATE_DAYS)
    return {"ca.crt": pair.cert, "ca.key": pair.key}


def _due_certificates(
    authority: certificates.KeyPair, members: dict[str, Object], files: Files
) -> Files:
    is_ours = files.get("ca.crt") == authority.cert
    made = {} if is_ours else {"ca.crt": authority.cert}
    for stem, member in members.items():
        old, hosts = files.get(f"{stem}.crt"), member.get("hosts", [])
        if is_ours and old and set(hosts) <= set(certificates.load_certificate(old, stem).hosts):
            continue
        terms = {"hosts": hosts, "now": datetime.now(UTC), "days": _CERTIFICATE_DAYS}
        if identity := member.get("identity"):
            role, _, name = identity.partition("/")
            pair = certificates.issue(authority, Role(role), name, **terms)
        else:
            pair = certificates.issue_server(authority, "redis", **terms)
        made |= {f"{stem}.crt": pair.cert, f"{stem}.key": pair.key}
    return made


# -- the run -----------------------------------------------------------------------------------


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
            # The page answers only under the names that it knows.
            connection.request("GET", "/status.json", headers={"Host": "localhost"})
            status: Object = json.load(connection.getresponse())["status"]
            if status["role"] == "leading":
                return status
    return None


@contextlib.contextmanager
def _logged_failure() -> Iterator[None]:
    try:
        yield
    except (OSError, http.client.HTTPException) as error:
        logger.warning("a request failed, and will be repeated: %s", error)
    except Exception:
        logger.exception("a chore failed, and will be repeated")


def _repeat(chore: Callable[[], None], pause_s: float) -> None:
    while True:
        with _logged_failure():
            chore()
        time.sleep(pause_s)


def chores_of(api: Api, variables: Mapping[str, str]) -> list[tuple[Callable[[], None], float]]:
    """Returns the chores that the variables of caretaker.yaml ask for, each with its pause (s)."""
    rescuer = Rescuer(api, json.loads(variables.get("CLAIM", "null")))
    rules = [rescuer.tend, *(partial(x, api) for x in (clear_backoff, keep_apart, finish_update))]
    chores: list[tuple[Callable[[], None], float]] = [(lambda: tend_pods(api, rules), 1)]
    if name := variables.get("SECRET"):
        chores.append((lambda: fill_secret(api, name), 10))
    if wanted := json.loads(variables.get("CERTIFICATES", "null")):
        chores.append((lambda: issue_certificates(api, wanted), 10))
    if release := variables.get("RELEASE"):
        recorder = RunRecorder(api, json.loads(release))
        chores.append((lambda: recorder.record(leader_status()), 5))
    return chores


def main() -> None:
    """Does the chores until SIGTERM."""
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    for chore in chores_of(Api(), os.environ):
        threading.Thread(target=_repeat, args=chore).start()


if __name__ == "__main__":
    main()
