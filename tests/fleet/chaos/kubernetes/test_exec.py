"""Commands in pods that do not run, or end with them; the answers are those of a real cluster."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from decoupled_diloco.errors import DilocoError, Reason
from diloco_fleet.admin.kubernetes.cluster import Cluster, open_cluster
from diloco_fleet.chaos.kubernetes.fleet import KubernetesFleet
from diloco_fleet.chaos.kubernetes.pods import freeze, signal_pod, thaw
from tests.support.chaos.fake_cluster import NAMESPACE, FakeCluster, cluster_of, kubeconfig
from tests.support.chaos.fake_exec import FRAME_BYTES, Answer, NotRun

POD = "synchronizer-0"
NOT_RUNNING = {
    "protocol 5": NotRun('unable to upgrade connection: container not found ("synchronizer")'),
    "protocol 4": NotRun('container not found ("synchronizer")', 500),
    "just ended": NotRun("failed to exec in container: container is in CONTAINER_EXITED state"),
    "no node": NotRun('{"message": "pod synchronizer-0 does not have a host assigned"}', 400),
}


@pytest.fixture(params=["stand-in", pytest.param("kubectl", marks=pytest.mark.integration)])
def cluster(request: pytest.FixtureRequest, fake: FakeCluster, tmp_path: Path) -> Iterator[Cluster]:
    if request.param == "kubectl":
        with kubeconfig(tmp_path, fake), closing(open_cluster(NAMESPACE)) as made:
            yield made
    else:
        with cluster_of(fake) as made:
            yield made


@pytest.mark.parametrize("case", NOT_RUNNING)
def test_stopped_container_fails_injection_but_not_reading_or_healing(
    fake: FakeCluster, cluster: Cluster, case: str
) -> None:
    freeze(cluster, fake.pod(POD), lambda _: None)
    fake.answers["sh"] = lambda _: NOT_RUNNING[case]
    with pytest.raises(DilocoError, match=f"pod {POD} does not run now") as caught:
        signal_pod(cluster, fake.pod(POD), "KILL")
    assert caught.value.reason is Reason.TARGET_NOT_FOUND
    KubernetesFleet([cluster]).collect([POD])
    thaw(cluster, POD)
    assert not fake.marks()


@pytest.mark.parametrize("answer", [NotRun("error dialing backend: i/o timeout"), (None, "")])
def test_pod_keeps_its_frozen_label_if_thawing_fails(
    fake: FakeCluster, cluster: Cluster, answer: Answer
) -> None:
    freeze(cluster, fake.pod(POD), lambda _: None)
    fake.answers["CONT"] = lambda _: answer
    with pytest.raises(DilocoError) as caught:
        thaw(cluster, POD)
    assert caught.value.reason is Reason.FAULT_IMPOSSIBLE
    assert fake.marks() == {f"Pod {POD}"}


@pytest.mark.parametrize("code", [137, None])
def test_only_a_kill_may_end_the_shell_that_sends_it(
    fake: FakeCluster, cluster: Cluster, code: int | None
) -> None:
    fake.answers["sh"] = lambda _: (code, "")
    signal_pod(cluster, fake.pod(POD), "KILL")
    with pytest.raises(DilocoError, match=POD):
        signal_pod(cluster, fake.pod(POD), "STOP")


def test_a_character_in_two_frames_stays_one(fake: FakeCluster, cluster: Cluster) -> None:
    """Files are read on from the number of bytes that have come."""
    text = "a" + "é" * FRAME_BYTES
    fake.answers["cat"] = lambda _: (0, text)
    assert cluster.execute(POD, "synchronizer", ["cat"]) == (0, text)
