"""Metric definitions shared by the synchronizer and the learners.

Each process declares a table of metrics and can export only those. Tests check the docs, the
dashboard and the alert rules against the tables.
"""

import functools
import importlib.metadata
import platform
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from prometheus_client import Histogram, Metric

PREFIX: Final = "diloco_"


class Kind(StrEnum):
    """Types of metrics, as Prometheus calls them."""

    COUNTER = "counter"
    GAUGE = "gauge"
    HISTOGRAM = "histogram"
    SUMMARY = "summary"


@dataclass(frozen=True, slots=True, kw_only=True)
class MetricSpec:
    """One metric.

    Attributes:
        name: its name as it is queried, for a counter with ``_total``; of histograms and summaries
            the parts (``_bucket``, ``_sum``, ``_count``) follow it.
        kind: its type.
        text: the help text.
        labels: names of its labels.
    """

    name: str
    kind: Kind
    text: str
    labels: tuple[str, ...] = ()

    def histogram(self, buckets: Sequence[float]) -> Histogram:
        """Creates an unlabelled, unregistered histogram for this metric."""
        assert self.kind is Kind.HISTOGRAM, self.name
        return Histogram(self.name, self.text, buckets=buckets, registry=None)


def counter(name: str, text: str, *labels: str) -> MetricSpec:
    """Declares a metric that only increases and resets when the process restarts."""
    return MetricSpec(name=name, kind=Kind.COUNTER, text=text, labels=labels)


def gauge(name: str, text: str, *labels: str) -> MetricSpec:
    """A metric that goes up and down."""
    return MetricSpec(name=name, kind=Kind.GAUGE, text=text, labels=labels)


BUILD_INFO: Final = gauge(
    "diloco_build_info",
    "Always 1; the labels identify the build.",
    "component",
    "version",
    "python",
)


class Sheet:
    """The values of one scrape.

    Args:
        specs: the metrics that may be set; those without a value are still described.
        **constant: labels with the same value everywhere but on `BUILD_INFO`.
    """

    def __init__(self, specs: Iterable[MetricSpec], **constant: str) -> None:
        self._constant = constant
        self._specs = {spec.name: spec for spec in specs}
        # The format names a counter's family without the ending of its samples.
        self._families = {
            name: Metric(name.removesuffix("_total"), spec.text, spec.kind.value)
            for name, spec in self._specs.items()
        }

    def put(self, name: str, value: float, **labels: str) -> None:
        """Puts the value of a counter or a gauge."""
        self._families[name].add_sample(name, self._labelled(name, labels), float(value))

    def summary(self, name: str, *, count: float, total: float, **labels: str) -> None:
        """Sets the count and sum of a summary."""
        for part, value in (("_count", int(count)), ("_sum", float(total))):
            self._families[name].add_sample(name + part, self._labelled(name, labels), value)

    def histogram(self, name: str, histogram: Histogram) -> None:
        """Puts the state of a histogram."""
        [state] = histogram.collect()
        # The creation timestamps are not useful.
        samples = [x for x in state.samples if not x.name.endswith("_created")]
        self._families[name].samples.extend(samples)

    def build_info(self, component: str) -> None:
        """Sets the build information of this process."""
        labels = {"component": component, "version": version(), "python": platform.python_version()}
        self._families[BUILD_INFO.name].add_sample(BUILD_INFO.name, labels, 1.0)

    def families(self) -> list[Metric]:
        """Everything, in the order of the table."""
        return list(self._families.values())

    def _labelled(self, name: str, labels: dict[str, str]) -> dict[str, str]:
        declared = self._specs[name].labels
        assert labels.keys() == set(declared), f"{name} has labels {declared}"
        return self._constant | labels


@functools.cache
def version() -> str:
    """Version of the installed project; ``unknown`` where it runs from sources alone."""
    try:
        return importlib.metadata.version("decoupled-diloco")
    except importlib.metadata.PackageNotFoundError:
        return "unknown"
