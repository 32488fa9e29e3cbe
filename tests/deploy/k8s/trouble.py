"""Explains to the user running the tests why a pod does not start."""

from typing import Any

_NEVER = frozenset(
    {
        "ErrImagePull", "ImagePullBackOff", "ErrImageNeverPull", "InvalidImageName",
        "CreateContainerConfigError", "CreateContainerError", "RunContainerError",
        "CrashLoopBackOff",
    }
)  # fmt: skip
"""Reasons that no waiting heals, unless a registry was away for a moment."""

_AWAY = (
    "Unable to connect", "connection refused", "connection reset", "TLS handshake timeout",
    "i/o timeout", "etcdserver", "unexpected EOF", ": EOF", "http2: client connection lost",
    "ServiceUnavailable", "context deadline exceeded", "no route to host", "broken pipe",
    "Error from server (Timeout)", "error dialing backend",
)  # fmt: skip


def is_away(said: str) -> bool:
    """Whether kubectl reports a brief API outage, which is common in small clusters."""
    return any(words in said for words in _AWAY)


def not_started(pod: dict[str, Any]) -> list[str]:
    """The reasons why a pod has not started; empty if it is running."""
    name, status, spec = pod["metadata"]["name"], pod["status"], pod["spec"]
    if status["phase"] == "Running":
        return []
    images = {x["name"]: x["image"] for x in [*spec.get("initContainers", []), *spec["containers"]]}
    found = []
    for kind in ("initContainerStatuses", "containerStatuses"):
        for container in status.get(kind, []):
            waiting = (container.get("state") or {}).get("waiting") or {}
            if waiting.get("reason") in _NEVER:
                node = spec.get("nodeName", "no node")
                found.append(
                    f"pod {name} on {node}: {waiting['reason']}: {waiting.get('message', '')} "
                    f"(image {images[container['name']]}: is it on every node? IMAGE and "
                    "REDIS_IMAGE name others)"
                )
    found += [
        f"pod {name} has no node: {condition.get('message', '')}"
        for condition in status.get("conditions", [])
        if condition["type"] == "PodScheduled" and condition["status"] == "False"
    ]
    return found or [f"pod {name} is {status['phase']}"]


def is_hopeless(words: str) -> bool:
    """Whether waiting cannot fix the reason from `not_started`."""
    return any(f": {reason}: " in words for reason in _NEVER)
