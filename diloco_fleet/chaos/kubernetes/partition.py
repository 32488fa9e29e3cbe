"""Cuts pods off by a NetworkPolicy that allows them less than before.

Policies only ever allow. So who is cut off gets a label that the policies of the fleet pass over
(k8s/components/chaos), and by which one of ours selects it, with whom it may still speak: what no
policy allows to whoever one selects is denied.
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
"""First part of every label that tells of an experiment."""

CUT: Final = f"{MARK}/cut"
"""Label of who is cut off; its value is the number of the strike."""

MANAGED: Final = f"{MARK}/policy"
"""Label of the policies that cut."""

_DNS: Final = 53
_GRACE_S: Final = 5.0
"""How long a network plug-in may take to heed a policy."""

Keep = Callable[[Undoing], None]
"""Takes what undoes something, before that is done."""


@dataclass(slots=True)
class _Cut:
    """Groups that are cut off from each other.

    Attributes:
        one: those that are cut off.
        other: those from whom they are cut off.
        rest: whoever is in neither group, and meets both.
        began_s: when, by the clock of the samples; None before the first sample.
        heard: who was heard all the same.
    """

    one: frozenset[str]
    other: frozenset[str]
    rest: frozenset[str]
    began_s: float | None = None
    heard: set[str] = field(default_factory=set)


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
        self._heard: dict[int, set[str]] = {}

    def refusal(self) -> str:
        """Says which policy would let pods speak that are cut off; empty where none would."""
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
                    f"NetworkPolicy {name} would let pods speak that are cut off; it must not "
                    f"select those with the label {CUT}: add k8s/components/chaos to the overlay"
                )
        return ""

    def cut(self, number: int, groups: tuple[tuple[str, ...], ...], keep: Keep) -> None:
        """Cuts the first group off from the second one.

        Args:
            number: of the strike.
            groups: names of both groups.
            keep: see `Keep`.

        Raises:
            DilocoError: why the cluster does not do it.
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
        self.keep_up()

    def keep_up(self) -> None:
        """Labels whoever has none yet, as in a pod that is new since the last look."""
        for number, cut in self._cuts.items():
            self._mark(cut.rest, {_meets(number): str(number)})
            self._mark(cut.one, {CUT: str(number)})

    def watch(self, sample: Sample) -> None:
        """Notes who is heard though it is cut off from who leads."""
        for cut in self._cuts.values():
            if cut.began_s is None:
                cut.began_s = sample.at_s
            elapsed_s = sample.at_s - cut.began_s - _GRACE_S
            far = cut.other if sample.leader in cut.one else cut.one
            if sample.leader not in cut.one | cut.other:
                continue
            cut.heard.update(
                name
                for name in filter(is_learner, far)
                if name in sample.learners and sample.learners[name].silent_s < elapsed_s
            )

    def heard(self, number: int) -> str:
        """Says who was heard in spite of a cut that is over; empty for nobody."""
        heard = self._heard.pop(number, None)
        if not heard:
            return ""
        return (
            f"{', '.join(sorted(heard))} was heard in spite of it: the network plug-in of this "
            "cluster heeds no NetworkPolicy, or not for connections that are open already"
        )

    def _end(self, number: int) -> None:
        """Nobody is cut off any more; whoever has a new pod neither."""
        if number in self._cuts:
            self._heard[number] = self._cuts.pop(number).heard

    def _mark(self, names: Iterable[str], labels: Mapping[str, str]) -> None:
        for pod in self._fleet.pods(names).values():
            meta = pod["metadata"]
            if not labels.items() <= (meta.get("labels") or {}).items():
                self._cluster.mark_pod(meta["name"], labels)

    def _unmark(self, label: str, value: str = "") -> None:
        for pod in self._cluster.pods(f"{label}={value}" if value else label):
            self._cluster.mark_pod(pod["metadata"]["name"], {label: None})


def _meets(number: int) -> str:
    """Label of whoever meets those who are cut off by a strike."""
    return f"{MARK}/meets-{number}"


def _policy(number: int) -> Object:
    """What allows those who are cut off to speak with each other, and with whoever meets them."""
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
    """The peers of every rule of a policy; an empty list is everybody."""
    return [
        *(rule.get("from") or [] for rule in spec.get("ingress") or []),
        *(rule.get("to") or [] for rule in spec.get("egress") or []),
    ]


def _admits(peers: list[Object], fleet: Iterable[Mapping[str, str]], namespace: str) -> bool:
    """Whether somebody of a fleet is among peers."""
    if not peers:
        return True
    for peer in peers:
        if "ipBlock" in peer:
            # One address alone is that of something that stays, and so of no pod.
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
    """Whether a label selector, as the API has it, selects somebody; none, or an empty one, all."""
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
    # Who has no such label is not in any set of values.
    return among if operator == "In" else not among
