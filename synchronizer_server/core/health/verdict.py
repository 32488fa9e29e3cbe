"""Judges whether the run merges, and names the cause if it does not.

The terminal, the status page and the metrics all show this verdict. It decides nothing else.

Only a published round of this term earns `State.HEALTHY`. A cause that rules merging out, such as a
failing store, ends it at once. Any other wait ends it once the oldest round is late by the fleet's
own pace, so neither long steps nor long rounds count as a stall.
"""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final, NamedTuple

from decoupled_diloco.errors import Reason
from decoupled_diloco.layout import Layout
from synchronizer_server.core.effects import Waiting
from synchronizer_server.core.election import TERM_GAP
from synchronizer_server.core.roster import Learner
from synchronizer_server.core.state import CoreState

PATIENCE_S: Final = 10.0
"""No shorter wait is a stall, however fast the fleet is."""

STORE_HANGS: Final = "store_hangs"

_USUAL_ROUNDS: Final = 4.0
"""A round is late once it has taken this many times a step and a usual commit."""

_MISSED_HEARTBEATS: Final = 5
_FRUITLESS_TERMS: Final = 2
"""One term without a round may be a failed election. This many in a row are a crash loop."""

_WAITS_FOR_STEPS: Final = frozenset({"quorum", "grace", "startup"})
_BESIDE_MERGING: Final = frozenset({"snapshot", "claims"})
_MAX_DETAIL_CHARS: Final = 300
_EXPLAINED: Final[dict[str, str]] = {
    Reason.OUT_OF_MEMORY_BUDGET: "its earlier pushes are stuck; check its link and the MTU"
}

_SHORTEST_HANG_S: Final = 10.0
_SLOWEST_BYTES_PER_S: Final = 10e6
_BYTES_PER_PARAMETER: Final = 12
"""The published copy, the outer momentum and the residual, in fp32."""


class State(StrEnum):
    """The states of a verdict. Like the reasons, they are never renamed."""

    HEALTHY = "healthy"
    DEGRADED = "degraded"
    STARTING = "starting"
    STALLED = "stalled"
    IDLE = "idle"
    FOLLOWING = "following"


class Verdict(NamedTuple):
    """A state, with the code of its cause and a sentence that names the cause."""

    state: State
    reason: str
    message: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Observed:
    """The facts that the leader has outside its core. Times are in seconds.

    Attributes:
        now: the time of the verdict.
        began_at: when the term began.
        published_at: when its newest round was published; None before the first.
        usual_sync_s: the usual time from a round's pulls to its publication.
        waits: the core's current waits, the oldest round's first.
        store_failure: reason code of the last write to the store; empty if it succeeded.
        store_hang: describes a write that hangs; empty if none does.
        stalled: ids of the live learners that have stopped stepping.
        warnings: reason codes of the open warnings.
        failures: the cause of each learner that has failed, the newest last.
        lacks_standby: True if the leader has peers, and none is in sync.
        lacks_redis: True while Redis does not answer.
        has_ended: True once the term is over.
    """

    now: float
    began_at: float = 0.0
    published_at: float | None = None
    usual_sync_s: float = 0.0
    waits: Sequence[Waiting] = ()
    store_failure: str = ""
    store_hang: str = ""
    stalled: Collection[str] = ()
    warnings: Collection[str] = ()
    failures: Mapping[str, str] = field(default_factory=dict)
    lacks_standby: bool = False
    lacks_redis: bool = False
    has_ended: bool = False


class _Cause(NamedTuple):
    """The reason why no round is published now. A certain one rules merging out while it lasts."""

    reason: str
    text: str
    is_certain: bool = False


def judge_leader(state: CoreState, seen: Observed) -> Verdict:
    """Returns the leader's verdict on its run."""
    verdict = _judge_rounds(state, seen)
    if not seen.failures:
        return verdict
    name, cause = [*seen.failures.items()][-1]
    others = f" and {len(seen.failures) - 1} more" if len(seen.failures) > 1 else ""
    text = f"{name}{others} failed ({_shortened(cause)})"
    if verdict.reason in {"no_learners", "quorum", "learners_left"}:
        return Verdict(State.STALLED, "learners_failed", f"{text}; {verdict.message}")
    return verdict._replace(message=f"{verdict.message}; {text}")


def _judge_rounds(state: CoreState, seen: Observed) -> Verdict:
    if state.finished or state.have_passes_ended(seen.now):
        return Verdict(State.IDLE, "complete", _describe_end(state))
    if (cause := _store_cause(state, seen)) is not None:
        return _stalled(state, seen, cause)
    if state.draining or seen.has_ended:
        return Verdict(State.IDLE, "stopping", "this synchronizer is ending its term")
    if state.seeded and not state.settings.has_end and _have_all_left(state):
        return Verdict(State.IDLE, "learners_left", "every learner has left the run")
    cause = _cause(state, seen)
    if seen.published_at is None:
        return _judge_new_term(state, seen, cause)
    if cause.reason == "steps" and state.pace.step_s is None and not seen.stalled:
        return Verdict(State.STARTING, cause.reason, cause.text)  # One step gives no step time.
    # The planned pause between two rounds does not count.
    since = max(state.rounds[0].opened_at, seen.published_at) if state.rounds else seen.now
    if cause.is_certain or seen.now - since > _patience_s(state, seen):
        return _stalled(state, seen, cause)
    return _judge_merging_run(state, seen)


def judge_store(hang: str, failure: str) -> Verdict | None:
    """Returns the verdict on a store that hangs or fails, in any role. See `Observed`."""
    if hang:
        return Verdict(State.STALLED, STORE_HANGS, hang)
    if failure:
        return Verdict(State.STALLED, "store_failing", describe_store_failure(failure))
    return None


def describe_store_failure(reason: str) -> str:
    """Names the cause and the remedy, given the reason code of a failed write."""
    remedy = "its volume is full; enlarge it" if reason == Reason.DISK_FULL else "check its disk"
    return f"writes to the store fail with {reason}: {remedy}"


def _stalled(state: CoreState, seen: Observed, cause: _Cause) -> Verdict:
    parts = [cause.text]
    if seen.lacks_redis:
        parts.append("Redis does not answer")
    if seen.published_at is not None:
        parts.append(f"the last round was published {seen.now - seen.published_at:.0f} s ago")
    elif (count := _count_fruitless_terms(state)) >= _FRUITLESS_TERMS:
        parts.append(f"this term and the {count} before it have published no round")
    else:
        parts.append(f"no round since this term began {seen.now - seen.began_at:.0f} s ago")
    return Verdict(State.STALLED, cause.reason, "; ".join(parts))


def _judge_new_term(state: CoreState, seen: Observed, cause: _Cause) -> Verdict:
    if _is_first_round_late(state, seen, cause):
        return _stalled(state, seen, cause)
    if _count_fruitless_terms(state) >= _FRUITLESS_TERMS:
        return _stalled(state, seen, _Cause("restarts", "leaders keep stopping or changing"))
    return Verdict(State.STARTING, cause.reason, cause.text)


def _judge_merging_run(state: CoreState, seen: Observed) -> Verdict:
    """Looks for whatever needs the operator, although rounds are published on time."""
    shown = Counter(_shown_state(x, seen) for x in state.roster)
    live = f"{shown['live']} of {shown.total()} learners live"
    faults = [
        ("learners", f"{count} {name}")
        for name, count in shown.items()
        if name not in {"live", "left", "drained"}
    ]
    if seen.lacks_standby:
        faults.append(("no_standby", "no standby in sync"))
    if seen.lacks_redis:
        faults.append(("no_redis", "Redis does not answer"))
    if seen.warnings:
        faults.append(("warnings", f"warnings: {', '.join(sorted(seen.warnings))}"))
    if not faults:
        return Verdict(State.HEALTHY, "", f"{live}, no open warning")
    return Verdict(State.DEGRADED, faults[0][0], ", ".join([live, *(text for _, text in faults)]))


def _shown_state(learner: Learner, seen: Observed) -> str:
    if learner.learner_id in seen.stalled:
        return "stalled"
    if learner.live and learner.quarantine:
        return "quarantine"
    return "starting" if learner.live and learner.has_never_stepped else str(learner.state)


def _describe_end(state: CoreState) -> str:
    """Says so if learners came too late, as after a changed script was put on a finished run."""
    late = sorted(x.learner_id for x in state.roster if x.is_late)
    if not late:
        return "the run is complete"
    return (
        f"the run is complete, and {_shortened(', '.join(late))} started too late to train. The "
        "model is unchanged; a changed script needs a new run"
    )


# -- the cause -------------------------------------------------------------------------------------


def _store_cause(state: CoreState, seen: Observed) -> _Cause | None:
    if verdict := judge_store(seen.store_hang, seen.store_failure):
        return _Cause(verdict.reason, verdict.message)
    if state.seed_forbidden and not state.seeded:
        return next((_waits_for(x) for x in seen.waits if x.reason == "store_lost"), None)
    return None


def _cause(state: CoreState, seen: Observed) -> _Cause:
    """Returns the first cause in the chain. A quorum also lacks if the leader hears no learner."""
    if state.shards_problem:
        return _Cause("shards", f"merging waits for shards: {state.shards_problem}", True)
    if silence := _describe_silence(state, seen.now):
        return _Cause("no_learners", silence, True)
    wait = next((x for x in seen.waits if x.reason not in _BESIDE_MERGING), None)
    if state.seeded and len(state.roster.taking_part()) < state.quorum:
        return _Cause("quorum", f"merging waits for quorum: {_describe_absences(state)}", True)
    if wait is None and state.is_all_merged:
        return _Cause("steps", "every script has left its loop, and none has ended or trained on")
    if wait is None:
        return _Cause("pace", "the next round is about to open")
    if wait.reason in {*_WAITS_FOR_STEPS, "pulling"} and (failed := _describe_failed_pushes(state)):
        return _Cause("pushes_failing", failed)
    if wait.reason not in _WAITS_FOR_STEPS:
        return _waits_for(wait)
    claims = next((x for x in seen.waits if x.reason == "claims"), None)
    return _Cause("steps", _shortened(wait.detail)) if claims is None else _waits_for(claims)


def _waits_for(wait: Waiting) -> _Cause:
    return _Cause(wait.reason, f"{wait.subject}: {_shortened(wait.detail)}")


def _have_all_left(state: CoreState) -> bool:
    return len(state.roster) > 0 and all(x.state.has_left for x in state.roster)


def _describe_silence(state: CoreState, now: float) -> str:
    """Says that no learner is heard, which may be known before their heartbeats time out."""
    if not state.roster:
        return "no learner has joined yet"
    if _have_all_left(state):
        return "every learner has left before the run's end"
    limit_s = max(_MISSED_HEARTBEATS * state.settings.heartbeat_interval_s, PATIENCE_S)
    if any(now - x.last_seen_at < limit_s for x in state.roster.live()):
        return ""
    return "the leader hears from no learner: they are down, or cannot reach it"


def _describe_absences(state: CoreState) -> str:
    text = f"it needs {state.quorum} learners, and has {len(state.roster.taking_part())}"
    absent = sorted(
        f"{x.learner_id} ({'in quarantine' if x.live else x.state})"
        for x in state.roster
        if not x.takes_part
    )
    return _shortened(f"{text}, without {', '.join(absent)}") if absent else text


def _describe_failed_pushes(state: CoreState) -> str:
    """Names the learners whose pushes the oldest round has rejected, if it lacks its quorum."""
    if not state.rounds or len(state.rounds[0].accepted) >= state.quorum:
        return ""
    oldest = state.rounds[0]
    names = {*oldest.dropped, *(name for name, x in oldest.pending.items() if x.is_pulled_again)}
    failed = sorted(
        f"{x.learner_id} ({_EXPLAINED.get(x.last_reason, x.last_reason)})"
        for x in state.roster.taking_part()
        if x.learner_id in names
    )
    text = f"round {oldest.global_step} gets no usable push from {', '.join(failed)}"
    return _shortened(text) if failed else ""


def _shortened(text: str) -> str:
    """Cuts a text that may list thousands of learners."""
    return text if len(text) <= _MAX_DETAIL_CHARS else f"{text[:_MAX_DETAIL_CHARS]}..."


# -- lateness --------------------------------------------------------------------------------------


def _is_first_round_late(state: CoreState, seen: Observed, cause: _Cause) -> bool:
    """Whether the oldest round is late, in a term that has not measured its rounds yet."""
    if not state.seeded or not state.roster:
        return False
    if cause.reason == "steps":
        return bool(seen.stalled)  # A first step may compile the model.
    since = seen.began_at
    limit_s = _patience_s(state, seen)
    oldest = state.rounds[0] if state.rounds else None
    if oldest is not None and oldest.quorum_at is not None and not cause.is_certain:
        since = oldest.opened_at + oldest.quorum_s + oldest.grace_s
        limit_s = max(limit_s, state.settings.push_timeout_s)
    elif not state.committed:
        limit_s = max(limit_s, state.settings.startup_wait_s)
    return seen.now - since > limit_s


def _patience_s(state: CoreState, seen: Observed) -> float:
    """How long a round may take. It needs a step of the slowest learner in its quorum."""
    steps_s = sorted(x.step_s for x in state.roster.taking_part() if x.step_s is not None)
    step_s = max([state.pace.step_s or 0.0, *steps_s[: state.quorum]])
    return max(PATIENCE_S, _USUAL_ROUNDS * (step_s + seen.usual_sync_s))


def _count_fruitless_terms(state: CoreState) -> int:
    """Counts the terms between this one and the last that committed a round or was restored."""
    if not state.committed_term:
        return 0
    count = state.term - max(state.committed_term, state.account.restored_term) - 1
    return count if count < TERM_GAP - 1 else 0  # A forced promotion skips terms.


def write_limit_s(layout: Layout | None, *, is_whole_model: bool) -> float:
    """Returns the time after which one write to a store hangs, in seconds.

    Args:
        layout: the run's layout; None if the store holds no tensors, as with shards.
        is_whole_model: True if the write may hold every fragment, instead of only one.
    """
    sizes = [0] if layout is None else [x.num_elements for x in layout.fragments]
    num_bytes = _BYTES_PER_PARAMETER * (sum(sizes) if is_whole_model else max(sizes))
    return _SHORTEST_HANG_S + num_bytes / _SLOWEST_BYTES_PER_S


def describe_hang(waited_s: float, limit_s: float) -> str:
    """Describes a write that has outlasted its limit; empty for any other."""
    if waited_s <= limit_s:
        return ""
    return f"the store hangs: its disk has not finished a write for {waited_s:.0f} s"
