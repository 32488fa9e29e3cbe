"""Waits for what Helm does not: a learner's first step, and the end of the learners' pods."""

import json
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.text import printable
from diloco_fleet.admin.kubernetes.cluster import (
    FLEET,
    ROLE,
    Cluster,
    Object,
    completion_index,
    has_condition,
    is_over,
    name_of,
)

_POLL_S: Final = 2.0
_FIRST_LEARNER: Final = f"{ROLE}=learner,decoupled-diloco/learner-index=0"
_NO_IMAGE: Final = ("ImagePullBackOff", "InvalidImageName", "ErrImageNeverPull")
_MAX_FAILURES: Final = 2
"""One failed pod may be bad luck, such as a checkpoint that its predecessor still holds."""
_RECORDING_S: Final = 30.0
"""Time for the hub's caretaker to record that the run is finished."""


@dataclass(frozen=True)
class Waiter:
    """Polls clusters, for at most ``timeout_s`` in each wait, and shows its progress."""

    timeout_s: float
    echo: Callable[[str], None]

    def until[T](self, look: Callable[[], T | None], what: str) -> T:
        """Returns the first true result. A cluster may be unreachable meanwhile.

        Raises:
            DilocoError: UNAVAILABLE after the timeout, or the error of ``look``.
        """
        deadline = time.monotonic() + self.timeout_s
        is_first = True
        while True:
            try:
                if found := look():
                    return found
            except DilocoError as error:
                if error.reason is not Reason.ENGINE_UNAVAILABLE or time.monotonic() > deadline:
                    raise
            if time.monotonic() > deadline:
                raise DilocoError(
                    Reason.UNAVAILABLE,
                    f"waited {self.timeout_s:g} s for {what}; see `kubectl describe pods` there, "
                    "or raise --timeout",
                )
            if is_first:
                self.echo(f"waiting for {what}")
                is_first = False
            time.sleep(_POLL_S)

    def until_caretaker(self, cluster: Cluster) -> None:
        """Waits until the caretaker runs. Other pods pull no image before they have its Secrets.

        Raises:
            DilocoError: COMMAND_FAILED as soon as it cannot get its image, or as `until`.
        """
        what = f"the caretaker in {cluster.where}"

        def runs() -> bool:
            pods = _staying_pods(cluster, "caretaker")
            if why := _lacking_image(pods):
                raise DilocoError(Reason.COMMAND_FAILED, f"{what} cannot start: {why}")
            return any(pod["status"].get("phase") == "Running" for pod in pods)

        self.until(runs, what)

    def until_stopped(self, cluster: Cluster) -> None:
        """Waits until the learners and the evaluator have saved their state and ended."""
        selectors = [f"{FLEET},{ROLE}={role}" for role in ("learner", "evaluator")]
        self.until(
            lambda: all(is_over(pod) for x in selectors for pod in cluster.pods(x)),
            f"the learners and the evaluator to stop in {cluster.where}",
        )

    def until_first_step(self, cluster: Cluster, job: str, hub: Cluster) -> str:
        """Waits until the learner of a Job is ready, which takes a step, or its run is complete.

        Returns:
            Which of the two has happened, for the user.

        Raises:
            DilocoError: COMMAND_FAILED as soon as that learner cannot step, or as `until`.
        """
        look = partial(self._outcome, cluster, job, hub, [])
        return self.until(look, f"a step of {job} in {cluster.where}")

    def _outcome(self, cluster: Cluster, job: str, hub: Cluster, ended_at: list[float]) -> str:
        """Looks once. ``ended_at`` collects the times at which the Job was seen to be complete."""
        pods = cluster.pods(f"batch.kubernetes.io/job-name={job}")
        if any(map(_steps, pods)):
            return "training"
        found = cluster.call("GET", f"jobs/{job}")
        if has_condition(found, "Complete"):
            if _is_finished(hub):
                return "the run is complete"
            ended_at.append(time.monotonic())
        why = _lacking_image(pods)
        if ended_at and ended_at[-1] - ended_at[0] >= _RECORDING_S:
            why = "its command has ended, or it was drained"
        failures = found.get("status", {}).get("failed", 0)
        if (
            has_condition(found, "Failed")
            or failures >= _MAX_FAILURES * found["spec"]["parallelism"]
        ):
            why = "it has failed"
        if not why:
            return ""
        if ended := list(filter(is_over, pods)):
            first = min(ended, key=lambda x: x["metadata"]["creationTimestamp"])
            self.echo(printable(cluster.last_output(name_of(first))))
        raise DilocoError(Reason.COMMAND_FAILED, f"{job} in {cluster.where} takes no step: {why}")


def first_job(cluster: Cluster) -> str:
    """Returns the name of the first learner's Job, which changes whenever its pods would."""
    jobs = [x["metadata"] for x in cluster.items("jobs", _FIRST_LEARNER)]
    return next((x["name"] for x in jobs if not x.get("deletionTimestamp")), "")


def is_training(cluster: Cluster) -> bool:
    """Returns whether any learner has recently taken a step."""
    return any(map(_steps, _staying_pods(cluster, "learner")))


def _staying_pods(cluster: Cluster, role: str) -> list[Object]:
    pods = cluster.pods(f"{FLEET},{ROLE}={role}")
    return [pod for pod in pods if not pod["metadata"].get("deletionTimestamp")]


def _steps(pod: Object) -> bool:
    """An island's first pod is ready after a step, and its others are at once."""
    return has_condition(pod, "Ready") and completion_index(pod) == 0


def _lacking_image(pods: list[Object]) -> str:
    """Returns the kubelet's message if one of the pods cannot get its image."""
    kinds = ("initContainerStatuses", "containerStatuses")
    containers = (x for pod in pods for kind in kinds for x in pod["status"].get(kind, ()))
    waiting = (x.get("state", {}).get("waiting", {}) for x in containers)
    lacking = (x.get("message", x["reason"]) for x in waiting if x.get("reason") in _NO_IMAGE)
    return next(lacking, "")


def _is_finished(hub: Cluster) -> bool:
    """The caretaker describes the run on the claims of the stores."""
    claims = (x["metadata"].get("annotations", {}) for x in hub.items("persistentvolumeclaims"))
    return any(json.loads(x.get("decoupled-diloco/run", "{}")).get("finished") for x in claims)
