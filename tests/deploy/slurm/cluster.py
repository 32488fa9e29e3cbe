"""A Slurm cluster whose two nodes have their own network namespace and host name.

It runs inside the namespaces of scripts/slurm-tests.sh, so the paths and addresses are private.
"""

import os
import re
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from benchmarks.harness.polling import wait_for
from tests.support.clusters.host import ROOT, background, run

STATE = Path("/run/slurm")
JOB_SCRIPT = ROOT / "examples/slurm/island.sbatch"
HOSTS = {"head": "10.0.0.1", "node0": "10.0.0.2", "node1": "10.0.0.3"}
NODES = ("node0", "node1")
ENDED = {"COMPLETED", "FAILED", "CANCELLED", "TIMEOUT"}


@dataclass(frozen=True)
class Job:
    """A job, or one task of an array."""

    id: str

    def __getitem__(self, field: str) -> str:
        return dict(re.findall(r"(\w+)=(\S*)", run("scontrol", "show", "job", self.id)))[field]

    def end(self) -> tuple[str, int, int]:
        """Waits for the end, and returns the state, the exit code and the number of restarts."""
        wait_for(lambda: self["JobState"] in ENDED, f"job {self.id} ends")
        return self["JobState"], int(self["ExitCode"].partition(":")[0]), int(self["Restarts"])


def sbatch(folder: Path, *arguments: str | Path, **variables: str) -> str:
    """Submits a job from a folder, and returns its id."""
    assignments = [f"{name}={value}" for name, value in variables.items()]
    return run("env", *assignments, "sbatch", "--parsable", *arguments, cwd=folder).strip()


def print_logs(folder: Path) -> None:
    """Hands the ends of a folder's logs to pytest, because no file outlives the tests."""
    for log in sorted(folder.glob("*.log")):
        lines = log.read_text().splitlines()[-150:]
        print(f"--- {log.name}", *lines, sep="\n")  # noqa: T201


@contextmanager
def running_cluster() -> Iterator[None]:
    """Starts the daemons, and waits until both nodes take jobs."""
    (STATE / "state").mkdir(parents=True)
    os.environ["SLURM_CONF"] = shutil.copy(Path(__file__).with_name("slurm.conf"), STATE)
    # Slurm counts and assigns these GPUs, and nothing opens them.
    (STATE / "gres.conf").write_text(f"Name=gpu File={STATE}/gpu[0-7]\n")
    for index in range(8):
        (STATE / f"gpu{index}").symlink_to(os.devnull)
    # The nodes use no control groups, but the plugin for v2 would still call systemd.
    (STATE / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")
    _connect_hosts()
    run("mungekey", "--create", "--keyfile", STATE / "munge.key")
    files = [f"--{x}-file={STATE}/munge.{x}" for x in ("key", "pid", "seed")]
    with ExitStack() as daemons:
        socket = STATE / "munge.socket"
        munged = ("munged", "--foreground", f"--socket={socket}", *files)
        daemons.enter_context(background(STATE / "munge.log", *munged))
        wait_for(socket.exists, "munged listens")
        for host in HOSTS:
            network = ("ip", "netns", "exec", host) if host in NODES else ()
            named = ("unshare", "--uts", "sh", "-c", 'hostname "$0" && exec "$@"', host)
            daemon = "slurmd" if host in NODES else "slurmctld"
            daemons.enter_context(background(STATE / f"{host}.log", *network, *named, daemon, "-D"))
        try:
            wait_for(
                lambda: run("sinfo", "-hNo", "%t").split() == ["idle"] * 2,
                "nodes are idle",
                timeout_s=30,
            )
        finally:
            print_logs(STATE)
        yield


def _connect_hosts() -> None:
    hosts = {"localhost": "127.0.0.1", **HOSTS}
    (STATE / "hosts").write_text("".join(f"{ip} {name}\n" for name, ip in hosts.items()))
    run("mount", "--bind", STATE / "hosts", "/etc/hosts")
    commands = [
        "link set lo up",
        "link add switch up type bridge",
        f"address add {HOSTS['head']}/24 dev switch",
    ]
    for node in NODES:
        commands += [
            f"netns add {node}",
            f"link add {node} up master switch type veth peer eth0 netns {node}",
            f"-n {node} address add {HOSTS[node]}/24 dev eth0",
            f"-n {node} link set eth0 up",
            f"-n {node} link set lo up",
        ]
    for command in commands:
        run("ip", *command.split())
