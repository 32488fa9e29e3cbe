"""`diloco chaos run --injector kubernetes` from its command line to its verdict.

Uses the real Kubernetes client, WebSockets and gRPC against a fake cluster with a healthy fleet.
"""

import json
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest
from click.testing import CliRunner

from decoupled_diloco.rpc.settings_proto import settings_to_proto
from decoupled_diloco.v1 import admin_pb2, admin_pb2_grpc, types_pb2
from diloco_fleet.chaos.kubernetes.pods import FROZEN
from diloco_fleet.chaos.kubernetes.policies import CUT
from diloco_fleet.commands import chaos
from tests.support.chaos.fake_cluster import FakeCluster, kubeconfig
from tests.support.run_settings import run_settings

pytestmark = pytest.mark.integration

NUM_LEARNERS = 3
SETTINGS = settings_to_proto(run_settings(sync_interval=8))
_ROUND_S = 0.1
SCENARIO = """\
about = "Everything that pods can be done, one after the other."
duration_s = 16
settle_s = 60
[steady]
rounds_lost = 0
crashes = 0
[[faults]]
fault = "kill"
who = "learner-1"
at_s = [1]
recovery_s = 60
[[faults]]
fault = "evict"
who = "the leader"
at_s = [3]
recovery_s = 60
[[faults]]
fault = "freeze"
who = "learner-2"
at_s = [5]
duration_s = 1
recovery_s = 60
[[faults]]
fault = "partition"
between = ["learner-0", "rest"]
at_s = [7]
duration_s = 2
recovery_s = 60
[[faults]]
fault = "redis-loss"
at_s = [10]
duration_s = 1
recovery_s = 60
[[faults]]
fault = "drain"
who = "learner-1"
at_s = [12]
duration_s = 2
recovery_s = 60
"""


class Run:
    """A simulated run in the pods of a fake cluster. Every target recovers.

    Args:
        fake: the cluster.
    """

    def __init__(self, fake: FakeCluster) -> None:
        self._fake = fake
        self._began = time.time()
        self._lock = threading.Lock()
        self._term, self._leader, self._life = 0, "", ""
        self._heard: dict[str, float] = {}
        self._accepted: dict[str, int] = {}
        self._last = 0
        self._journal: dict[str, list[str]] = {"synchronizer-0": [], "synchronizer-1": []}
        self._steps: dict[str, list[str]] = {f"local-{i}": [] for i in range(NUM_LEARNERS)}

    def _pod(self, name: str) -> dict[str, Any] | None:
        pods = self._fake.objects["Pod"].copy()  # the cluster's thread changes them
        found = [x for x in pods.values() if x["spec"]["hostname"] == name]
        return found[0] if found else None

    def _life_of(self, name: str) -> str:
        pod = self._pod(name)
        if pod is None:
            return ""
        return f"{pod['metadata']['uid']} {pod['status']['containerStatuses'][0]['restartCount']}"

    def go_on(self) -> None:
        """Time passes."""
        if self._life_of(self._leader) != self._life or not self._leader:
            others = [x for x in self._journal if x != self._leader and self._life_of(x)]
            if not others:
                return
            self._leader = others[0]
            self._life, self._term = self._life_of(self._leader), self._term + 1
            self._write(self._journal[self._leader], "start", term=self._term,
                        global_step=self._last)  # fmt: skip
        until = int((time.time() - self._began) / _ROUND_S)
        for step in range(self._last + 1, until + 1):
            self._round(step)
        self._last = until

    def _round(self, step: int) -> None:
        here = [x for x in range(NUM_LEARNERS) if self._is_heard(f"learner-{x}")]
        names = [f"local-{x}" for x in here]
        digest, fragment = f"{self._term}-{step}", step % 8
        self._write(
            self._journal[self._leader], "round", term=self._term, global_step=step,
            fragment=fragment, digest=digest, live=names, contributors=names, tokens=1,
            measured_h=8.0, bytes_up=1, bytes_down=1,
        )  # fmt: skip
        for name in names:
            self._heard[name] = time.monotonic()
            self._accepted[name] = self._accepted.get(name, 0) + 1
            self._write(
                self._steps[name], "step", local_step=step, global_step=step, loss=1.0,
                num_tokens=1, step_s=0.1, compute_s=0.1, overhead_s=0.0, state="online",
                incarnation="1.1", applied=[[fragment, self._term, step, digest]],
            )  # fmt: skip

    def _is_heard(self, host: str) -> bool:
        pod = self._pod(host)
        return pod is not None and not {CUT, FROZEN} & {*pod["metadata"]["labels"]}

    @staticmethod
    def _write(lines: list[str], kind: str, **values: object) -> None:
        lines.append(json.dumps({"kind": kind, "time": time.time(), **values}) + "\n")

    def written(self, pod: str) -> tuple[int, str]:
        """Returns the output of reading a pod's files."""
        if pod in self._journal:
            return 0, "\n==> /state/journal.jsonl <==\n" + "".join(self._journal[pod])
        name = f"local-{pod.split('-')[1]}"
        return 0, f"\n==> /run/diloco/metrics/{name}.jsonl <==\n" + "".join(self._steps[name])

    def status(self, name: str) -> admin_pb2.GetStatusResponse:
        """Returns a synchronizer's status."""
        with self._lock:  # each synchronizer is asked in a thread of its own
            self.go_on()
            return self._status(name)

    def _status(self, name: str) -> admin_pb2.GetStatusResponse:
        leads = name == self._leader
        claim = types_pb2.LeadershipClaim(term=self._term, leader_id=self._leader)
        if not leads:
            return admin_pb2.GetStatusResponse(role="following", claim=claim)
        learners = [
            admin_pb2.LearnerStatus(
                learner_id=f"local-{i}", state="live", labels={"host": f"learner-{i}"},
                incarnation=self._incarnation(f"learner-{i}"), local_step=self._last,
                accepted=self._accepted.get(f"local-{i}", 0),
                heard_seconds_ago=time.monotonic() - self._heard.get(f"local-{i}", 0.0),
            )
            for i in range(NUM_LEARNERS)
        ]  # fmt: skip
        replica = admin_pb2.ReplicaStatus(standby_id="x", connected=True, in_sync=True)
        return admin_pb2.GetStatusResponse(
            role="leading", claim=claim, global_step=self._last, learners=learners, state="running",
            replication=admin_pb2.ReplicationStatus(
                mode="one", replicas=[replica], lease_held=self._pod("redis-0") is not None
            ),
        )  # fmt: skip

    def _incarnation(self, host: str) -> types_pb2.Incarnation:
        pod = self._pod(host)
        number = int(pod["metadata"]["name"].rpartition("x")[2]) if pod else 0
        return types_pb2.Incarnation(term=self._term, number=number)


class Admin(admin_pb2_grpc.AdminServiceServicer):
    """The admin service of one synchronizer."""

    def __init__(self, run: Run, name: str) -> None:
        self._run, self._name = run, name

    def GetStatus(  # noqa: N802 - as the service has it
        self, _request: Any, _context: Any
    ) -> admin_pb2.GetStatusResponse:
        return self._run.status(self._name)

    def GetRun(  # noqa: N802
        self, _request: Any, _context: Any
    ) -> admin_pb2.GetRunResponse:
        return admin_pb2.GetRunResponse(settings=SETTINGS)


@contextmanager
def served(fake: FakeCluster, run: Run) -> Iterator[None]:
    """Both synchronizers answer."""
    with ExitStack() as stack:
        for name in ("synchronizer-0", "synchronizer-1"):
            server = grpc.server(stack.enter_context(ThreadPoolExecutor(1)))
            admin_pb2_grpc.add_AdminServiceServicer_to_server(Admin(run, name), server)
            fake.ports[name] = server.add_insecure_port("127.0.0.1:0")
            server.start()
            stack.callback(lambda x=server: x.stop(None).wait())
        yield


def test_a_scenario_of_everything_runs_to_its_verdict(
    fake: FakeCluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    run = Run(fake)
    fake.answers["tail"] = run.written
    (tmp_path / "all.toml").write_text(SCENARIO)
    monkeypatch.chdir(tmp_path)
    with served(fake, run), kubeconfig(tmp_path, fake):
        arguments = ["run", "all.toml", "--injector", "kubernetes", "--out", "result"]
        result = CliRunner().invoke(chaos.command, arguments, standalone_mode=False)
    if result.exception is not None:
        raise result.exception
    said = json.loads((tmp_path / "result/chaos.json").read_text())
    assert said["verdict"] == "passed", result.output
    assert said["recipe"] == "auto"
    assert result.return_value == 0, result.output
    assert len(said["strikes"]) == 6
    assert {"KILL", "STOP", "CONT"} <= {word for _, command in fake.executed for word in command}
    assert fake.marks() == set()
    assert not fake.objects["Lease"]
    assert not any(x["spec"] for x in fake.objects["Node"].values())
