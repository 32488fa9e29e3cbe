"""What the processes of a fleet that others have started are called in scenarios: its learners
``learner-0`` and so on, whatever id they have in the run, its synchronizers ``synchronizer-0`` and
so on.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Final, NamedTuple

from diloco_fleet.chaos.sample import Sample
from diloco_fleet.report.records import RunMetrics, parse_metrics

ROLES: Final = ("learner", "synchronizer", "redis", "evaluator")
"""Roles of processes that can be struck."""


class Place(NamedTuple):
    """Where a process belongs, also one that is made anew.

    Attributes:
        role: one of `ROLES`, or another one, which is nobody's.
        service: what starts it.
        number: which of those that it starts.
    """

    role: str
    service: str
    number: int


def name_places(places: Iterable[Place]) -> dict[str, Place]:
    """Names places, in the order of service and number within a role."""
    by_role: dict[str, list[Place]] = {role: [] for role in ROLES}
    for place in sorted(places, key=_order):
        if place.role in by_role:
            by_role[place.role].append(place)
    named: dict[str, Place] = {}
    for role, of_role in by_role.items():
        alone = len(of_role) == 1 and role != "learner"
        named |= {
            (role if alone else f"{role}-{index}"): place for index, place in enumerate(of_role)
        }
    return named


def _order(place: Place) -> tuple[bool, str, int]:
    # Of two synchronizers the one whose service is called like its role is the first.
    return (place.service != place.role, place.service, place.number)


def with_names(sample: Sample, ids: Mapping[str, str]) -> Sample:
    """Returns a sample with learners under their names here; others are left out.

    Args:
        sample: with learners by their ids in the run.
        ids: names by id.
    """
    named = {ids[x]: seen for x, seen in sample.learners.items() if x in ids}
    return replace(sample, learners=named)


def parse_named(texts: Mapping[str, str], ids: Mapping[str, str]) -> RunMetrics:
    """Parses metrics, with learners under their names here.

    Args:
        texts: content by who wrote it: learners by their ids in the run.
        ids: names by id.
    """
    metrics = parse_metrics({ids.get(writer, writer): text for writer, text in texts.items()})
    rounds = tuple(
        replace(
            entry,
            contributors=tuple(ids.get(x, x) for x in entry.contributors),
            live=tuple(ids.get(x, x) for x in entry.live),
        )
        for entry in metrics.rounds
    )
    return replace(metrics, rounds=rounds)
