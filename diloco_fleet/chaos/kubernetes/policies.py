"""Partitions pods with a restrictive NetworkPolicy.

Policies can only allow traffic. A partitioned pod therefore gets a label that the fleet's own
policies exclude. Our policy selects that label and lists the peers that remain reachable. All other
traffic of the pod is denied, including all traffic with other clusters.

The policy is created before any pod has the label, and the undo removes the labels before the
policy, so that a pod never loses the peers that should remain. A recreated pod has no label, and is
reachable until `maintain` sets it.
"""

from collections.abc import Iterable, Mapping
from functools import partial
from typing import Any, Final

from diloco_fleet.admin.kubernetes.cluster import Cluster, Object, labels_of, name_of
from diloco_fleet.chaos.kubernetes.fleet import KubernetesFleet
from diloco_fleet.chaos.kubernetes.partition import MARK, Partition

CUT: Final = f"{MARK}/cut"
"""Label of a partitioned pod. Its value is the injection's number."""

MANAGED: Final = f"{MARK}/policy"
"""Label of the policies that implement partitions."""

RIGHTS: Final = ("patch pods", *(f"{x} networkpolicies" for x in ("list", "create", "delete")))
"""The permissions that such a partition needs."""

_DNS: Final = 53


class PolicyPartition(Partition):
    """A partition by NetworkPolicies, which cannot cut only one direction."""

    leak_cause = (
        "the cluster's network plug-in does not enforce NetworkPolicy, or not on open connections; "
        "use --partition filter"
    )

    @classmethod
    def refusal(cls, fleet: KubernetesFleet) -> str:
        """See `Partition.refusal`. Names a missing right, or a policy that lets traffic cross."""
        return next(filter(None, (_refusal_in(fleet, cluster) for cluster in fleet.clusters)), "")

    def _build(self) -> None:
        number = self._action.number
        policy = _policy(number)
        for cluster in self._fleet.clusters:
            self._active.keep(partial(cluster.delete_policy, name_of(policy)))
            cluster.call("POST", "networkpolicies", policy)
            self._active.keep(partial(_unmark, cluster, _meets(number), number))
            self._active.keep(partial(_unmark, cluster, CUT, number))
        self.maintain()

    def maintain(self) -> None:
        """See `Partition.maintain`."""
        number = self._action.number
        self._mark(self._fleet.names - self.one - self.other, {_meets(number): str(number)})
        self._mark(self.one, {CUT: str(number)})

    def _mark(self, names: Iterable[str], labels: Mapping[str, str]) -> None:
        for name in names:
            for pod in self._fleet.members(name):
                if not labels.items() <= labels_of(pod).items():
                    self._fleet.cluster(name).mark_pod(name_of(pod), labels)


def _refusal_in(fleet: KubernetesFleet, cluster: Cluster) -> str:
    if why := cluster.refusal(RIGHTS):
        return why
    labels = [labels_of(pod) for pod in fleet.pods(fleet.names_in(cluster)).values()]
    for policy in cluster.items("networkpolicies"):
        name = name_of(policy)
        spec = policy["spec"]
        if MANAGED in labels_of(policy):
            continue
        if any(selects(spec.get("podSelector"), {**x, CUT: "0"}) for x in labels) and any(
            _admits(rule.get(peers), labels, cluster.namespace)
            for direction, peers in (("ingress", "from"), ("egress", "to"))
            for rule in spec.get(direction) or ()
        ):
            return (
                f"NetworkPolicy {name} in {cluster.where} must not select pods with the label "
                f"{CUT}, or traffic would cross the partition; the chart's policies show how"
            )
    return ""


def _unmark(cluster: Cluster, label: str, number: int) -> None:
    for pod in cluster.pods(f"{label}={number}"):
        cluster.mark_pod(name_of(pod), {label: None})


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


def _admits(peers: list[Object] | None, fleet: Iterable[Mapping[str, str]], namespace: str) -> bool:
    """Returns whether the peers of a rule include a pod of the fleet. No peers stand for all."""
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
    key = expression["key"]
    operator = expression["operator"]
    if operator == "Exists":
        return key in labels
    if operator == "DoesNotExist":
        return key not in labels
    among = labels.get(key) in expression.get("values", ())
    # NotIn also matches if the label is missing.
    return among if operator == "In" else not among
