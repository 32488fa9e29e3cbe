"""A real Prometheus, with the shipped rules and intervals, watches a fleet enter a crash loop."""

import contextlib
import json
from pathlib import Path
from urllib.parse import urlencode, urlsplit

import pytest
import yaml

from benchmarks.harness.pages import fetch
from benchmarks.harness.process import Process
from decoupled_diloco.fault_points import FaultPoint
from diloco_fleet.local.plan import free_ports
from tests.support.fleet.fault_script import FaultScript
from tests.support.fleet.harness import Fleet, micro
from tests.support.programs import require

pytestmark = pytest.mark.release

FOLDER = Path(__file__).parents[2] / "compose" / "observability"
MOST_DEATHS = 100


class Prometheus:
    """Scrapes the status pages at these URLs."""

    def __init__(self, stack: contextlib.ExitStack, folder: Path, pages: tuple[str, ...]) -> None:
        self._address = f"127.0.0.1:{free_ports(0)[0]}"
        targets = [{"targets": [urlsplit(page).netloc for page in pages]}]
        config = yaml.safe_load((FOLDER / "prometheus.yml").read_text())
        config["rule_files"] = [str(FOLDER / "alerts.yml")]
        config["scrape_configs"] = [{"job_name": "synchronizer", "static_configs": targets}]
        (folder / "prometheus.yml").write_text(yaml.safe_dump(config))
        command = [
            *("prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=tsdb"),
            f"--web.listen-address={self._address}",
        ]
        Process(stack, command, folder / "prometheus", cwd=folder)

    def labels(self, query: str, label: str) -> set[str]:
        """Returns a label's values in the result of a query; none while Prometheus starts."""
        answer = fetch(f"http://{self._address}/api/v1/query?{urlencode({'query': query})}")
        results = json.loads(answer)["data"]["result"] if answer else []
        return {x["metric"][label] for x in results}

    def firing(self) -> set[str]:
        return self.labels('ALERTS{alertstate="firing"}', "alertname")


def test_a_crash_loop_fires_alerts_that_a_merging_fleet_does_not(tmp_path: Path) -> None:
    require("prometheus", "Debian has it in the package prometheus")
    faults = FaultScript(tmp_path)
    deaths = [faults.at(FaultPoint.BEFORE_PERSIST) for _ in range(MOST_DEATHS)]
    with contextlib.ExitStack() as stack:
        fleet = Fleet(
            tmp_path,
            *("--learners", "2", "--global-steps", "0", "--pace", "0.2"),
            *("--evaluate-every", "100000"),
            settings=micro() + "restart_wait_s = 0.5\nmax_restarts = 1000\n",
            standby=True,
            faults=faults,
        )
        stack.callback(fleet.close)
        fleet.wait_for_rounds(3)
        prometheus = Prometheus(stack, tmp_path, fleet.state().pages)
        merging = 'diloco_health{state=~"healthy|degraded"} and on (job) diloco_global_step > 30'
        fleet.wait_until(lambda: prometheus.labels(merging, "state"), "a scrape of the leader")
        assert not prometheus.labels('ALERTS{severity="critical", alertstate="firing"}', "severity")

        for death in deaths:
            faults.arm(death)
        fleet.wait_until(lambda: "DilocoFrequentTerms" in prometheus.firing(), "frequent terms")
        fleet.wait_until(lambda: "DilocoRunStalled" in prometheus.firing(), "the stall")
        assert not prometheus.labels('max_over_time(diloco_health{state="healthy"}[1m])', "state")
        reasons = prometheus.labels('max_over_time(diloco_health{state="stalled"}[2m])', "reason")
        assert reasons & {"restarts", "no_leader"}
