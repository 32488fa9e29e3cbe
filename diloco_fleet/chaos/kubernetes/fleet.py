"""Maps the pods of a fleet to scenario names, and collects their journals.

The names are fixed once, from the fleet's StatefulSets and Jobs, so a process keeps its name while
it has no pod. `refresh` then lists the pods about once a second. It finds each name's current pod,
and counts a new one as a restart. Most other methods answer from that list without a request.

A journal may vanish with its pod. The injector therefore calls `collect` before it ends a pod, and
for all pods at the end. Each call reads only what is new, and `written` returns the whole.
"""

import re
import shlex
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.telemetry.segments import split_name
from diloco_fleet.admin.kubernetes.cluster import (
    FLEET,
    ROLE,
    Cluster,
    Object,
    completion_index,
    has_condition,
    is_over,
    labels_of,
    name_of,
)
from diloco_fleet.chaos.naming import Slot, name_slots
from diloco_fleet.chaos.sample import Sample
from diloco_fleet.chaos.targets import is_learner
from diloco_fleet.run_files import is_synchronizer

_SHARD_OF: Final = "decoupled-diloco/shard-of"
_HEADER: Final = re.compile(r"\n==> (.+) <==\n")
"""The header that `_reading` prints before each file's content."""


class KubernetesFleet:
    """The pods of a fleet, given its namespace in each of its clusters.

    Each pod of a StatefulSet is one process, and so is each Job. An island's Job has several pods,
    and the first stands for it. Learners are numbered by cluster and Job, and synchronizers by
    ordinal.

    Attributes:
        names: the names of all processes, including those without a pod.

    Raises:
        UsageError: TARGET_NOT_FOUND if there is no such fleet, or a part of it is missing.
    """

    def __init__(self, clusters: Sequence[Cluster]) -> None:
        self.clusters = tuple(clusters)
        self._slots = self._find_slots()
        self.names = frozenset(self._slots)
        self._pods: dict[str, Object] = {}
        self._members: dict[str, list[Object]] = {}
        self._present: set[str] = set()
        self._restarts: Counter[str] = Counter()
        self._awaited: Counter[str] = Counter()
        self._ids: dict[str, str] = {}
        self._lines: dict[str, dict[str, None]] = {}
        self._read: dict[str, dict[str, int]] = {}
        self._check_complete()
        self.refresh()

    def _find_slots(self) -> dict[str, Slot]:
        return name_slots(
            slot
            for index, cluster in enumerate(self.clusters)
            for slot in _slots(cluster.workloads(), index)
        )

    def _check_complete(self) -> None:
        everywhere = " and ".join(cluster.where for cluster in self.clusters)
        has = "has" if len(self.clusters) == 1 else "have"
        empty = [cluster.where for cluster in self.clusters if not self.names_in(cluster)]
        if not any(map(is_learner, self._slots)):
            problem = (
                f"{everywhere} {has} no active Job of learners labelled {FLEET} and "
                f"{ROLE}=learner; start the fleet, name its --namespace, or add a --context for "
                "each cluster with learners"
            )
        elif not any(map(is_synchronizer, self._slots)):
            problem = f"{everywhere} {has} no synchronizer; add the hub's cluster with --context"
        elif empty:
            problem = f"{empty[0]} has no part of the fleet; leave out that --context"
        else:
            return
        raise UsageError(Reason.TARGET_NOT_FOUND, problem)

    # -- pods --------------------------------------------------------------------------------------

    def refresh(self) -> None:
        """Reloads the list of pods.

        Raises:
            DilocoError: ENGINE_UNAVAILABLE.
        """
        listed = [(pod, index) for index, each in enumerate(self.clusters) for pod in each.pods()]
        # A Job keeps its failed pods beside their replacement. The last pod of an index wins, so a
        # running one sorts after those that are over, and a newer one after an older one.
        listed.sort(key=lambda item: (not is_over(item[0]), _meta(item[0], "creationTimestamp")))
        by_slot: dict[Slot, dict[int, Object]] = defaultdict(dict)
        for pod, index in listed:
            by_slot[_slot(pod, index)][completion_index(pod)] = pod
        by_name = {name: by_slot[slot] for name, slot in self._slots.items()}
        self._members = {name: [pods[x] for x in sorted(pods)] for name, pods in by_name.items()}
        here = {name: pods[0] for name, pods in by_name.items() if 0 in pods}
        for name, pod in here.items():
            before = self._pods.get(name)
            if before is not None and _meta(before, "uid") != _meta(pod, "uid"):
                self._restarts[name] += _num_restarts(before)
                if self._awaited[name] > 0:
                    self._awaited[name] -= 1
                else:
                    self._restarts[name] += 1
        self._present = set(here)
        self._pods |= here

    def names_in(self, cluster: Cluster) -> list[str]:
        """Returns the names of one cluster's processes."""
        return [name for name in self._slots if self.cluster(name) is cluster]

    def cluster(self, name: str) -> Cluster:
        """Returns the cluster of a process."""
        return self.clusters[self._slots[name].cluster]

    def members(self, name: str) -> list[Object]:
        """Returns all pods of a process at the last `refresh`, by index. An island has several."""
        return self._members[name]

    def pod(self, name: str) -> Object:
        """Returns the current pod for a name.

        Raises:
            DilocoError: TARGET_NOT_FOUND if there is none or it has ended.
        """
        self.refresh()
        if name not in self._present or is_over(self._pods[name]):
            raise DilocoError(Reason.TARGET_NOT_FOUND, f"{name} has no pod that runs now")
        return self._pods[name]

    def pods(self, names: Iterable[str]) -> dict[str, Object]:
        """Returns the pods at the last `refresh` by name, omitting missing ones."""
        return {name: self._pods[name] for name in names if name in self._present}

    def sample(self) -> Sample:
        """Returns the pods at the last `refresh`. A frozen one counts as running.

        A new pod counts as a restart. Nodes are named ``CONTEXT/NODE`` or ``NODE``.
        """
        pods = self.pods(self.names)
        return Sample(
            at_s=time.monotonic(),
            running=frozenset(name for name, pod in pods.items() if _runs(pod)),
            restarts={x: self._restarts[x] + _num_restarts(pod) for x, pod in self._pods.items()},
            nodes={
                name: f"{self.cluster(name).context}/{node}".removeprefix("/")
                for name, pod in pods.items()
                if (node := pod["spec"].get("nodeName"))
            },
        )

    def has_ended(self) -> bool:
        """Whether no learner ran at the last `refresh`, and no Job is left that would start one.

        Raises:
            DilocoError: ENGINE_UNAVAILABLE.
        """
        if any(map(is_learner, self.sample().running)):
            return False
        return not any(map(is_learner, self._find_slots()))

    def await_another(self, name: str) -> None:
        """Marks the next pod of a name as expected, so that it does not count as a crash."""
        self._awaited[name] += 1

    def has_shard_services(self) -> bool:
        """Whether each shard is reached at a Service of its pod's name, as behind the router."""
        listed = (_setting(pod, "DILOCO_SHARD_ADDRESSES") for pod in self._pods.values())
        return any(x.startswith("$(POD_NAME)-shard-0:") for x in listed)

    def workload(self, name: str) -> str:
        """Returns the name of the workload that starts a process."""
        return self._slots[name].service

    def stable_pod(self, name: str) -> str:
        """Returns the stable pod name of a process in a StatefulSet."""
        slot = self._slots[name]
        return f"{slot.service}-{slot.number}"

    def identify(self, hosts: Mapping[str, str]) -> dict[str, str]:
        """Returns scenario names by learner id, omitting learners that have no pod here.

        Pods of different clusters may have the same hostname. They are then asked for their ids.

        Args:
            hosts: the hostname that each learner reports, by id.
        """
        on_host: dict[str, list[str]] = defaultdict(list)
        for name, pod in self._pods.items():
            on_host[pod["spec"].get("hostname") or name_of(pod)].append(name)
        claims = Counter(hosts.values())
        found = {}
        for learner_id, host in hosts.items():
            names = on_host[host]
            if len(names) > 1:
                names = [x for x in names if self._learner_id(x) == learner_id]
            elif claims[host] > 1:
                names = [x for x in names if self._learner_id(x) in {learner_id, ""}]
            if names:
                found[learner_id] = names[0]
        return found

    def _learner_id(self, name: str) -> str | None:
        """Returns the id in a pod's environment: empty if it is unset, None if unreadable now."""
        if name not in self._ids:
            output = self._shell(name, 'printf "id=%s" "$DILOCO_LEARNER_ID"')
            if output.startswith("id="):
                self._ids[name] = output.removeprefix("id=")
        return self._ids.get(name)

    def _shell(self, name: str, script: str) -> str:
        """Returns the output of a script in a process's pod; empty if it cannot run there now."""
        if name not in self._present:
            return ""
        pod = self._pods[name]
        container = main_container(pod)["name"]
        try:
            return self.cluster(name).execute(name_of(pod), container, ["sh", "-c", script])[1]
        except DilocoError as error:
            if error.reason is Reason.ENGINE_UNAVAILABLE:
                raise
            return ""

    # -- metrics ----------------------------------------------------------------------------------

    def collect(self, names: Iterable[str]) -> None:
        """Reads the processes' journals, which may vanish with their pods. Skips missing pods.

        Synchronizers are read last, so their journals hold every round that a learner applied.

        Raises:
            DilocoError: ENGINE_UNAVAILABLE.
        """
        self.refresh()
        for name in sorted(names, key=lambda name: (is_synchronizer(name), name)):
            if name in self._present and (files := _written(name, self._pods[name])):
                read = self._read.setdefault(_meta(self._pods[name], "uid"), {})
                self._keep(name, self._shell(name, _reading(files, read)), read)

    def _keep(self, name: str, output: str, read: dict[str, int]) -> None:
        """Stores new lines without duplicates. A file may outlive its pod and be read again."""
        parts = _HEADER.split(output)[1:]
        rotated = set()
        for path, text in zip(parts[::2], parts[1::2], strict=True):
            journal = split_name(path)[0]
            if path != journal and path not in read and read.pop(journal, 0):
                rotated.add(journal)
            if path in rotated:
                continue  # It was read from the offset of the file that is now this segment.
            stem = journal.rpartition("/")[2].removesuffix(".jsonl")
            writer = stem if _run_dir(name, self._pods[name]) else name
            # An incomplete last line is read again next time, or lost with its pod.
            whole = text.rpartition("\n")[0] + "\n" if "\n" in text else ""
            read[path] = read.get(path, 0) + len(whole.encode())
            lines = self._lines.setdefault(writer, {})
            lines.update(dict.fromkeys(filter(None, whole.split("\n"))))

    def written(self) -> dict[str, str]:
        """Returns the collected journals by scenario name or learner id."""
        return {writer: "".join(f"{x}\n" for x in lines) for writer, lines in self._lines.items()}


def role_of(pod: Object) -> str:
    """The role of a pod; empty for none."""
    return labels_of(pod).get(ROLE, "")


def main_container(pod: Object) -> Object:
    """Returns the container that is named after the pod's role, or else the first."""
    containers: list[Object] = pod["spec"]["containers"]
    return next((x for x in containers if x["name"] == role_of(pod)), containers[0])


def shares_processes(pod: Object) -> bool:
    """Returns whether the pod shares a process namespace, so its processes are not PID 1."""
    return bool(pod["spec"].get("shareProcessNamespace"))


def _num_restarts(pod: Object) -> int:
    """How often the containers of a pod were started again."""
    statuses = pod.get("status", {}).get("containerStatuses") or []
    return sum(int(status.get("restartCount", 0)) for status in statuses)


def _runs(pod: Object) -> bool:
    statuses = pod.get("status", {}).get("containerStatuses") or []
    running = {x["name"] for x in statuses if "running" in (x.get("state") or {})}
    return "deletionTimestamp" not in pod["metadata"] and main_container(pod)["name"] in running


def _meta(found: Object, key: str) -> str:
    return str(found["metadata"].get(key, ""))


def _slots(workloads: Iterable[Object], cluster: int) -> list[Slot]:
    slots = []
    for found in workloads:
        spec = found["spec"]
        if found["kind"] == "Job":
            if has_condition(found, "Complete", "Failed"):
                continue
            numbers = range(1)
        else:
            first = (spec.get("ordinals") or {}).get("start", 0)
            numbers = range(first, first + spec.get("replicas", 1))
        labels = labels_of(spec["template"])
        role = labels.get(ROLE, "")
        shard_of = labels.get(_SHARD_OF, "")
        slots += [Slot(role, name_of(found), number, shard_of, cluster) for number in numbers]
    return slots


def _slot(pod: Object, cluster: int) -> Slot:
    labels = labels_of(pod)
    owners = pod["metadata"].get("ownerReferences") or []
    owner: Object = next((x for x in owners if x.get("controller")), {})
    is_replica = owner.get("kind") == "StatefulSet"
    number = int(name_of(pod).rpartition("-")[2]) if is_replica else 0
    return Slot(role_of(pod), owner.get("name", ""), number, labels.get(_SHARD_OF, ""), cluster)


def _written(name: str, pod: Object) -> str:
    """The files that a process writes, quoted for a shell; empty for none."""
    if folder := _run_dir(name, pod):
        return f"{shlex.quote(folder)}/metrics/*.jsonl"
    journal = _setting(pod, "DILOCO_JOURNAL")
    # Only the container's own environment has references such as $(POD_NAME) expanded.
    return '"$DILOCO_JOURNAL"' if "$" in journal else journal and shlex.quote(journal)


def _run_dir(name: str, pod: Object) -> str:
    """Returns the run directory of ``diloco-learner``, whose journals are named by id; or empty."""
    return "" if is_synchronizer(name) else _setting(pod, "DILOCO_RUN_DIR")


def _reading(files: str, read: Mapping[str, int]) -> str:
    """Returns a shell script that prints each file's name and unread content, segments first.

    Args:
        files: quoted, or a pattern.
        read: bytes that were read of each already.
    """
    known = "".join(f"{shlex.quote(path)}) from={n + 1};; " for path, n in read.items())
    return (
        f'for file in {files}.[0-9]* {files}; do [ -f "$file" ] || continue; '
        f'case "$file" in {known}*) from=1;; esac; '
        'printf "\\n==> %s <==\\n" "$file"; tail -c "+$from" -- "$file"; done'
    )


def _setting(pod: Object, variable: str) -> str:
    """Returns a variable from the main container's environment; empty if it is unset."""
    env = main_container(pod).get("env") or []
    return next((x.get("value", "") for x in env if x["name"] == variable), "")
