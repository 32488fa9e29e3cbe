"""The chart runs the README's train.py from a user's image, behind enforced network policies."""

import time

import pytest
import s3fs
import safetensors.numpy

from benchmarks.harness.s3 import KEY, SECRET, s3_server
from tests.deploy.k8s.cluster import wait_for
from tests.support.clusters import images
from tests.support.clusters.fleet import Fleet
from tests.support.clusters.host import GATEWAY, require_sandbox
from tests.support.clusters.prometheus import Prometheus, define_monitors
from tests.support.deploy.readme_image import SHAPES
from tests.support.fleet.view import read_lines

require_sandbox()

STEPS = 200


def can_connect(fleet: Fleet, pod: str, host: str, port: int) -> bool:
    script = f"import socket; socket.create_connection(({host!r}, {port}), 3)"
    done = fleet.kubectl.attempt("exec", pod, "--", "python", "-c", script)
    assert done.returncode == 0 or "timed out" in done.stderr, done.stderr
    return done.returncode == 0


def test_one_install_trains_is_scraped_and_exports_to_s3(start_cluster, tmp_path, report):
    fleet = Fleet(start_cluster("one", nodes=2))
    define_monitors(fleet.cluster)
    (tmp_path / "s3").mkdir()
    with s3_server(tmp_path / "s3", GATEWAY) as endpoint:
        s3 = s3fs.S3FileSystem(endpoint_url=endpoint, key=KEY, secret=SECRET)
        s3.mkdir("models")
        port = int(endpoint.rpartition(":")[2])
        to_s3 = {"to": [{"ipBlock": {"cidr": f"{GATEWAY}/32"}}], "ports": [{"port": port}]}
        access = {"ENDPOINT_URL": endpoint, "ACCESS_KEY_ID": KEY, "SECRET_ACCESS_KEY": SECRET}
        env = [{"name": f"AWS_{name}", "value": value} for name, value in access.items()]
        began = time.time()
        fleet.install(
            run={"total_global_steps": STEPS},
            synchronizer={"image": ""},
            evaluator={"enabled": True, "uploadTo": "s3://models/first", "env": env},
            networkPolicy={"egress": [to_s3]},
            monitoring={"enabled": True},
        )
        fleet.wait_ready(redis=1, synchronizer=2, learner=2, evaluator=1)
        report(f"all pods were ready {time.time() - began:.0f} s after helm install")

        prometheus = Prometheus(fleet.cluster)
        wait_for(lambda: prometheus.query("up") == [1] * 4, "four targets are up")
        wait_for(lambda: any(prometheus.query("diloco_global_step")), "the global step is scraped")
        learners = 'count by (instance) ({job="learner", __name__=~"diloco_.+"})'
        assert len(prometheus.query(learners)) == 2

        learner = min(fleet.pods("learner"))
        assert can_connect(fleet, learner, GATEWAY, port)
        assert not can_connect(fleet, learner, "redis", 6379)
        assert not can_connect(fleet, learner, prometheus.address, 9090)

        def phases() -> list[str]:
            pods = fleet.pods("learner") | fleet.pods("evaluator")
            return [pod["status"]["phase"] for pod in pods.values()]

        wait_for(lambda: "Running" not in phases(), "the run has ended")
        assert phases() == ["Succeeded"] * 3
        exported = s3.cat_file("models/first/model.safetensors")
    assert {name: x.shape for name, x in safetensors.numpy.load(exported).items()} == SHAPES
    [in_claim] = tmp_path.glob("one/volumes/*/evaluator/model/model.safetensors")
    assert exported == in_claim.read_bytes()
    assert f"global step {STEPS} " in fleet.kubectl.run("logs", *fleet.pods("evaluator"))


def test_helm_upgrade_replaces_only_the_learners(start_cluster, report):
    fleet = Fleet(start_cluster("one", nodes=1))
    fleet.install()
    fleet.wait_merging(2, since=0)
    old, began = set(fleet.pods("learner")), time.time()
    fleet.helm("upgrade", "run", "k8s/chart", "--reuse-values", f"--set=image={images.NEXT_TRAIN}")
    wait_for(lambda: old.isdisjoint(fleet.pods("learner")), "the old learners are gone")
    fleet.wait_merging(2, since=time.time())
    fleet.wait_ready(learner=2)
    report(f"helm upgrade paused merging for {fleet.longest_pause_s(began):.1f} s")
    running = [pod["spec"]["containers"][0]["image"] for pod in fleet.pods("learner").values()]
    assert running == [images.NEXT_TRAIN] * 2
    assert len({x.term for x in fleet.metrics().rounds}) == 1
    assert fleet.lost_rounds() == set()
    for pod in fleet.pods("learner").values():
        [journal] = fleet.cluster.journals.glob(f"*.{pod['metadata']['uid']}")
        [source] = (x["source"] for x in read_lines(journal) if x["kind"] == "recovered")
        assert source in {"checkpoint", "peer"}

    jobs = fleet.kubectl.run("get", "jobs", "--output=name")
    change = f"--set=image={images.TRAIN},synchronizer.storage=20Gi"
    with pytest.raises(AssertionError, match="storage cannot change"):
        fleet.helm("upgrade", "run", "k8s/chart", "--reuse-values", change)
    assert fleet.kubectl.run("get", "jobs", "--output=name") == jobs


def test_a_mistyped_command_is_not_retried(start_cluster):
    fleet = Fleet(start_cluster("one", nodes=1))
    fleet.install(command="python /app/trian.py", learners=1)
    fleet.kubectl.run("wait", "--for=condition=Failed", "job", "--all", "--timeout=120s")
    [pod] = fleet.pods("learner")
    assert "/app/trian.py" in fleet.kubectl.run("logs", pod)
