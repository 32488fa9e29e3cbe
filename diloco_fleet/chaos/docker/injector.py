"""The `docker` injector: injects faults into a running Compose fleet and leaves it running.

A crash is a SIGKILL from the host, so that restart policies apply. A container killed by ``docker
kill`` stays down, which is how the redis-loss fault works.
"""

from __future__ import annotations

import signal
import time
from functools import partial
from typing import TYPE_CHECKING, ClassVar, Final

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.security.credentials import PLAINTEXT, Security
from diloco_fleet.chaos.conductor import Begin
from diloco_fleet.chaos.docker.fleet import ComposedFleet, call_engine, exists, pid_of, setting
from diloco_fleet.chaos.docker.links import LinkedContainer, Links
from diloco_fleet.chaos.docker.partition import Filters, Partitions, networks_of
from diloco_fleet.chaos.host import Host
from diloco_fleet.chaos.injector import Injector
from diloco_fleet.chaos.naming import with_names
from diloco_fleet.chaos.sample import Sample
from diloco_fleet.chaos.scenario import OF_FILES, OF_NODES, Fault, FaultKind
from diloco_fleet.chaos.targets import REDIS, is_learner, possible_targets
from diloco_fleet.chaos.watch import Watch, with_answers
from diloco_fleet.report.records import RunMetrics
from diloco_fleet.run_files import is_synchronizer

if TYPE_CHECKING:
    from docker.client import DockerClient
    from docker.models.containers import Container

_SIGNALS: Final = {FaultKind.KILL: signal.SIGKILL, FaultKind.RESTART: signal.SIGTERM}
_OF_LINKS: Final = frozenset({FaultKind.BANDWIDTH, FaultKind.LATENCY, FaultKind.LOSS})
_ALL_ENDED: Final = "no learner runs any more; is the run complete?"
_LOOK_S: Final = 1.0


def connect(project: str, security: Security) -> DockerInjector:
    """Returns the injector for a Compose fleet on this machine's engine.

    Raises:
        UsageError: ENGINE_UNAVAILABLE if the engine is unreachable, TARGET_NOT_FOUND if it has no
            such fleet.
    """
    try:
        import docker
        import requests
    except ImportError as error:
        raise UsageError(
            Reason.ENGINE_UNAVAILABLE,
            "injector docker needs the Python package docker: pip install docker",
        ) from error
    try:
        client = docker.from_env()
        client.ping()
    except (docker.errors.DockerException, requests.RequestException, OSError) as error:
        if "permission denied" in str(error).lower():
            message = (
                "no permission to the socket of the container engine; use a user of its group "
                "(docker), or root"
            )
        else:
            message = (
                f"the container engine does not answer; start it ({' '.join(str(error).split())})"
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
        links: Links | None = None,
        security: Security = PLAINTEXT,
    ) -> None:
        super().__init__()
        self._security = security
        self._host = host if host is not None else Host()
        self._links = Links(self._host) if links is None else links
        self._fleet = ComposedFleet(client, project)
        self._partitions = Partitions(client, self._fleet)
        self._filters = Filters(self._host, self._fleet)
        self._stack.callback(client.close)
        self._looked_at_s = 0.0
        self._running: list[str] = []

    def refusal(self, fault: Fault) -> str:
        """See `Injector.refusal`."""
        kind = fault.fault
        if fault.is_scripted:
            return "the containers were started without fault points; use injector process"
        if kind in OF_FILES:
            return "the containers' files are out of reach; use injector process"
        if kind in OF_NODES:
            return "Compose containers have no node to evict them from; use restart"
        stores = filter(is_synchronizer, self._fleet.names())
        if kind is FaultKind.DISK_FULL and not all(map(self._has_small_store, stores)):
            return (
                "a store lies on a disk of the host, which must not be filled; give the "
                "synchronizers a tmpfs for it (compose/small-disks.yaml)"
            )
        if kind in _SIGNALS:
            return self._host.refusal() or self._not_here() or self._stays_down(fault.who)
        if kind in _OF_LINKS:
            return self._links.refusal(fault) or self._not_here()
        if fault.must_be_exact:
            return self._filters.refusal() or self._not_here()
        return ""

    def _not_here(self) -> str:
        """Returns a message if the containers run on another machine; otherwise empty."""
        for name in self._fleet.names():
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
        for name in possible_targets(who, self._fleet.names()):
            policy = self._fleet.container(name).attrs["HostConfig"].get("RestartPolicy") or {}
            if policy.get("Name") in {None, "", "no"}:
                return f"{name} has no restart policy, so it would stay down"
        return ""

    def _has_small_store(self, name: str) -> bool:
        container = self._fleet.container(name)
        attrs = container.attrs
        mounts = {mount["Destination"] for mount in attrs["Mounts"] if mount["Type"] == "tmpfs"}
        return setting(container, "store") in {*mounts, *(attrs["HostConfig"].get("Tmpfs") or {})}

    def names(self) -> frozenset[str]:
        """See `Injector.names`."""
        return self._fleet.names()

    def _reach_fleet(self) -> Watch:
        return Watch(self._fleet.addresses(), self._security)

    def look(self) -> Sample:
        """See `Injector.look`."""
        now = time.monotonic()
        if now - self._looked_at_s > _LOOK_S:
            self._fleet.refresh()
            self._running = self._fleet.running()
            self._restarts = self._fleet.restarts()
            self._ids = self._fleet.learner_ids()
            self._looked_at_s = now
        sample = Sample(
            at_s=now,
            running=frozenset(self._running),
            restarts=self._restarts,
            ended="" if any(map(is_learner, self._running)) else _ALL_ENDED,
        )
        return with_names(with_answers(sample, self._watch.answers()), self._ids)

    def begin(self, action: Begin) -> None:
        """See `Injector.begin`."""
        kind = action.fault.fault
        names = action.groups[0]
        if kind in _SIGNALS:
            for name in names:
                pid = self._fleet.pid(name)
                container = self._fleet.container(name)
                self._host.signal(pid, str(container.id), _SIGNALS[kind])
        elif kind is FaultKind.FREEZE:
            for name in names:
                self._freeze(action.number, self._fleet.container(name))
        elif kind is FaultKind.PARTITION:
            keep = partial(self._undo.add, action.number)
            if action.fault.must_be_exact:
                self._filters.cut(action, keep)
            else:
                self._partitions.cut(action.number, action.groups, keep)
        elif kind is FaultKind.REDIS_LOSS:
            self._undo.add(
                action.number, lambda: call_engine(self._fleet.container(REDIS).start, REDIS)
            )
            call_engine(self._fleet.container(REDIS).kill, REDIS)
        elif kind is FaultKind.REDIS_EMPTY:
            self._execute(self._fleet.container(REDIS), REDIS, ["redis-cli", "flushall"])
        elif kind is FaultKind.DISK_FULL:
            for name in names:
                self._fill(action.number, name)
        else:
            for name in names:
                self._disturb(action.number, action.fault, name)

    def heal(self, number: int) -> None:
        """See `Injector.heal`."""
        self._undo.heal(number)
        self._links.check(number)

    def metrics(self) -> RunMetrics:
        """See `Injector.metrics`."""
        return self._fleet.metrics()

    def _freeze(self, number: int, container: Container) -> None:
        def thaw() -> None:
            # A container that was killed or recreated is no longer frozen.
            if exists(container) and container.status == "paused":
                call_engine(container.unpause, str(container.name))

        self._undo.add(number, thaw)
        call_engine(container.pause, str(container.name))

    def _disturb(self, number: int, fault: Fault, name: str) -> None:
        pid = self._fleet.pid(name)
        container = self._fleet.container(name)
        linked = LinkedContainer(
            name=name,
            container_id=str(container.id),
            pid=pid,
            ipv6=any(x.get("GlobalIPv6Address") for x in networks_of(container).values()),
        )
        self._links.disturb(number, fault, linked, partial(self._undo.add, number))

    def _fill(self, number: int, name: str) -> None:
        container = self._fleet.container(name)
        filler = f"{setting(container, 'store')}/.filler"

        def make_room() -> None:
            # A stopped container has lost its tmpfs, including the filler.
            if exists(container) and container.status == "running":
                self._execute(container, name, ["rm", "-f", filler])

        self._undo.add(number, make_room)
        command = ["dd", "if=/dev/zero", f"of={filler}", "bs=64k"]
        done = call_engine(lambda: container.exec_run(command), name)
        output = " ".join(done.output.decode(errors="replace").split())
        if "No space left" not in output:
            raise DilocoError(Reason.FAULT_IMPOSSIBLE, f"dd in {name}: {output}")
        # A store frees space by deleting old files, so keep filling it.
        again = f"{' '.join(command)} oflag=append conv=nocreat,notrunc"
        keep_full = f"while [ -e {filler} ]; do {again}; sleep 0.1; done"
        call_engine(lambda: container.exec_run(["sh", "-c", keep_full], detach=True), name)

    @staticmethod
    def _execute(container: Container, name: str, command: list[str]) -> None:
        done = call_engine(lambda: container.exec_run(command), name)
        if done.exit_code != 0:
            output = " ".join(done.output.decode(errors="replace").split())
            raise DilocoError(Reason.FAULT_IMPOSSIBLE, f"{command[0]} in {name}: {output}")
