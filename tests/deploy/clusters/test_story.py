"""A hub and its sites, each a release of the chart, live through the events of a long run."""

import json
from pathlib import Path

from benchmarks.harness.process import DILOCO
from tests.deploy.k8s.cluster import wait_for
from tests.support.clusters import images
from tests.support.clusters.fleet import VALUES, Fleet
from tests.support.clusters.host import require_sandbox, run
from tests.support.clusters.local import LocalCluster
from tests.support.story.deployment import EVALUATE_EVERY, SYNCHRONIZERS, Deployment
from tests.support.story.story import Story

require_sandbox()

SCRIPT = "python /shared/script.py"


def phases(release: Fleet) -> list[str]:
    """Returns the phase of each pod of a release's Jobs."""
    pods = release.pods("learner") | release.pods("evaluator")
    return [pod["status"]["phase"] for pod in pods.values()]


class Releases(Deployment):
    """Each release has a namespace, and the sites reach the hub through its load balancers."""

    def __init__(self, cluster: LocalCluster, folder: Path) -> None:
        super().__init__(folder)
        self.shared.chmod(0o777)
        self._hub = Fleet(cluster)
        self._sites: dict[str, Fleet] = {}
        self._mounted = {
            "volumes": [{"name": "shared", "hostPath": {"path": str(self.shared)}}],
            "volumeMounts": [{"name": "shared", "mountPath": "/shared"}],
            "resources": VALUES["learner"]["resources"],
        }
        every = {"name": "DILOCO_EVERY", "value": str(EVALUATE_EVERY)}
        self._values = {
            "image": images.LEARNER,
            "command": f"{SCRIPT} train",
            "datacenters": {"east": 1, "west": 1},
            "tls": {"mode": "secrets"},
            "snapshots": {"location": "/shared/snapshots"},
            "synchronizer": self._mounted | {"image": images.SYNCHRONIZER},
            "evaluator": self._mounted | {"command": f"{SCRIPT} evaluate", "env": [every]},
        }

    def wait_until(self, condition, what):
        def look():
            for release in (self._hub, *self._sites.values()):
                assert "Failed" not in phases(release), f"see {release.cluster.plane.folder}"
            return condition()

        return wait_for(look, what, poll_s=1)

    def start_hub(self, **settings):
        self._values["run"] = settings
        self._install(self._hub, role="hub")
        balancers = [self._hub.balancer(name) for name in SYNCHRONIZERS]
        self.addresses = [f"{x['ip']}:50051" for x in balancers]
        self._values["hub"] = {"addresses": [x["hostname"] for x in balancers]}
        self.issue_hub_certificates()
        self._give_certificates(self._hub)

    def start_site(self, site, pace_s):
        learner = self._mounted | {"env": [{"name": "DILOCO_PACE", "value": str(pace_s)}]}
        if site in self._sites:
            self._sites[site].upgrade(learner=learner)
            return
        self._sites[site] = release = Fleet(self._hub.cluster, namespace=site)
        self._values["datacenters"][site] = 1
        self._install(release, role="datacenter", datacenter=site, learner=learner)
        self._give_certificates(release, f"--learners={site}")

    def kill(self, synchronizer):
        self._hub.kill(synchronizer)

    def remove_drained(self, site):
        self._wait_for_success(self._sites[site])
        self._sites.pop(site).helm("uninstall", "run")
        del self._values["datacenters"][site]

    def change_settings(self, **settings):
        self._hub.stop()
        self._hub.upgrade(run=settings, datacenters=self._values["datacenters"])

    def stop_sites(self):
        for release in self._sites.values():
            release.stop()

    def roll_back(self, snapshot):
        self._hub.stop()
        self._hub.upgrade(snapshots={"restore": snapshot, "skipData": "discarded"})

    def finish(self):
        for release in (*self._sites.values(), self._hub):
            self._wait_for_success(release)
        assert "it starts again" not in self._hub.kubectl.run("logs", *self._hub.pods("evaluator"))
        [export] = self._hub.cluster.plane.folder.glob("volumes/*/evaluator/model")
        return export

    def _install(self, release: Fleet, **own: object) -> None:
        """Leaves out the run's settings in `VALUES`, so that the run has the recipe's own H."""
        flags = ("--create-namespace", "--values=-")
        release.helm("install", "run", "k8s/chart", *flags, given=json.dumps(self._values | own))

    def _give_certificates(self, release: Fleet, *flags: str) -> None:
        secrets = run(*DILOCO, "certs", "secrets", *flags, cwd=self.folder)
        release.kubectl.run("apply", "--server-side", "--filename=-", given=secrets)

    def _wait_for_success(self, release: Fleet) -> None:
        what = f"the Job in {release.kubectl.namespace} succeeds"
        self.wait_until(lambda: phases(release) == ["Succeeded"], what)


def test_a_run_outlives_its_leader_sites_settings_and_bad_data(start_cluster, tmp_path, report):
    report(Story(Releases(start_cluster("one", nodes=1), tmp_path)).run())
