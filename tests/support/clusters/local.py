"""A real cluster on this machine, with the services that a cloud would add to it."""

import contextlib
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from string import Template

from tests.deploy.k8s.cluster import DEFAULT_CLASS, Cluster, Object, is_ready, wait_for
from tests.support.clusters import images
from tests.support.clusters.control_plane import ControlPlane
from tests.support.clusters.host import HERE, run
from tests.support.clusters.node import Node
from tests.support.clusters.policies import matches, rules_for

_RECONCILE_S = 1.0


class LocalCluster:
    """Nodes and DNS, and a thread that provides policies, volumes and load balancers.

    Attributes:
        nodes: by name.
        journals: a folder with hard links to the fleet's journals, which outlive their pods there.
        pinned: for some claims by name, the only node that can mount their first volume.
        cut_connections: whether a new policy also stops open connections.
    """

    def __init__(self, plane: ControlPlane, num_nodes: int) -> None:
        self.plane = plane
        self.nodes = {x.name: x for x in (Node(plane, n + 1) for n in range(num_nodes))}
        self.journals = plane.folder / "journals"
        self.journals.mkdir()
        self.pinned: dict[str, str] = {}
        self.cut_connections = False
        self._routes: dict[str, str] = {}

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Runs the cluster. KUBECONFIG must list its kubeconfig."""
        with self.plane.running(), contextlib.ExitStack() as stack:
            disks = [node.folder / "lib" for node in self.nodes.values()]
            stack.callback(run, "rm", "-rf", "--one-file-system", *disks)
            for node in self.nodes.values():
                stack.callback(node.kill)
                node.start()
            stop = threading.Event()
            providing = stack.enter_context(ThreadPoolExecutor(1)).submit(self._provide, stop)
            stack.callback(providing.result)
            stack.callback(stop.set)
            stack.callback(self._save_state)
            self._install_services()
            yield

    def kubectl(self, namespace: str) -> Cluster:
        """Returns a client for one namespace."""
        return Cluster(namespace, self.plane.name)

    def _save_state(self) -> None:
        shown = ("get", "nodes,pods,jobs,events", "--all-namespaces", "--output=wide")
        (self.plane.folder / "state.txt").write_text(self.kubectl("default").attempt(*shown).stdout)

    def _install_services(self) -> None:
        storage = {
            "metadata": {"name": "standard", "annotations": {DEFAULT_CLASS[0]: "true"}},
            "provisioner": "kubernetes.io/no-provisioner",
        }
        self.plane.request("POST", "/apis/storage.k8s.io/v1/storageclasses", storage)
        dns = Template((HERE / "dns.yaml").read_text())
        manifest = dns.substitute(address=self.plane.dns_address, image=images.COREDNS)
        self.kubectl("kube-system").run("apply", "--filename=-", given=manifest)
        wait_for(
            lambda: sum(map(is_ready, self.plane.items("pods"))) == len(self.nodes),
            f"DNS runs on every node; see {self.plane.folder}",
            timeout_s=90,
        )

    def _provide(self, stop: threading.Event) -> None:
        items = self.plane.items
        while not stop.wait(_RECONCILE_S):
            pods = [x for x in items("pods") if "podIP" in x["status"]]
            policies = items("networkpolicies", "/apis/networking.k8s.io/v1")
            cut = self.cut_connections
            # As with most network plug-ins, a pod on its node's network counts as the node.
            own = [x for x in pods if not x["spec"].get("hostNetwork")]
            rules = rules_for(policies, own, items("namespaces"), cut_connections=cut)
            for node in self.nodes.values():
                node.set_rules(rules)
            for claim in items("persistentvolumeclaims"):
                self._provide_volume(claim)
            balanced = [x for x in items("services") if x["spec"]["type"] == "LoadBalancer"]
            for service in balanced:
                self._provide_balancer(service, pods)
            for pod in pods:
                self._keep_journals(pod)

    def _provide_volume(self, claim: Object) -> None:
        """Makes a volume that any node can mount, like a network disk, unless it is pinned."""
        reference = {key: claim["metadata"][key] for key in ("namespace", "name", "uid")}
        folder = self.plane.folder / "volumes" / reference["uid"] / reference["name"]
        if folder.exists():
            return
        folder.mkdir(parents=True)
        node = self.pinned.pop(reference["name"], None)
        rule = {"operator": "In", "values": [node]} if node else {"operator": "Exists"}
        where = {"matchExpressions": [{"key": "kubernetes.io/hostname", **rule}]}
        spec = {
            "accessModes": claim["spec"]["accessModes"],
            "capacity": claim["spec"]["resources"]["requests"],
            "claimRef": reference,
            "local": {"path": str(folder)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [where]}},
            "storageClassName": "standard",
        }
        volume = {"metadata": {"name": reference["uid"]}, "spec": spec}
        self.plane.request("POST", "/api/v1/persistentvolumes", volume)

    def _provide_balancer(self, service: Object, pods: list[Object]) -> None:
        """Gives a Service an address that is routed to its pod's node, and a name in dns.yaml."""
        address = f"{self.plane.prefix}.201.{service['spec']['clusterIP'].rpartition('.')[2]}"
        if not service["status"]["loadBalancer"]:
            ingress = {"ip": address, "hostname": f"{address.replace('.', '-')}.balancer.test"}
            path = "/api/v1/namespaces/{namespace}/services/{name}/status"
            status = {"status": {"loadBalancer": {"ingress": [ingress]}}}
            self.plane.request("PATCH", path.format(**service["metadata"]), status)
        for pod in pods:
            node = pod["status"]["hostIP"]
            is_selected = matches({"matchLabels": service["spec"]["selector"]}, pod)
            if is_selected and self._routes.get(address) != node:
                run("ip", "route", "replace", address, "via", node)
                self._routes[address] = node

    def _keep_journals(self, pod: Object) -> None:
        name, uid = pod["metadata"]["name"], pod["metadata"]["uid"]
        volumes = self.nodes[pod["spec"]["nodeName"]].folder / f"lib/kubelet/pods/{uid}/volumes"
        with contextlib.suppress(FileNotFoundError):  # The kubelet may be removing the pod.
            for path in volumes.glob("*empty-dir/run/metrics/*.jsonl"):
                self._keep(path, f"{path.stem}.{uid}")
        for path in self.plane.folder.glob(f"volumes/*/state-{name}/journal.jsonl"):
            self._keep(path, name)

    def _keep(self, path: Path, name: str) -> None:
        with contextlib.suppress(FileExistsError):
            (self.journals / name).hardlink_to(path)
