"""Fleets of sleeping processes and fake containers, for testing injectors."""

import os
import signal
import subprocess
from abc import ABC, abstractmethod
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

from diloco_fleet.chaos.conductor import Begin
from diloco_fleet.chaos.docker.injector import DockerInjector
from diloco_fleet.chaos.injector import Injector
from diloco_fleet.chaos.kubernetes.injector import KubernetesInjector
from diloco_fleet.chaos.network.proxy import Way
from diloco_fleet.chaos.process.own_fleet import ProcessInjector
from diloco_fleet.chaos.process.point_faults import PointFaults
from diloco_fleet.chaos.process.wiring import Wiring
from diloco_fleet.chaos.scenario import Fault, FaultKind, Hypothesis, Scenario
from diloco_fleet.chaos.schedule import draw_schedule
from diloco_fleet.local.plan import Plan
from diloco_fleet.local.process import ProcessSpec
from diloco_fleet.local.standby import RedisPlan
from diloco_fleet.run_files import RunFiles
from tests.support.chaos.fake_cluster import FakeCluster, cluster_of
from tests.support.chaos.fake_engine import PROJECT, FakeEngine, FakeHost

PATIENCE_S = 60.0
AT: dict[str, Any] = {"at_s": (1.0,)}
FREEZE = Fault(fault=FaultKind.FREEZE, who="learner-1", duration_s=5.0, **AT)
CUT = Fault(
    fault=FaultKind.PARTITION, between=("learner-1, synchronizer-1", "rest"), duration_s=5.0, **AT
)
SLOW = Fault(fault=FaultKind.BANDWIDTH, who="learner-1", mbit_per_s=10.0, duration_s=5.0, **AT)
LATE = Fault(fault=FaultKind.LATENCY, who="learner-1", delay_s=0.1, duration_s=5.0, **AT)
NO_REDIS = Fault(fault=FaultKind.REDIS_LOSS, duration_s=5.0, **AT)
KILL = Fault(fault=FaultKind.KILL, who="learner-1", **AT)
LASTS: dict[str, Any] = {"duration_s": 5.0, **AT}
RESTART = Fault(fault=FaultKind.RESTART, who="learner-1", **AT)
EVICT = Fault(fault=FaultKind.EVICT, who="learner-1", **AT)
DRAIN = Fault(fault=FaultKind.DRAIN, who="learner-1", **LASTS)

ONE = ("learner-1",)
GROUPS: dict[str, tuple[tuple[str, ...], ...]] = {
    FaultKind.PARTITION: (
        ("learner-1", "synchronizer-1"),
        ("learner-0", "learner-2", "synchronizer-0", "redis"),
    ),
    FaultKind.REDIS_LOSS: (("redis",),),
}


class Bench(ABC):
    """A fleet into which tests inject faults."""

    hands: Injector

    @abstractmethod
    def disturbed(self) -> set[str]:
        """Returns the faults that are in effect."""

    @abstractmethod
    def renewed(self, name: str) -> bool:
        """Returns whether a process has exited or restarted."""

    @abstractmethod
    def end(self, name: str) -> None:
        """A process ends, and does not come back."""

    def inject(self, number: int, fault: Fault) -> None:
        groups = GROUPS.get(fault.fault, (ONE,))
        self.hands.begin(Begin(number=number, fault=fault, groups=groups))

    @abstractmethod
    def close(self) -> None:
        """Releases the fleet's resources."""


def inject_into_pods(hands: KubernetesInjector, fault: Fault, *names: str, number: int = 0) -> None:
    """Begins a fault of some pods, or of the usual ones."""
    groups = GROUPS.get(fault.fault, (names or ONE,))
    hands.begin(Begin(number=number, fault=fault, groups=groups))


class FakeLink:
    def __init__(self, name: str) -> None:
        self.name, self.address, self.state = name, f"127.0.0.1:{9000 + len(name)}", set[str]()

    def reset(self) -> None:
        self.state.add("cut reset both ways")

    def silence(self, way: Way | None = None) -> None:
        self.state.add(f"cut blackhole {way or 'both ways'}")

    def delay(self, seconds: float) -> None:
        self.state.add(f"delay {seconds}")

    def limit(self, bytes_per_s: float) -> None:
        self.state.add(f"limit {bytes_per_s}")

    def heal(self) -> None:
        self.state.clear()


class FakeProxies:
    def __init__(self) -> None:
        self.links: list[FakeLink] = []

    def link(self, name: str, _target: str) -> FakeLink:
        self.links.append(FakeLink(name))
        return self.links[-1]


class SleeperInjector(ProcessInjector):
    """The process injector, with a bench in place of the fleet that it would start."""

    def __init__(self, bench: Processes, points: PointFaults) -> None:
        Injector.__init__(self)
        self.files, self._wiring, self._points = bench.files, bench.wiring, points
        self._bench = bench

    def describe(self) -> Any:
        processes = [SimpleNamespace(name=x, pid=pid) for x, pid in self._bench.pids().items()]
        return SimpleNamespace(pid=self._bench.parent_pid, processes=processes)


class Processes(Bench):
    """Real processes that sleep, and links that remember. ``faults`` may need a script."""

    def __init__(self, folder: Path, *faults: Fault) -> None:
        names = ("learner-0", "learner-1", "learner-2", "synchronizer-0", "synchronizer-1", "redis")
        self.files = RunFiles(folder)
        self.popens = {name: subprocess.Popen(["sleep", "600"]) for name in names}
        self.proxies = FakeProxies()
        self.wiring = self._wiring()
        self.parent_pid = os.getpid()
        chosen = Scenario(
            name="bench", about="", duration_s=900.0, faults=faults, steady=Hypothesis(expired=0)
        )
        points = PointFaults(folder / "faults", chosen, draw_schedule(chosen, 0))
        self.environment = points.environment()
        self.hands = SleeperInjector(self, points)

    def _wiring(self) -> Wiring:
        addresses = ("127.0.0.1:7001", "127.0.0.1:7002")

        def spec(name: str, *command: str) -> ProcessSpec:
            environment = {"DILOCO_REDIS": "redis://:x@127.0.0.1:7003"} if "sync" in name else {}
            return ProcessSpec(name=name, command=command, log=Path("log"), environment=environment)

        synchronizers = tuple(
            spec(f"synchronizer-{i}", "--peers", addresses[1 - i], "--advertise", addresses[i])
            for i in range(2)
        )
        learners = tuple(spec(f"learner-{i}", "--address", ",".join(addresses)) for i in range(3))
        plan = Plan(
            files=self.files,
            run_id="bench",
            addresses=addresses,
            synchronizers=synchronizers,
            evaluator=spec("evaluator", "--address", ",".join(addresses)),
            learners=learners,
            redis=RedisPlan(url="redis://:x@127.0.0.1:7003"),
        )
        wiring = Wiring(cast("Any", self.proxies), plan)
        for each in (*synchronizers, *learners):
            wired = wiring.wired(each)
            assert not any(address in " ".join(wired.command) for address in addresses)
        return wiring

    def pids(self) -> dict[str, int | None]:
        return {n: None if p.poll() is not None else p.pid for n, p in self.popens.items()}

    def disturbed(self) -> set[str]:
        links = {f"{link.name}: {what}" for link in self.proxies.links for what in link.state}
        return links | {name for name, pid in self.pids().items() if pid and is_frozen(pid)}

    def renewed(self, name: str) -> bool:
        return self.popens[name].poll() is not None

    def end(self, name: str) -> None:
        self.popens[name].kill()
        self.popens[name].wait(PATIENCE_S)

    def close(self) -> None:
        for popen in self.popens.values():
            popen.kill()
            popen.wait(PATIENCE_S)


def is_frozen(pid: int) -> bool:
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "T"


class Containers(Bench):
    """Containers of a fake engine."""

    def __init__(self) -> None:
        self.engine = FakeEngine()
        self.host = FakeHost(self.engine)
        self.hands = DockerInjector(cast("Any", self.engine), PROJECT, self.host)
        self.before = self.networks()

    def networks(self) -> dict[str, list[str]]:
        return {x.id: sorted(x.networks) for x in self.engine.all}

    def disturbed(self) -> set[str]:
        found = {x.id for x in self.engine.all if x.status != "running"}
        found |= {name for name, nets in self.networks().items() if nets != self.before[name]}
        return found | set(self.host.shaped) | {str(x.name) for x in self.engine.made}

    def renewed(self, name: str) -> bool:
        assert name == "learner-1"
        return self.host.signals == [("learner-2", signal.SIGKILL)]

    def close(self) -> None:
        assert not self.disturbed() - {"learner-2"}

    def end(self, name: str) -> None:
        assert name == "learner-1"
        [container] = [x for x in self.engine.all if x.id == "learner-2"]
        container.kill()


class Pods(Bench):
    """Pods of a fake cluster, behind the real client."""

    def __init__(self) -> None:
        self.fake = FakeCluster()
        self._stack = ExitStack()
        self.hands = KubernetesInjector([self._stack.enter_context(cluster_of(self.fake))])

    def disturbed(self) -> set[str]:
        pods = self.fake.objects["Pod"].values()
        away = {f"no {x}" for x in self.fake.objects["StatefulSet"] if not self.fake.replicas(x)}
        frozen = {str(x["metadata"]["name"]) for x in pods if x.get("frozen")}
        return self.fake.marks() | away | frozen

    def renewed(self, name: str) -> bool:
        assert name == "learner-1"
        return bool(self.fake.pod("learner-1")["metadata"]["name"] != "learner-1-x2")

    def close(self) -> None:
        assert not self.disturbed()
        self._stack.close()

    def end(self, name: str) -> None:
        self.fake.end(name)
