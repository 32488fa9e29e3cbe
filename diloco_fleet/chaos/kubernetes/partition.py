"""Partitions pods with a restrictive NetworkPolicy.

Policies can only allow traffic. A partitioned pod therefore gets a label that the fleet's own
policies exclude (k8s/components/chaos). Our policy selects that label and lists the peers that
remain reachable. All other traffic of the pod is denied.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from diloco_fleet.chaos.kubernetes.cluster import Cluster, Object
from diloco_fleet.chaos.kubernetes.fleet import KubernetesFleet
from diloco_fleet.chaos.sample import Sample
from diloco_fleet.chaos.targets import is_learner
from diloco_fleet.chaos.undo import Undoing

MARK: Final = "chaos.decoupled-diloco.org"
"""Prefix of every label that an experiment sets."""

CUT: Final = f"{MARK}/cut"
"""Label of a partitioned pod. Its value is the injection's number."""

MANAGED: Final = f"{MARK}/policy"
"""Label of the policies that implement partitions."""

_DNS: Final = 53
_GRACE_S: Final = 5.0
"""Time that a network plug-in may take to enforce a policy."""

Keep = Callable[[Undoing], None]
"""Registers an undo action before the change is made."""


@dataclass(slots=True)
class _Cut:
    """Groups that are cut off from each other.

    Attributes:
        one: the isolated group.
        other: the group that it cannot reach.
        rest: the processes in neither group, which can reach both.
        began_s: start time on the samples' clock; None before the first sample.
        leaks: learners that reached the leader despite the partition.
    """

    one: frozenset[str]
    other: frozenset[str]
    rest: frozenset[str]
    began_s: float | None = None
    leaks: set[str] = field(default_factory=set)


class KubernetesPartitions:
    """Cuts off groups of a fleet.

    Args:
        cluster: its namespace.
        fleet: its pods.
    """

    def __init__(self, cluster: Cluster, fleet: KubernetesFleet) -> None:
        self._cluster = cluster
        self._fleet = fleet
        self._cuts: dict[int, _Cut] = {}
        self._leaks: dict[int, set[str]] = {}

    def refusal(self) -> str:
        """Names a policy that would let traffic cross a partition; empty if there is none."""
        pods = self._fleet.pods(self._fleet.names()).values()
        labels = [pod["metadata"].get("labels") or {} for pod in pods]
        for policy in self._cluster.policies():
            name, spec = policy["metadata"]["name"], policy["spec"]
            if MANAGED in (policy["metadata"].get("labels") or {}):
                continue
            if any(selects(spec.get("podSelector"), {**x, CUT: "0"}) for x in labels) and any(
                _admits(rule, labels, self._cluster.namespace) for rule in _rules(spec)
            ):
                return (
                    f"NetworkPolicy {name} would let traffic cross the partition; it must not "
                    f"select pods with the label {CUT}: add k8s/components/chaos to the overlay"
                )
        return ""

    def cut(self, number: int, groups: tuple[tuple[str, ...], ...], keep: Keep) -> None:
        """Cuts the first group off from the second one.

        Args:
            number: the injection's number.
            groups: names of both groups.
            keep: see `Keep`.

        Raises:
            DilocoError: the cluster rejected a change.
        """
        one, other = map(frozenset, groups)
        self._fleet.refresh()
        policy = _policy(number)
        keep(lambda: self._cluster.delete_policy(policy["metadata"]["name"]))
        self._cluster.create_policy(policy)
        keep(lambda: self._unmark(_meets(number)))
        keep(lambda: self._unmark(CUT, str(number)))
        self._cuts[number] = _Cut(one, other, self._fleet.names() - one - other)
        keep(lambda: self._end(number))
        self.label_new_pods()

    def label_new_pods(self) -> None:
        """Labels the pods that lack their partition label, such as recreated ones."""
        for number, cut in self._cuts.items():
            self._mark(cut.rest, {_meets(number): str(number)})
            self._mark(cut.one, {CUT: str(number)})

    def watch(self, sample: Sample) -> None:
        """Records learners that reach the leader across a partition."""
        for cut in self._cuts.values():
            if cut.began_s is None:
                cut.began_s = sample.at_s
            elapsed_s = sample.at_s - cut.began_s - _GRACE_S
            far = cut.other if sample.leader in cut.one else cut.one
            if sample.leader not in cut.one | cut.other:
                continue
            cut.leaks.update(
                name
                for name in filter(is_learner, far)
                if name in sample.learners and sample.learners[name].silent_s < elapsed_s
            )

    def leaks(self, number: int) -> str:
        """Names the learners that crossed a finished partition; empty if none did."""
        leaks = self._leaks.pop(number, None)
        if not leaks:
            return ""
        return (
            f"{', '.join(sorted(leaks))} reached the leader despite the partition: the cluster's "
            "network plug-in does not enforce NetworkPolicy, or not on open connections"
        )

    def _end(self, number: int) -> None:
        """Ends a partition, so that new pods are no longer labelled."""
        if number in self._cuts:
            self._leaks[number] = self._cuts.pop(number).leaks

    def _mark(self, names: Iterable[str], labels: Mapping[str, str]) -> None:
        for pod in self._fleet.pods(names).values():
            meta = pod["metadata"]
            if not labels.items() <= (meta.get("labels") or {}).items():
                self._cluster.mark_pod(meta["name"], labels)

    def _unmark(self, label: str, value: str = "") -> None:
        for pod in self._cluster.pods(f"{label}={value}" if value else label):
            self._cluster.mark_pod(pod["metadata"]["name"], {label: None})


def _meets(number: int) -> str:
    """Returns the label of pods that can still reach an injection's isolated group."""
    return f"{MARK}/meets-{number}"


def _policy(number: int) -> Object:
    """Returns the policy that lets isolated pods reach each other, neutral pods and DNS."""
    peers: list[Object] = [
        {"podSelector": {"matchLabels": {CUT: str(number)}}},
        {"podSelector": {"matchLabels": {_meets(number): str(number)}}},
    ]
    names = [{"protocol": protocol, "port": _DNS} for protocol in ("UDP", "TCP")]
    return {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": f"diloco-chaos-{number}", "labels": {MANAGED: str(number)}},
        "spec": {
            "podSelector": {"matchLabels": {CUT: str(number)}},
            "policyTypes": ["Ingress", "Egress"],
            "ingress": [{"from": peers}],
            "egress": [{"to": peers}, {"ports": names}],
        },
    }


def _rules(spec: Object) -> list[list[Object]]:
    """Returns the peers of each rule of a policy. An empty list allows all peers."""
    return [
        *(rule.get("from") or [] for rule in spec.get("ingress") or []),
        *(rule.get("to") or [] for rule in spec.get("egress") or []),
    ]


def _admits(peers: list[Object], fleet: Iterable[Mapping[str, str]], namespace: str) -> bool:
    """Returns whether the peers include a pod of the fleet."""
    if not peers:
        return True
    for peer in peers:
        if "ipBlock" in peer:
            # A single address is assumed to be static, and therefore not a pod's.
            if not peer["ipBlock"]["cidr"].endswith(("/32", "/128")):
                return True
            continue
        ours = {"kubernetes.io/metadata.name": namespace}
        if "namespaceSelector" in peer and not selects(peer["namespaceSelector"], ours):
            continue
        if any(selects(peer.get("podSelector"), labels) for labels in fleet):
            return True
    return False


def selects(selector: Mapping[str, Any] | None, labels: Mapping[str, str]) -> bool:
    """Returns whether a label selector matches. A missing or empty selector matches all."""
    selector = selector or {}
    if not (selector.get("matchLabels") or {}).items() <= labels.items():
        return False
    return all(_holds(x, labels) for x in selector.get("matchExpressions") or ())


def _holds(expression: Mapping[str, Any], labels: Mapping[str, str]) -> bool:
    key, operator, values = expression["key"], expression["operator"], expression.get("values", ())
    if operator == "Exists":
        return key in labels
    if operator == "DoesNotExist":
        return key not in labels
    among = labels.get(key) in values
    # NotIn also matches if the label is missing.
    return among if operator == "In" else not among
