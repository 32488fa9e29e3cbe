"""The kubernetes injector: pod names, injection and healing."""

import os
import shutil
import signal
import subprocess
from pathlib import Path
from typing import Any

import pytest

from benchmarks.harness.polling import wait_for
from decoupled_diloco.errors import EXIT_USAGE, DilocoError, Reason, UsageError
from decoupled_diloco.telemetry.segments import move_to_segment
from decoupled_diloco.v1 import admin_pb2
from diloco_fleet.admin.kubernetes.cluster import Cluster
from diloco_fleet.admin.status import Seen
from diloco_fleet.chaos.conductor import Begin
from diloco_fleet.chaos.kubernetes.fleet import KubernetesFleet
from diloco_fleet.chaos.kubernetes.injector import KubernetesInjector
from diloco_fleet.chaos.kubernetes.pods import SIGNAL
from diloco_fleet.chaos.kubernetes.policies import CUT, PolicyPartition, selects
from diloco_fleet.chaos.sample import LearnerSeen, Sample
from diloco_fleet.chaos.scenario import Fault, FaultKind
from diloco_fleet.chaos.undo import ActiveFault
from diloco_fleet.chaos.watch import Watch
from tests.support.chaos.bench import (
    AT,
    DRAIN,
    EVICT,
    FREEZE,
    KILL,
    NO_REDIS,
    RESTART,
    inject_into_pods,
)
from tests.support.chaos.bench import CUT as CUT_OFF
from tests.support.chaos.fake_cluster import PART_OF, FakeCluster, component
from tests.support.messages import raises

EMPTY = Fault(fault=FaultKind.REDIS_EMPTY, **AT)


# -- names -----------------------------------------------------------------------------------------


def test_pods_have_the_names_that_scenarios_use(fake: FakeCluster, cluster: Cluster) -> None:
    """Learners follow their Jobs, even without a pod. Finished Jobs are ignored."""
    fake.workload("Job", "learner-b", "learner", 1)
    fake.workload("Job", "before", "learner", 4)
    fake.objects["Job"]["before"]["status"] = {
        "conditions": [{"type": "Complete", "status": "True"}]
    }
    fake.start("learner-b", 0)
    fake.end("learner-1")
    fleet = KubernetesFleet([cluster])
    learners = {f"learner-{index}" for index in range(4)}
    assert fleet.names == learners | {"synchronizer-0", "synchronizer-1", "redis"}
    assert fleet.identify({"b": "learner-b"}) == {"b": "learner-3"}
    assert set(fleet.sample().running) == fleet.names - {"learner-1"}
    with pytest.raises(DilocoError, match="learner-1 has no pod") as caught:
        fleet.pod("learner-1")
    assert caught.value.reason is Reason.TARGET_NOT_FOUND


def test_replacement_pod_counts_as_a_restart_and_keeps_its_name(
    fake: FakeCluster, cluster: Cluster
) -> None:
    fleet = KubernetesFleet([cluster])
    fake.pod("synchronizer-0")["status"]["containerStatuses"][0]["restartCount"] = 2
    fleet.refresh()
    fake.renew(fake.pod("synchronizer-0"))
    fake.renew(fake.pod("learner-1"))
    fleet.await_another("redis")
    fake.renew(fake.pod("redis-0"))
    fleet.refresh()
    found = {name: count for name, count in fleet.sample().restarts.items() if count}
    assert found == {"synchronizer-0": 3, "learner-1": 1}


def test_of_two_pods_of_one_index_the_one_that_runs_counts(
    fake: FakeCluster, cluster: Cluster
) -> None:
    anew = fake.start("learner-1", 0)
    fake.objects["Pod"]["learner-1-x2"]["status"]["phase"] = "Failed"
    fake.objects["Pod"]["learner-1-x2"]["metadata"]["creationTimestamp"] = "2027-01-01T00:00:00Z"
    assert KubernetesFleet([cluster]).pod("learner-1")["metadata"] == anew["metadata"]


def test_a_namespace_without_learners_is_refused(fake: FakeCluster, cluster: Cluster) -> None:
    fake.objects["Job"].clear()
    with pytest.raises(
        UsageError, match=r"^TARGET_NOT_FOUND.*namespace diloco.*Job.*component=learner"
    ) as caught:
        KubernetesFleet([cluster])
    assert caught.value.exit_code == EXIT_USAGE


def test_learners_are_matched_to_pods_by_host_label(
    pod_injector: KubernetesInjector, monkeypatch: pytest.MonkeyPatch
) -> None:
    learners = [
        admin_pb2.LearnerStatus(learner_id="dc-a-1", labels={"host": "learner-1"}, accepted=7),
        admin_pb2.LearnerStatus(learner_id="dc-z-1", labels={"host": "elsewhere"}),
    ]
    status = admin_pb2.GetStatusResponse(role="leading", learners=learners)
    seen = {"synchronizer-1": Seen(address="x", status=status)}
    monkeypatch.setattr(Watch, "answers", lambda _: seen)
    sample = pod_injector.look()
    assert sample.leader == "synchronizer-1"
    assert {name: learner.accepted for name, learner in sample.learners.items()} == {"learner-1": 7}
    assert sample.nodes["learner-2"] == "node-b"


def test_a_fleet_ends_with_its_jobs(fake: FakeCluster, pod_injector: KubernetesInjector) -> None:
    for index in range(3):
        fake.end(f"learner-{index}")
    assert not pod_injector.look().ended, "their next pods are still to come"
    for job in fake.objects["Job"].values():
        job["status"]["conditions"] = [{"type": "Failed", "status": "True"}]
    wait_for(lambda: "no learner runs" in pod_injector.look().ended, "its end is noticed")


def test_a_cluster_that_is_away_for_a_moment_ends_nothing(
    fake: FakeCluster, pod_injector: KubernetesInjector
) -> None:
    fake.refused["GET", "pods"] = 503
    assert "learner-1" in pod_injector.look().running


# -- metrics --------------------------------------------------------------------------------------


def test_journals_are_read_before_pods_are_deleted(
    fake: FakeCluster, pod_injector: KubernetesInjector, tmp_path: Path
) -> None:
    """Uses a real shell. A line is kept once across restarts, and an incomplete one never.

    Learners are read first, so the synchronizers' journals hold every round that they applied.
    """
    start, again = '{"kind": "start", "time": 1.0}\n', '{"kind": "start", "time": 2.0}\n'
    files = {
        "synchronizer-0": tmp_path / "state" / "journal.jsonl",
        "learner-1-x2": tmp_path / "first life" / "metrics" / "a-1.jsonl",
        "learner-1-x4": tmp_path / "second" / "metrics" / "a-1.jsonl",
    }
    for path in files.values():
        path.parent.mkdir(parents=True)
        path.write_text(start)
    read: list[str] = []
    asked: list[str] = []

    def answer(pod: str) -> tuple[int, str]:
        asked.append(pod)
        path, script = files.get(pod), fake.executed[-1][1][-1]
        if path is None:
            return 0, ""
        script = script.replace(" /state/journal.jsonl", f" '{path}'")
        script = script.replace(" /run/diloco/", f" '{path.parents[1]}'/")
        done = subprocess.run(["sh", "-c", script], capture_output=True, text=True, check=True)
        assert not done.stderr
        read.append(done.stdout)
        return 0, done.stdout

    fake.answers["tail"] = answer
    inject_into_pods(pod_injector, RESTART)
    inject_into_pods(pod_injector, EVICT, "synchronizer-0")
    files["learner-1-x4"].write_text(start + again)
    files["synchronizer-0"].write_text(start + again + '{"kind": "sta')
    for _ in range(2):
        asked.clear()
        metrics = pod_injector.metrics()
        assert asked.index("synchronizer-0") > asked.index("learner-1-x4")
    assert not metrics.problems
    times = {name: [mark.time for mark in marks] for name, marks in metrics.marks.items()}
    assert times["a-1"] == times["synchronizer-0"] == [1.0, 2.0]
    assert "start" not in "".join(read[-2:]), "what was read is not sent again"


# -- injection-------------------------------------------------------------------------------------


def test_kill_signals_the_process_or_else_deletes_the_pod(
    fake: FakeCluster, pod_injector: KubernetesInjector
) -> None:
    before = fake.pod("redis-0")["metadata"]["uid"]
    inject_into_pods(pod_injector, KILL, "synchronizer-1", number=0)
    inject_into_pods(pod_injector, KILL, "redis", number=1)
    [[pod, command]] = [x for x in fake.executed if "KILL" in x[1]]
    assert (pod, command[-1]) == ("synchronizer-1", "diloco-synchron"), "as the kernel cuts it"
    assert fake.pod("redis-0")["metadata"]["uid"] != before


@pytest.mark.parametrize("fault", [RESTART, EVICT], ids=lambda x: str(x.fault))
def test_pod_is_recreated(
    fake: FakeCluster, pod_injector: KubernetesInjector, fault: Fault
) -> None:
    before = fake.pod("learner-1")["metadata"]["uid"]
    inject_into_pods(pod_injector, fault)
    assert fake.pod("learner-1")["metadata"]["uid"] != before
    assert pod_injector.heal_all() == []


def test_eviction_blocked_by_a_disruption_budget_is_an_error(
    fake: FakeCluster, pod_injector: KubernetesInjector
) -> None:
    fake.held_up = {"synchronizer-0"}
    with pytest.raises(DilocoError, match="cannot be evicted now"):
        inject_into_pods(pod_injector, EVICT, "synchronizer-0")


def test_drained_node_is_cordoned_until_healed(
    fake: FakeCluster, pod_injector: KubernetesInjector
) -> None:
    """Blocked evictions are retried. A node that was already cordoned stays cordoned."""
    fake.objects["Node"]["node-b"]["spec"]["unschedulable"] = True
    fake.held_up = {"synchronizer-1"}
    node, other = fake.objects["Node"]["node-a"], fake.objects["Node"]["node-b"]
    before = fake.pod("synchronizer-1")["metadata"]["uid"]
    inject_into_pods(pod_injector, DRAIN, "learner-0", "learner-1", "synchronizer-1")
    assert node["spec"]["unschedulable"]
    assert fake.pod("synchronizer-1")["metadata"]["uid"] == before
    fake.held_up.clear()
    pod_injector.look()
    assert fake.pod("synchronizer-1")["metadata"]["uid"] != before
    pod_injector.heal(0)
    assert "unschedulable" not in node["spec"]
    assert other["spec"]["unschedulable"]
    assert not fake.marks()


def test_blocked_evictions_are_reported_on_healing(
    fake: FakeCluster, pod_injector: KubernetesInjector
) -> None:
    fake.held_up = {"synchronizer-0"}
    inject_into_pods(pod_injector, DRAIN, "synchronizer-0")
    with pytest.raises(DilocoError, match=r"^FAULT_IMPOSSIBLE.*budget.*synchronizer-0"):
        pod_injector.heal(0)
    assert not fake.marks()
    assert pod_injector.heal_all() == []


def test_redis_is_away_and_back_and_that_is_no_crash(
    fake: FakeCluster, cluster: Cluster, pod_injector: KubernetesInjector
) -> None:
    inject_into_pods(pod_injector, NO_REDIS)
    assert fake.replicas("redis") == 0
    pod_injector.heal(0)
    assert fake.replicas("redis") == 1
    assert pod_injector.look().restarts["redis"] == 0


@pytest.mark.parametrize("answer", [(0, "NOAUTH Authentication required."), (1, "no")])
def test_failed_redis_flush_is_an_error(
    fake: FakeCluster, pod_injector: KubernetesInjector, answer: tuple[int, str]
) -> None:
    fake.answers["flushall"] = lambda _: (0, "OK\n")
    inject_into_pods(pod_injector, EMPTY, "redis")
    fake.answers["flushall"] = lambda _: answer
    with pytest.raises(DilocoError, match=f"redis-cli in pod redis-0: {answer[1]}"):
        inject_into_pods(pod_injector, EMPTY, "redis")


def test_a_redis_that_speaks_tls_is_emptied_with_its_own_certificate(
    fake: FakeCluster, pod_injector: KubernetesInjector
) -> None:
    fake.answers["flushall"] = lambda _: (0, "OK\n")
    files = ["--tls-cert-file", "/t/crt", "--tls-key-file", "/t/key", "--tls-ca-cert-file", "/t/ca"]
    fake.pod("redis-0")["spec"]["containers"][0]["args"] = ["--tls-port", "6379", *files]
    inject_into_pods(pod_injector, EMPTY, "redis")
    [(_, command)] = fake.executed
    options = ["--tls", "-p", "6379", "--cacert", "/t/ca", "--cert", "/t/crt", "--key", "/t/key"]
    assert command == ["redis-cli", *options, "flushall"]


def test_missing_process_in_a_pod_is_an_error(
    fake: FakeCluster, pod_injector: KubernetesInjector
) -> None:
    fake.answers["STOP"] = lambda _: (1, "")
    with raises(Reason.TARGET_NOT_FOUND, "diloco-learner", "learner-1-x2"):
        inject_into_pods(pod_injector, FREEZE)
    assert pod_injector.heal_all() == []
    assert not fake.marks()


# -- partitions -----------------------------------------------------------------------------------


def test_isolated_pod_reaches_its_own_group_and_not_the_other(
    fake: FakeCluster, cluster: Cluster
) -> None:
    """This also holds for a replacement pod. Both groups reach the pods in neither group."""
    fleet = KubernetesFleet([cluster])
    active = ActiveFault()
    groups = (("learner-1",), ("synchronizer-0", "synchronizer-1"))
    PolicyPartition(fleet, Begin(number=4, fault=CUT_OFF, groups=groups), active).cut()
    [policy] = fake.objects["NetworkPolicy"].values()
    [ingress], peers = policy["spec"]["ingress"], policy["spec"]["egress"][0]["to"]
    assert ingress["from"] == peers
    fake.renew(fake.pod("learner-1"))
    fake.renew(fake.pod("learner-2"))
    fleet.refresh()
    [maintain] = active.upkeep
    maintain()
    labels = {x["spec"]["hostname"]: x["metadata"]["labels"] for x in fake.objects["Pod"].values()}
    assert {x for x in labels if selects(policy["spec"]["podSelector"], labels[x])} == {"learner-1"}
    met = {x for x in labels if any(selects(y["podSelector"], labels[x]) for y in peers)}
    assert met == {"learner-0", "learner-1", "learner-2", "redis-0"}
    assert fake.asked.index("POST /apis/networking.k8s.io/v1/namespaces/diloco/networkpolicies") < (
        fake.asked.index("PATCH /api/v1/namespaces/diloco/pods/learner-1-x2")
    ), "nobody is labelled before there is what denies"
    active.undo()
    assert not fake.marks()


@pytest.mark.parametrize(("silent_s", "said"), [(1.0, "learner-1 reached the leader"), (25.0, "")])
def test_ineffective_partition_is_detected(cluster: Cluster, silent_s: float, said: str) -> None:
    fleet = KubernetesFleet([cluster])
    active = ActiveFault()
    groups = (("learner-1",), ("synchronizer-0",))
    PolicyPartition(fleet, Begin(number=0, fault=CUT_OFF, groups=groups), active).cut()
    [watch], [check] = active.watchers, active.checks
    for at_s in (100.0, 120.0):
        learner = LearnerSeen(state="live", incarnation=(1, 1), accepted=1, silent_s=silent_s)
        watch(
            Sample(
                at_s=at_s,
                running=frozenset(),
                leader="synchronizer-0",
                learners={"learner-1": learner},
            )
        )
    active.undo()
    heard = check()
    assert said in heard
    assert bool(said) == bool(heard)


@pytest.mark.parametrize(
    ("spec", "refused"),
    [
        ({"podSelector": {"matchLabels": component("learner")}, "egress": [{}]}, True),
        ({"podSelector": {}, "ingress": [{"from": [{"podSelector": {}}]}]}, True),
        ({"podSelector": {}, "ingress": [{"from": [{"ipBlock": {"cidr": "0.0.0.0/0"}}]}]}, True),
        ({"podSelector": {}, "ingress": []}, False),
        ({"podSelector": {"matchLabels": {"app": "other"}}, "egress": [{}]}, False),
        (
            {
                "podSelector": {},
                "egress": [
                    {
                        "to": [
                            {
                                "namespaceSelector": {
                                    "matchLabels": {"kubernetes.io/metadata.name": "kube-system"}
                                }
                            },
                            {"ipBlock": {"cidr": "169.254.20.10/32"}},
                        ]
                    }
                ],
            },
            False,
        ),
        (
            {
                "podSelector": {
                    "matchLabels": PART_OF,
                    "matchExpressions": [{"key": CUT, "operator": "DoesNotExist"}],
                },
                "egress": [{}],
            },
            False,
        ),
    ],
)
def test_policies_that_would_bypass_a_partition_are_named(
    fake: FakeCluster, pod_injector: KubernetesInjector, spec: dict[str, Any], refused: bool
) -> None:
    fake.add("NetworkPolicy", "theirs", spec=spec)
    assert ("NetworkPolicy theirs" in pod_injector.refusal(CUT_OFF)) == refused


@pytest.mark.parametrize("name", ["x" * 40, "short"])
def test_signal_reaches_only_processes_of_the_named_program(tmp_path: Path, name: str) -> None:
    """Uses a real shell and the kernel's truncated process names."""
    own = f"{os.getpid() % 10000:04d}{name}"[:30]
    program = tmp_path / own
    program.symlink_to(shutil.which("sleep") or "")
    with subprocess.Popen([program, "600"]) as victim, subprocess.Popen(["sleep", "600"]) as other:
        try:
            wait_for(lambda: comm_of(victim.pid) == own[:15], "it runs")
            command = ["sh", "-c", SIGNAL, "sh", "KILL"]
            assert subprocess.run([*command, own[:15]], check=False).returncode == 0
            assert victim.wait(60) == -signal.SIGKILL
            assert subprocess.run([*command, own[:15]], check=False).returncode == 1
            assert other.poll() is None
        finally:
            victim.kill()
            other.kill()


def test_signal_reaches_the_command_that_a_program_wraps(tmp_path):
    """The ranks of torchrun are grandchildren of the wrapper, in sessions of their own."""
    wrapper = tmp_path / f"wrap{os.getpid()}"
    wrapper.symlink_to(shutil.which("sh") or "")
    script = "sh -c 'setsid sleep 60 & echo $$ $!; wait'; true"
    with subprocess.Popen([wrapper, "-c", script], stdout=subprocess.PIPE) as process:
        pids = [process.pid, *map(int, process.stdout.readline().split())]

        def send(name, states):
            subprocess.run(["sh", "-c", SIGNAL, "sh", name, wrapper.name], check=True)
            wait_for(lambda: all(state_of(pid) in states for pid in pids), f"all got {name}")

        try:
            send("STOP", "T")
            send("CONT", "S")
        finally:
            send("KILL", "ZX")


def test_a_learner_without_the_wrapper_is_signalled_and_read(fake, pod_injector):
    container = fake.pod("learner-1")["spec"]["containers"][0]
    container["command"] = ["/opt/venv/bin/torchrun", "train.py"]
    container["env"] = [{"name": "DILOCO_JOURNAL", "value": "/tmp/$(POD).jsonl"}]
    fake.answers[' "$DILOCO_JOURNAL"; do'] = lambda _: (
        0,
        '\n==> /tmp/x.jsonl <==\n{"kind": "start", "time": 1.0}\n',
    )
    inject_into_pods(pod_injector, KILL)
    assert fake.executed[-1][1][-2:] == ["KILL", "torchrun"]
    assert list(pod_injector.metrics().marks) == ["learner-1"]


def test_a_journal_that_rotates_during_an_experiment_is_read_whole(fake, pod_injector, tmp_path):
    def append(*times):
        with path.open("a") as file:
            file.writelines(f'{{"kind": "start", "time": {time}}}\n' for time in times)

    def run(command):
        return 0, subprocess.run(command, capture_output=True, text=True, check=True).stdout

    path = tmp_path / "journal.jsonl"
    container = fake.pod("learner-1")["spec"]["containers"][0]
    container["env"] = [{"name": "DILOCO_JOURNAL", "value": str(path)}]
    fake.answers[str(path)] = lambda _: run(fake.executed[-1][1])
    append(1)
    pod_injector.metrics()
    append(2)
    move_to_segment(path)
    append(30, 4)
    pod_injector.metrics()
    assert [x.time for x in pod_injector.metrics().marks["learner-1"]] == [1, 2, 30, 4]


def state_of(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0]
    except FileNotFoundError, ProcessLookupError:
        return "X"


def comm_of(pid: int) -> str:
    return Path(f"/proc/{pid}/comm").read_text().strip()
