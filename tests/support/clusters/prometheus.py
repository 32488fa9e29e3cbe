"""A real Prometheus in a cluster, configured from the chart's monitors as its operator would be."""

import itertools
import json
import urllib.parse
import urllib.request

from tests.deploy.k8s.cluster import Object, is_ready, wait_for
from tests.support.clusters import images
from tests.support.clusters.local import LocalCluster
from tests.support.clusters.policies import matches

_GROUP = "monitoring.coreos.com"


def define_monitors(cluster: LocalCluster) -> None:
    """Lets the cluster store the operator's resources. Their fields are not validated."""
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    for kind in ("PodMonitor", "ServiceMonitor", "PrometheusRule"):
        plural = f"{kind.lower()}s"
        spec = {
            "group": _GROUP,
            "scope": "Namespaced",
            "names": {"kind": kind, "plural": plural},
            "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
        }
        path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
        definition = {"metadata": {"name": f"{plural}.{_GROUP}"}, "spec": spec}
        cluster.plane.request("POST", path, definition)
    cluster.kubectl("default").run("wait", "--for=condition=Established", "crd", "--all")


def _scrape_job(cluster: LocalCluster, monitor: Object) -> Object:
    """Lists a monitor's targets, because Debian builds Prometheus without Kubernetes discovery."""
    spec, is_pod = monitor["spec"], monitor["kind"] == "PodMonitor"
    [endpoint] = spec["podMetricsEndpoints" if is_pod else "endpoints"]
    found = cluster.plane.items("pods" if is_pod else "endpoints")
    selected = [x for x in found if matches(spec["selector"], x)]
    if is_pod:
        ports = [
            (port["name"], f"{pod['status']['podIP']}:{port['containerPort']}")
            for pod in selected
            for port in pod["spec"]["containers"][0]["ports"]
        ]
    else:
        ports = [
            (port["name"], f"{address['ip']}:{port['port']}")
            for service in selected
            for subset in service["subsets"]
            for address, port in itertools.product(subset["addresses"], subset["ports"])
        ]
    return {
        "job_name": monitor["metadata"]["name"],
        "metrics_path": endpoint["path"],
        "scrape_interval": endpoint["interval"],
        "static_configs": [{"targets": [x for name, x in ports if name == endpoint["port"]]}],
    }


class Prometheus:
    """Starts Prometheus in the namespace `monitoring`, for the monitors and pods that exist now."""

    def __init__(self, cluster: LocalCluster) -> None:
        kubectl = cluster.kubectl("monitoring")
        monitors = kubectl.get("podmonitors,servicemonitors", "--all-namespaces")["items"]
        config = json.dumps({"scrape_configs": [_scrape_job(cluster, x) for x in monitors]})
        kubectl.run("create", "namespace", "monitoring")
        kubectl.run("create", "serviceaccount", "prometheus")
        kubectl.run("create", "configmap", "config", f"--from-literal=prometheus.yml={config}")
        container = {
            "name": "prometheus",
            "image": images.PROMETHEUS,
            "resources": {"requests": {"cpu": "100m"}},
            "readinessProbe": {"httpGet": {"path": "/-/ready", "port": 9090}, "periodSeconds": 2},
            "volumeMounts": [{"name": "config", "mountPath": "/etc/prometheus"}],
        }
        spec = {
            "serviceAccountName": "prometheus",
            "containers": [container],
            "volumes": [{"name": "config", "configMap": {"name": "config"}}],
        }
        pod = {"metadata": {"name": "prometheus"}, "spec": spec}
        cluster.plane.request("POST", "/api/v1/namespaces/monitoring/pods", pod)
        wait_for(lambda: is_ready(kubectl.get("pod", "prometheus")), "Prometheus is ready")
        self.address = kubectl.get("pod", "prometheus")["status"]["podIP"]

    def query(self, expression: str) -> list[float]:
        """Returns the current value of each series of an expression."""
        url = f"http://{self.address}:9090/api/v1/query?query={urllib.parse.quote(expression)}"
        with urllib.request.urlopen(url, timeout=30) as response:
            return [float(x["value"][1]) for x in json.load(response)["data"]["result"]]
