"""A Kubernetes node: containerd, kubelet and kube-proxy in namespaces of their own."""

import contextlib
import json
import os
import select
import signal
import subprocess
import threading
from pathlib import Path

from diloco_fleet.chaos import pidfd
from tests.deploy.k8s.cluster import wait_for
from tests.support.clusters import images
from tests.support.clusters.control_plane import ControlPlane
from tests.support.clusters.host import GATEWAY, HERE, background, run

_CONTAINERD = """\
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{pause}"
restrict_oom_score_adj = true
disable_apparmor = true
disable_hugetlb_controller = true
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "/usr/lib/cni"
conf_dir = "{folder}/cni"
"""


class Node:
    """A node whose disk outlives `kill`.

    Args:
        plane: the control plane that it joins.
        number: from 1; it selects the addresses of the node and its pods.
    """

    def __init__(self, plane: ControlPlane, number: int) -> None:
        self.name = f"{plane.name}-{number}"
        self.address = f"{plane.prefix}.0.{number}"
        self.folder = plane.folder / self.name
        self._plane = plane
        self._pods = f"{plane.prefix}.{number}.0/24"
        self._running = contextlib.ExitStack()
        self._lock = threading.Lock()
        self._pid: int | None = None
        self._rules = ""
        self._cgroup = _make_cgroup(self.name)
        for name in ("lib", "log", "cni"):
            (self.folder / name).mkdir(parents=True)
        images.link_store(self.folder / "lib/containerd")
        self._configure()

    def _configure(self) -> None:
        containerd = _CONTAINERD.format(pause=images.PAUSE, folder=self.folder)
        (self.folder / "containerd.toml").write_text(containerd)
        # With ptp, all traffic of pods passes the node's forward hook, where the policies are.
        addresses = {"type": "host-local", "subnet": self._pods, "routes": [{"dst": "0.0.0.0/0"}]}
        network = {"cniVersion": "0.4.0", "name": "pods", "type": "ptp", "ipam": addresses}
        (self.folder / "cni/pods.conf").write_text(json.dumps(network))
        kubelet = {
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "authentication": {"x509": {"clientCAFile": str(self._plane.certificate)}},
            "cgroupDriver": "cgroupfs",
            "cgroupRoot": self._cgroup,
            "clusterDNS": [self._plane.dns_address],
            "clusterDomain": "cluster.local",
            "evictionHard": {"nodefs.available": "1%"},
            "failSwapOn": False,
            "imageGCHighThresholdPercent": 100,  # No registry has these images.
            "oomScoreAdj": 0,
            "resolvConf": "",
            "volumePluginDir": "/var/lib/volume-plugins",
        }
        (self.folder / "kubelet.json").write_text(json.dumps(kubelet))

    def start(self) -> None:
        """Boots the node and connects it to the network."""
        command = (
            "unshare", "--net", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc",
            HERE / "node.sh", self.folder, self.name, self.address, GATEWAY,
            f"{self._plane.prefix}.0.0/16",
        )  # fmt: skip
        parent = self._running.enter_context(background(self.folder / "node.log", *command))

        def find_init() -> str | None:
            found = subprocess.run(
                ("pgrep", f"--parent={parent.pid}"), capture_output=True, text=True, check=False
            )
            return found.stdout.strip() or None

        pid = wait_for(find_init, f"process 1 of {self.name}", timeout_s=30)
        run("ip", "link", "add", self.name, "type", "veth", "peer", "name", "eth0", "netns", pid)
        run("ip", "link", "set", self.name, "up")
        run("ip", "route", "add", self.address, "dev", self.name)
        run("ip", "route", "add", self._pods, "via", self.address)
        with self._lock:
            self._pid, self._rules = int(pid), ""

    def kill(self) -> None:
        """Cuts the node's power. The link goes first, so that no peer sees a connection close."""
        with self._lock, self._running:
            if self._pid is None:
                return
            run("ip", "link", "delete", self.name)
            init, self._pid = pidfd.open_process(self._pid), None
            self._running.callback(os.close, init)
            pidfd.send_signal(init, signal.SIGKILL)
            assert select.select([init], [], [], 60)[0], f"{self.name} has ended"
            # The next kubelet would spend seconds on each cgroup of a dead container.
            cgroups = Path("/sys/fs/cgroup").glob(f"*{self._cgroup}")
            run("find", *cgroups, "-mindepth", "1", "-type", "d", "-delete")

    def set_rules(self, rules: str) -> None:
        """Loads an nftables script, unless the node has it already or is down."""
        with self._lock:
            if self._pid is not None and rules != self._rules:
                run("nsenter", f"--target={self._pid}", "--net", "nft", "--file=-", given=rules)
                self._rules = rules


def _make_cgroup(node: str) -> str:
    """Returns the cgroup for a node's pods. scripts/k8s-local-tests.sh removes it."""
    parent = os.environ["K8S_CGROUP"]
    root = Path("/sys/fs/cgroup")
    for name in (parent, f"{parent}/{node}"):
        for hierarchy in root.iterdir():
            (hierarchy / name).mkdir(exist_ok=True)
        for file in ("cpuset.cpus", "cpuset.mems"):
            (root / "cpuset" / name / file).write_text((root / "cpuset" / file).read_text())
    # By default, all pods together would weigh as much as one process.
    (root / "cpu" / parent / "cpu.shares").write_text("4096")
    return f"/{parent}/{node}"
