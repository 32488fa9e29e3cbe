"""The `docker` injector: injects faults into a running Compose fleet and leaves it running.

A crash is a SIGKILL from the host, so that restart policies apply. A container killed by ``docker
kill`` stays down, which is how the redis-loss fault works.
"""

import time
from functools import partial
from typing import ClassVar, Final, cast

import docker
import requests
from docker.client import DockerClient
from docker.models.containers import Container

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.security.credentials import PLAINTEXT, Security
from diloco_fleet.chaos.conductor import Begin
from diloco_fleet.chaos.docker.fleet import ComposedFleet, engine_errors, exists, pid_of, setting
from diloco_fleet.chaos.docker.links import disturb, link_refusal
from diloco_fleet.chaos.docker.partition import disconnect, filter_packets, filter_refusal
from diloco_fleet.chaos.host import Host
from diloco_fleet.chaos.injector import Injector
from diloco_fleet.chaos.naming import with_names
from diloco_fleet.chaos.sample import Sample
from diloco_fleet.chaos.scenario import OF_FILES, OF_NODES, SIGNALS, Fault, FaultKind
from diloco_fleet.chaos.targets import possible_targets
from diloco_fleet.chaos.undo import ActiveFault, Keep, impossible
from diloco_fleet.chaos.watch import Watch, with_answers
from diloco_fleet.report.records import RunMetrics
from diloco_fleet.run_files import is_synchronizer

_OF_LINKS: Final = frozenset({FaultKind.BANDWIDTH, FaultKind.LATENCY, FaultKind.LOSS})
_LOOK_S: Final = 1.0


def connect(project: str, security: Security) -> DockerInjector:
    """Returns the injector for a Compose fleet on this machine's engine.

    Raises:
        UsageError: ENGINE_UNAVAILABLE if the engine is unreachable, TARGET_NOT_FOUND if it has no
            such fleet.
    """
    try:
        client = docker.from_env()
        client.ping()
    except (docker.errors.DockerException, requests.RequestException, OSError) as error:
        message = f"the container engine does not answer; start it ({' '.join(str(error).split())})"
        if "permission denied" in str(error).lower():
            message = (
                "no permission to the socket of the container engine; use a user of its group "
                "(docker), or root"
            )
        raise UsageError(Reason.ENGINE_UNAVAILABLE, message) from error
    return DockerInjector(client, project, security=security)


class DockerInjector(Injector):
    """Injects faults into the containers of a Compose project."""

    name: ClassVar[str] = "docker"

    def __init__(
        self,
        client: DockerClient,
        project: str,
        host: Host | None = None,
        security: Security = PLAINTEXT,
    ) -> None:
        super().__init__()
        self._security = security
        self._host = host if host is not None else Host()
        self._fleet = ComposedFleet(client, project)
        self.names = self._fleet.names
        self._stack.callback(client.close)
        self._looked_at_s = 0.0

    def refusal(self, fault: Fault) -> str:
        """See `Injector.refusal`."""
        kind = fault.fault
        if fault.is_scripted:
            return "the containers were started without fault points; use injector process"
        if kind in OF_FILES:
            return "the containers' files are out of reach; use injector process"
        if kind in OF_NODES:
            return "Compose containers have no node to evict them from; use restart"
        stores = filter(is_synchronizer, self.names)
        if kind is FaultKind.DISK_FULL and not all(map(self._has_small_store, stores)):
            return (
                "a store lies on a disk of the host, which must not be filled; give the "
                "synchronizers a tmpfs for it (compose/small-disks.yaml)"
            )
        if kind in SIGNALS:
            return self._host.refusal() or self._not_here() or self._stays_down(fault.who)
        if kind in _OF_LINKS:
            return link_refusal(self._host, fault) or self._not_here()
        if fault.must_be_exact:
            return filter_refusal(self._host, self._fleet) or self._not_here()
        return ""

    def _not_here(self) -> str:
        """Returns a message if the containers run on another machine; otherwise empty."""
        for name in self.names:
            container = self._fleet.container(name)
            pid = pid_of(container)
            if pid > 0 and not self._host.owns(pid, str(container.id)) and exists(container):
                if pid != pid_of(container):
                    continue  # it has just been started again
                return (
                    "the engine runs its containers on another machine, or in a virtual one; run "
                    "`diloco chaos` on that machine"
                )
        return ""

    def _stays_down(self, who: str) -> str:
        """Returns a message if a possible target would not be restarted; otherwise empty."""
        for name in possible_targets(who, self.names):
            policy = self._fleet.container(name).attrs["HostConfig"].get("RestartPolicy") or {}
            if policy.get("Name") in {None, "", "no"}:
                return f"{name} has no restart policy, so it would stay down"
        return ""

    def _has_small_store(self, name: str) -> bool:
        container = self._fleet.container(name)
        attrs = container.attrs
        mounts = {mount["Destination"] for mount in attrs["Mounts"] if mount["Type"] == "tmpfs"}
        return setting(container, "store") in {*mounts, *(attrs["HostConfig"].get("Tmpfs") or {})}

    def _reach_fleet(self) -> Watch:
        return Watch(self._fleet.addresses(), self._security)

    def look(self) -> Sample:
        """See `Injector.look`."""
        if (now := time.monotonic()) - self._looked_at_s > _LOOK_S:
            self._fleet.refresh()
            self._ids = self._fleet.learner_ids()
            self._looked_at_s = now
        return with_names(with_answers(self._fleet.sample(), self._watch.answers()), self._ids)

    def metrics(self) -> RunMetrics:
        """See `Injector.metrics`."""
        return self._fleet.metrics()

    def _inject(self, action: Begin, active: ActiveFault) -> None:
        if action.fault.must_be_exact:
            filter_packets(self._host, self._fleet, action, active.keep)
        elif action.fault.fault is FaultKind.PARTITION:
            disconnect(self._fleet, action, active.keep)
        else:
            for name in action.groups[0]:
                with engine_errors(name):
                    self._inject_into(name, action.fault, active)

    def _inject_into(self, name: str, fault: Fault, active: ActiveFault) -> None:
        kind = fault.fault
        container = self._fleet.container(name)
        if kind in SIGNALS:
            linked = self._fleet.linked(name)
            self._host.signal(linked.pid, linked.container_id, SIGNALS[kind])
        elif kind is FaultKind.FREEZE:
            active.keep(partial(_thaw, container))
            container.pause()
        elif kind is FaultKind.REDIS_LOSS:
            active.keep(engine_errors(name)(lambda: self._fleet.container(name).start()))
            container.kill()
        elif kind is FaultKind.REDIS_EMPTY:
            _execute(container, name, ["redis-cli", "flushall"])
        elif kind is FaultKind.DISK_FULL:
            _fill(container, name, active.keep)
        else:
            disturb(self._host, fault, self._fleet.linked(name), active)


def _thaw(container: Container) -> None:
    # A container that was killed or recreated is no longer frozen.
    if exists(container) and container.status == "paused":
        with engine_errors(container.name):
            container.unpause()


def _fill(container: Container, name: str, keep: Keep) -> None:
    filler = f"{setting(container, 'store')}/.filler"

    def make_room() -> None:
        # A stopped container has lost its tmpfs, including the filler.
        if exists(container) and container.status == "running":
            _execute(container, name, ["rm", "-f", filler])

    keep(make_room)
    command = ["dd", "if=/dev/zero", f"of={filler}", "bs=64k"]
    _execute(container, name, command, expected="No space left")
    # A store frees space by deleting old files, so keep filling it.
    again = f"{' '.join(command)} oflag=append conv=nocreat,notrunc"
    keep_full = f"while [ -e {filler} ]; do {again}; sleep 0.1; done"
    container.exec_run(["sh", "-c", keep_full], detach=True)


def _execute(container: Container, name: str, command: list[str], *, expected: str = "") -> None:
    """Runs a command that must succeed, or else print the ``expected`` error."""
    with engine_errors(name):
        done = container.exec_run(command)
    output = " ".join(cast("bytes", done.output).decode(errors="replace").split())
    is_fine = expected in output if expected else done.exit_code == 0
    if not is_fine:
        raise impossible(f"{command[0]} in {name}: {output}")
