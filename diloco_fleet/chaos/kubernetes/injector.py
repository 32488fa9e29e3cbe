"""The `kubernetes` injector: injects faults into a running fleet and leaves it running.

An experiment holds the namespaces' Leases, and uses the injector in this order:

1. `refusal` checks each fault against the user's permissions and the fleet's pods. For a partition,
   it also chooses the way to cut.
2. Entering the injector connects to the synchronizers.
3. `look` samples the fleet. Once a second, it also lists the pods, extends the partitions to new
   ones, and retries blocked evictions. `begin` and `heal` are called between two looks.
4. `metrics` reads the journals, and leaving the injector undoes every fault that still lasts.

A fault registers its undo before it changes the cluster, because a request may take effect although
its answer is lost. It also leaves a label, by which the next experiment undoes it if this one is
killed.

With ``shareProcessNamespace``, a crash is a SIGKILL from inside the pod, so that the restart policy
applies. Otherwise the pod is deleted without a grace period.
"""

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import ClassVar, Final

from decoupled_diloco.errors import DilocoError, Reason, conflict
from decoupled_diloco.security.credentials import PLAINTEXT, Security
from diloco_fleet.admin.kubernetes.cluster import Cluster, Object, grpc_port, is_over, may_be_gone
from diloco_fleet.admin.kubernetes.kubectl import Forward
from diloco_fleet.admin.status import Seen
from diloco_fleet.chaos.conductor import Begin
from diloco_fleet.chaos.injector import Injector
from diloco_fleet.chaos.kubernetes.filters import FilterPartition
from diloco_fleet.chaos.kubernetes.fleet import KubernetesFleet, shares_processes
from diloco_fleet.chaos.kubernetes.partition import Partition
from diloco_fleet.chaos.kubernetes.pods import drain, empty_redis, freeze, scale_away, signal_pod
from diloco_fleet.chaos.kubernetes.policies import PolicyPartition
from diloco_fleet.chaos.naming import parse_named, with_names
from diloco_fleet.chaos.sample import ALL_ENDED, Sample
from diloco_fleet.chaos.scenario import OF_FILES, TERMINATING, Direction, Fault, FaultKind
from diloco_fleet.chaos.targets import REDIS, REST, is_learner, is_relay, possible_targets
from diloco_fleet.chaos.undo import ActiveFault, impossible
from diloco_fleet.chaos.watch import Watch, with_answers
from diloco_fleet.report.records import RunMetrics
from diloco_fleet.run_files import EVALUATOR, is_synchronizer

_LOOK_S: Final = 1.0
_PATIENCE_S: Final = 30.0
"""How long an unreachable cluster is tolerated. The known pod state may be this old."""

_PARTITIONS: Final[Mapping[str, type[Partition]]] = {
    "filter": FilterPartition,
    "policy": PolicyPartition,
}
_NEVER: Final[Mapping[FaultKind, str]] = {
    FaultKind.DISK_FULL: "a store lies on a volume of the cluster, which must not be filled; use "
    "injector process or docker",
    **dict.fromkeys(OF_FILES, "the pods' files are out of reach; use injector process"),
    **dict.fromkeys(
        (FaultKind.LATENCY, FaultKind.BANDWIDTH, FaultKind.LOSS),
        "a NetworkPolicy cannot shape traffic; use the manifests for Chaos "
        "Mesh in k8s/examples/chaos/mesh, or another injector",
    ),
}
_WATCHING: Final = ("list pods", "get pods", "create pods/exec")
_RIGHTS: Final[Mapping[FaultKind, tuple[str, ...]]] = {
    FaultKind.KILL: ("delete pods",),
    FaultKind.RESTART: ("delete pods",),
    FaultKind.EVICT: ("create pods/eviction",),
    FaultKind.DRAIN: ("create pods/eviction", "get nodes", "list nodes", "patch nodes"),
    FaultKind.FREEZE: ("patch pods",),
}


class KubernetesInjector(Injector):
    """Injects faults into the pods of a fleet.

    Args:
        clusters: the fleet's namespace in each of its clusters.
        addresses: the synchronizers' addresses, in order. Empty to use port forwarding.
        security: how connections to them are protected, also those through the cluster.
        partition: ``filter``, ``policy``, or ``auto`` for the first of them that is supported.

    Raises:
        UsageError: TARGET_NOT_FOUND if there is no fleet.
        DilocoError: the cluster returned an error.
    """

    name: ClassVar[str] = "kubernetes"

    def __init__(
        self,
        clusters: Sequence[Cluster],
        addresses: Sequence[str] = (),
        security: Security = PLAINTEXT,
        *,
        partition: str = "auto",
    ) -> None:
        super().__init__()
        self._fleet = KubernetesFleet(clusters)
        self.names = self._fleet.names
        self._ways = [way for name, way in _PARTITIONS.items() if partition in {name, "auto"}]
        self._way: type[Partition] | None = None
        self._given = tuple(addresses)
        self._security = security
        self._ids: dict[str, str] = {}
        self._has_ended = False
        self._tried_at_s = 0.0
        self._seen_at_s = time.monotonic()

    # -- what can be done -------------------------------------------------------------------------

    def refusal(self, fault: Fault) -> str:
        """See `Injector.refusal`."""
        kind = fault.fault
        if fault.is_scripted:
            return "the pods were started without fault points; use injector process"
        if kind in _NEVER:
            return _NEVER[kind]
        return (
            next(filter(None, (self._lacks_right(x, fault) for x in self._fleet.clusters)), "")
            or (self._freeze_refusal(fault) if kind is FaultKind.FREEZE else "")
            or (self._partition_refusal(fault) if kind is FaultKind.PARTITION else "")
        )

    def _lacks_right(self, cluster: Cluster, fault: Fault) -> str:
        """Names the permissions that are missing in a cluster; empty if there are none."""
        wanted = [*_WATCHING, *_RIGHTS.get(fault.fault, ())]
        names = self._fleet.names_in(cluster)
        if fault.fault is FaultKind.REDIS_LOSS and REDIS in names:
            wanted += ["delete pods", f"patch statefulsets {self._fleet.workload(REDIS)}"]
        if not self._given and any(map(is_synchronizer, names)):
            wanted.append("create pods/portforward")
        return cluster.refusal(wanted)

    def _freeze_refusal(self, fault: Fault) -> str:
        """Returns a message if a possible target cannot be frozen; otherwise empty."""
        for name, pod in self._fleet.pods(possible_targets(fault.who, self.names)).items():
            if not shares_processes(pod):
                return (
                    f"the process of {name} is PID 1 of its container, which ignores "
                    "signals from within; set shareProcessNamespace in its podSpec"
                )
        return ""

    def _partition_refusal(self, fault: Fault) -> str:
        """Chooses the first way that the clusters support, and returns why it will not do."""
        refusals = []
        for way in self._ways:
            if not (why := way.refusal(self._fleet)):
                self._way = way
                break
            refusals.append(why)
        else:
            return "; alternatively, ".join(refusals)
        if fault.direction is not Direction.BOTH and self._way is PolicyPartition:
            return "a NetworkPolicy cannot cut only one direction; use --partition filter"
        hub = (x for x in self.names - {EVALUATOR} if not (is_learner(x) or is_relay(x)))
        has_bystanders = fault.must_be_exact and REST not in fault.targets
        if has_bystanders and len(set(map(self._fleet.cluster, hub))) > 1:
            return (
                "the hub spans several clusters, and a pod cannot tell the senders of another "
                "cluster apart; use injector process or docker"
            )
        return ""

    # -- watching ---------------------------------------------------------------------------------

    def _reach_fleet(self) -> Watch:
        synchronizers = sorted(filter(is_synchronizer, self.names))
        if self._given and len(self._given) != len(synchronizers):
            raise conflict(
                f"the fleet has {len(synchronizers)} synchronizers, and --address names "
                f"{len(self._given)}; give one each, in their order"
            )
        addresses = self._given or [self._forward(name) for name in synchronizers]
        return Watch(dict(zip(synchronizers, addresses, strict=True)), self._security)

    def _forward(self, name: str) -> str:
        """Returns the address of a local port that leads to a synchronizer."""
        pod = self._fleet.stable_pod(name)
        port = grpc_port(self._fleet.pod(name))
        forward = self._stack.enter_context(Forward(self._fleet.cluster(name), pod, port))
        forward.wait()
        return forward.address

    def look(self) -> Sample:
        """See `Injector.look`."""
        now = time.monotonic()
        answers = self._watch.answers()
        if now - self._tried_at_s > _LOOK_S:
            self._tried_at_s = now
            self._refresh(now, answers.values())
        sample = replace(self._fleet.sample(), ended=ALL_ENDED if self._has_ended else "")
        sample = with_names(with_answers(sample, answers), self._ids)
        for watch in (x for active in self._active.values() for x in active.watchers):
            watch(sample)
        return sample

    def _refresh(self, now: float, answers: Iterable[Seen]) -> None:
        """Reloads the clusters' state, tolerating a short outage of an API server."""
        try:
            self._fleet.refresh()
            self._has_ended = self._fleet.has_ended()
            for keep_up in (x for active in self._active.values() for x in active.upkeep):
                keep_up()
            self._note_ids(answers)
        except DilocoError as error:
            if error.reason is not Reason.ENGINE_UNAVAILABLE or now > self._seen_at_s + _PATIENCE_S:
                raise
            return
        self._seen_at_s = now

    def _note_ids(self, answers: Iterable[Seen]) -> None:
        """Maps learner ids to pods by the host label that each learner reports."""
        learners = [x for seen in answers if seen.status is not None for x in seen.status.learners]
        # A standby or a new leader may list a learner without its labels.
        hosts = {x.learner_id: host for x in learners if (host := x.labels.get("host"))}
        self._ids |= self._fleet.identify(hosts)

    # -- injecting --------------------------------------------------------------------------------

    def _inject(self, action: Begin, active: ActiveFault) -> None:
        kind = action.fault.fault
        names = action.groups[0]
        if kind in TERMINATING:  # Their journals may vanish with the pods.
            self._fleet.collect(names)
        if kind is FaultKind.DRAIN:
            for cluster in self._fleet.clusters:
                pods = self._fleet.pods(x for x in names if self._fleet.cluster(x) is cluster)
                drain(cluster, pods.values(), active)
        elif kind is FaultKind.PARTITION:
            why = self._partition_refusal(action.fault) if self._way is None else ""
            if self._way is None:
                raise impossible(why)
            self._way(self._fleet, action, active).cut()
        elif kind is FaultKind.REDIS_LOSS:
            pod = self._fleet.pod(REDIS)
            self._fleet.await_another(REDIS)
            scale_away(self._fleet.cluster(REDIS), self._fleet.workload(REDIS), pod, active.keep)
        elif kind is FaultKind.REDIS_EMPTY:
            empty_redis(self._fleet.cluster(REDIS), self._fleet.pod(REDIS))
        else:
            for name in names:
                self._in_each_pod(name, partial(_inject_into_pod, kind, active))

    def _in_each_pod(self, name: str, act: Callable[[Cluster, Object], None]) -> None:
        """Injects a fault into all pods of a process.

        An island's other pods may have ended already, because they cannot go on without the first.
        """
        cluster = self._fleet.cluster(name)
        first = self._fleet.pod(name)
        act(cluster, first)
        for pod in self._fleet.members(name)[1:]:
            if not is_over(pod):
                with may_be_gone():
                    act(cluster, pod)

    # -- afterwards -------------------------------------------------------------------------------

    def metrics(self) -> RunMetrics:
        """See `Injector.metrics`."""
        self._fleet.collect(self.names)
        return parse_named(self._fleet.written(), self._ids)


def _inject_into_pod(kind: FaultKind, active: ActiveFault, cluster: Cluster, pod: Object) -> None:
    if kind is FaultKind.FREEZE:
        freeze(cluster, pod, active.keep)
    elif kind is FaultKind.EVICT:
        cluster.evict_pod(pod)
    elif kind is FaultKind.RESTART:
        cluster.delete_pod(pod)
    elif shares_processes(pod):
        signal_pod(cluster, pod, "KILL")
    else:
        cluster.delete_pod(pod, grace_s=0)
