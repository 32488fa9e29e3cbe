"""Samples of a fleet's state, and the progress between them. Pure."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Final

ALL_ENDED: Final = "no learner runs any more; is the run complete?"
"""Why a fleet of containers or pods has ended."""

_AWAY: Final = ("disconnected", "gone", "left")


@dataclass(frozen=True, slots=True, kw_only=True)
class LearnerSeen:
    """The leader's view of a learner.

    Attributes:
        state: joined, live, expected, disconnected, gone, left or drained.
        incarnation: term and number of its incarnation.
        accepted: contributions that this leader has accepted.
        silent_s: seconds since the leader last received a message from it.
    """

    state: str
    incarnation: tuple[int, int]
    accepted: int
    silent_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Sample:
    """A fleet at one moment.

    Attributes:
        at_s: time of the sample on the runner's monotonic clock, in seconds.
        running: names of the running processes.
        leader: the leader's name; None if no synchronizer answers as leader.
        term: the leader's term.
        global_step: last committed global step.
        in_sync: whether a failover now would lose nothing.
        lease_held: whether the leader holds the leader lease.
        num_shards: the shards that are connected to their synchronizer, over all synchronizers.
        num_relays: the relays that serve, or are ready to.
        learners: the leader's view of each learner.
        restarts: restarts per process.
        triggered: the process that triggered each fault point, by injection number.
        ended: why the fleet has ended; empty while it runs.
        nodes: the node of each process; empty outside Kubernetes.
    """

    at_s: float
    running: frozenset[str]
    leader: str | None = None
    term: int = 0
    global_step: int = 0
    in_sync: bool = False
    lease_held: bool = False
    num_shards: int = 0
    num_relays: int = 0
    learners: Mapping[str, LearnerSeen] = field(default_factory=dict)
    restarts: Mapping[str, int] = field(default_factory=dict)
    triggered: Mapping[int, str] = field(default_factory=dict)
    ended: str = ""
    nodes: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class FleetProgress:
    """The fleet's progress since the first sample.

    Attributes:
        sample: the newest sample.
        merged_at_s: when the global step last advanced.
        merges: global steps observed.
        contributions: contributions observed per learner.
        incarnations: newest incarnation observed per learner.
        events: the `scenario.Event` values that the newest sample triggered.
        led: whether a leader has been observed.
    """

    sample: Sample
    merged_at_s: float
    merges: int = 0
    contributions: Mapping[str, int] = field(default_factory=dict)
    incarnations: Mapping[str, tuple[int, int]] = field(default_factory=dict)
    events: frozenset[str] = frozenset()
    led: bool = False


def begin(sample: Sample) -> FleetProgress:
    """Returns the progress at the first sample."""
    incarnations = {name: seen.incarnation for name, seen in sample.learners.items()}
    led = sample.leader is not None
    return FleetProgress(sample=sample, merged_at_s=sample.at_s, incarnations=incarnations, led=led)


def advance(before: FleetProgress, sample: Sample) -> FleetProgress:
    """Adds a sample to the progress. Counting starts with the first sample that has a leader.

    A sample without a leader leaves the known state of the learners unchanged.
    """
    old = before.sample
    if sample.leader is None:
        known = replace(sample, term=old.term, global_step=old.global_step, learners=old.learners)
        return replace(before, sample=known, events=frozenset())
    if not before.led:
        # The leader's counts from before the first sample are not progress.
        return begin(sample)
    new_term = sample.term != old.term
    rose = sample.global_step > old.global_step
    contributions = dict(before.contributions)
    incarnations = dict(before.incarnations)
    events = {"leader-change"} if sample.term > old.term > 0 else set()
    for name, seen in sample.learners.items():
        last = old.learners.get(name)
        if last is not None and seen.state in _AWAY and last.state not in _AWAY:
            events.add("learner-gone")
        if last is not None and seen.state == "live" and last.state != "live":
            events.add("learner-back")
        # Each leader counts only the contributions that it accepted itself.
        since = 0 if new_term or last is None else last.accepted
        gained = seen.accepted - since if seen.accepted >= since else seen.accepted
        contributions[name] = contributions.get(name, 0) + gained
        incarnations[name] = max(incarnations.get(name, seen.incarnation), seen.incarnation)
    return FleetProgress(
        sample=sample,
        merged_at_s=sample.at_s if rose else before.merged_at_s,
        merges=before.merges + max(sample.global_step - old.global_step, 0),
        contributions=contributions,
        incarnations=incarnations,
        events=frozenset(events),
        led=True,
    )
