"""Gives the processes of an existing fleet the names that scenarios use.

Learners become ``learner-0``, ``learner-1`` and so on, regardless of their ids in the run.
Synchronizers and relays are numbered in the same way, and shards are named as in ``diloco run``.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from diloco_fleet.chaos.sample import Sample
from diloco_fleet.chaos.targets import LEARNER, RELAY, SHARD
from diloco_fleet.report.records import RunMetrics, parse_metrics
from diloco_fleet.run_files import SYNCHRONIZER, shard_name

ROLES: Final = ("learner", "synchronizer", "redis", "evaluator", SHARD, RELAY)
"""Roles that a fault can target."""

_OF_SITES: Final = (LEARNER, RELAY)


class Slot(NamedTuple):
    """A process's position in the deployment. It stays the same when the process is recreated.

    Attributes:
        role: one of `ROLES`. Other roles are ignored.
        service: the Compose service or Kubernetes workload that starts the process.
        number: the replica index within that service.
        shard_of: for a shard, the Compose service or the pod of its synchronizer.
        cluster: the index of its Kubernetes cluster. Clusters may have workloads of the same name.
    """

    role: str
    service: str
    number: int
    shard_of: str = ""
    cluster: int = 0


def name_slots(slots: Iterable[Slot]) -> dict[str, Slot]:
    """Assigns names, ordered by service and number within each role.

    Learners and relays are ordered by cluster first. Synchronizers keep their order in any cluster.
    """
    by_role: dict[str, list[Slot]] = {role: [] for role in ROLES}
    for slot in sorted(slots, key=_order):
        if slot.role in by_role:
            by_role[slot.role].append(slot)
    named = _name_shards(by_role.pop(SHARD), by_role[SYNCHRONIZER])
    for role, of_role in by_role.items():
        alone = len(of_role) == 1 and role not in _OF_SITES
        for index, slot in enumerate(of_role):
            named[role if alone else f"{role}-{index}"] = slot
    return named


def _name_shards(shards: Sequence[Slot], synchronizers: Sequence[Slot]) -> dict[str, Slot]:
    """Names the shards of each synchronizer. A shard of no known synchronizer is ignored."""
    named: dict[str, Slot] = {}
    for replica, slot in enumerate(synchronizers):
        names = {slot.service, f"{slot.service}-{slot.number}"}
        own = [x for x in shards if x.shard_of in names and x.cluster == slot.cluster]
        named |= {shard_name(replica, index): shard for index, shard in enumerate(own)}
    return named


def _order(slot: Slot) -> tuple[int, bool, str, int, int]:
    # The service that is named after its role sorts first, and shard-10 follows shard-9.
    service = re.sub(r"\d+", lambda digits: digits[0].zfill(20), slot.service)
    cluster = slot.cluster if slot.role in _OF_SITES else 0
    return (cluster, slot.service != slot.role, service, slot.number, slot.cluster)


def with_names(sample: Sample, ids: Mapping[str, str]) -> Sample:
    """Renames the sample's learners by ``ids``, which has names by id. It omits unknown ones."""
    named = {ids[x]: seen for x, seen in sample.learners.items() if x in ids}
    return replace(sample, learners=named)


def parse_named(texts: Mapping[str, str], ids: Mapping[str, str]) -> RunMetrics:
    """Parses journals, given by writer, and renames the learners as `with_names` does."""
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
