"""Reads a synchronizer's metrics as Prometheus does."""

from prometheus_client.parser import text_string_to_metric_families

from decoupled_diloco.v1 import admin_pb2
from synchronizer_server.http.metrics import Metrics
from synchronizer_server.leader.status import status_message
from tests.support.synchronizer.fake_learner import LoopbackLeader, make_settings
from tests.support.synchronizer.fake_node import FakeNode

ALONE = make_settings(num_learners=1)

Values = dict[tuple[str, frozenset[tuple[str, str]]], float]


def scraped(shown: Metrics) -> Values:
    """What Prometheus would read, by name and labels."""
    body = shown.collect()()
    return {
        (sample.name, frozenset(sample.labels.items())): sample.value
        for family in text_string_to_metric_families(body.decode())
        for sample in family.samples
    }


def metrics_of(fleet: LoopbackLeader) -> Metrics:
    node = FakeNode(status=lambda: status_message(fleet.engine), engine=lambda: fleet.engine)
    return Metrics(node, "run")


class Scrape:
    """One scrape: ``scrape("name", label=value)`` is a value, None where there is none."""

    def __init__(
        self, fleet: LoopbackLeader, status: admin_pb2.GetStatusResponse | None = None
    ) -> None:
        shown = metrics_of(fleet)
        if status is not None:
            shown = Metrics(FakeNode(status=lambda: status, engine=lambda: fleet.engine), "run")
        self.values = scraped(shown)

    def __call__(self, name: str, **labels: str) -> float | None:
        return self.values.get((name, frozenset(labels.items())))

    def labels(self, name: str, label: str) -> set[str]:
        return {dict(labels).get(label) for found, labels in self.values if found == name}
