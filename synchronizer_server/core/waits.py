"""Describes the core's current waits for the log, the status page and the metrics."""

import math
from dataclasses import dataclass
from typing import Final

from synchronizer_server.core.effects import WaitChanged
from synchronizer_server.core.rounds import Round, RoundState
from synchronizer_server.core.scheduler import Scheduler
from synchronizer_server.core.snapshots import Snapshots
from synchronizer_server.core.state import CoreState

_REASONS: Final = {
    RoundState.COLLECTING: "quorum",
    RoundState.SUSPENDED: "earlier_round",
    RoundState.GRACE: "grace",
    RoundState.PULLING: "pulling",
    RoundState.MERGING: "merging",
    RoundState.MERGED: "persist",
    RoundState.PERSISTING: "persist",
}
_SNAPSHOT: Final = "snapshot"
_CLAIMS: Final = "claims"
_SHARDS: Final = "shards"
_NO_ROUND: Final = -1
_SHORTEST_PATIENCE_S: Final = 1.0
_NEVER_LOGGED: Final = frozenset({"pace", "in_flight"})
"""Wait reasons that are never logged: they are by design, or an earlier round explains them."""


@dataclass(frozen=True, slots=True)
class Waiting:
    """One wait.

    Attributes:
        subject: the thing that is waiting, such as ``round 17``.
        reason: stable code for the cause.
        detail: human-readable cause, with names and numbers.
    """

    subject: str
    reason: str
    detail: str


WaitKey = tuple[int, str]
"""Global step of the round that waits (0: the seed, -1: no round), and the reason."""


@dataclass(frozen=True, slots=True)
class Waits:
    """Derives the current waits from the state. Descriptions are built only on request."""

    state: CoreState
    scheduler: Scheduler
    snapshots: Snapshots

    def keys(self, now: float) -> list[WaitKey]:
        """Returns all waits at ``now``; empty if the run is complete."""
        state = self.state
        if state.complete:
            return []
        found = self._merging_keys(now)
        if state.data is not None and now < state.claims_until:
            found.append((_NO_ROUND, _CLAIMS))
        return found

    def _merging_keys(self, now: float) -> list[WaitKey]:
        state = self.state
        if not state.seeded:
            return [(0, self._seed_reason())]
        found = [(r.global_step, self._round_reason(r)) for r in state.rounds]
        blocked = self.scheduler.why_not_open(now)
        if blocked is not None and blocked not in {"collecting", "complete"}:
            found.append((state.last_opened + 1, blocked))
        if state.is_all_merged and all(round_.collecting for round_ in state.rounds):
            found = []  # The round after the last is open only in case the scripts go on.
        if self.snapshots.pending is not None:
            found.append((self.snapshots.pending.global_step, _SNAPSHOT))
        return found

    def describe(self, key: WaitKey, now: float) -> Waiting:
        """Describes one of `keys`."""
        global_step, reason = key
        if reason == _SNAPSHOT:
            return Waiting(subject_of(key), reason, self._snapshot_detail())
        if reason == _SHARDS:
            return Waiting(subject_of(key), reason, self.state.shards_problem)
        if reason == _CLAIMS:
            detail = f"waiting until {claimants_text(self.state)} reclaimed earlier data leases"
            return Waiting(subject_of(key), reason, detail)
        if global_step == 0:
            return Waiting("seed", reason, self._seed_detail(reason))
        round_ = self.state.round(global_step)
        detail = (
            self._opening_detail(reason, now) if round_ is None else self._detail(round_, reason)
        )
        return Waiting(subject_of(key), reason, detail)

    def _snapshot_detail(self) -> str:
        pending = self.snapshots.pending
        if pending is None or pending.keeping:
            return "the manifest is being written"
        return "waiting for the checkpoints of " + ", ".join(sorted(pending.awaited))

    def _seed_reason(self) -> str:
        if self.state.shards_problem:
            return _SHARDS
        if self.state.seed_persisting:
            return self.state.held[0] or "persist"
        if self.state.seed_forbidden:
            return "store_lost"
        return "learners" if self.state.seeder is None else "seeder"

    def _seed_detail(self, reason: str) -> str:
        state = self.state
        if reason == state.held[0]:
            return state.held[1]
        if reason == "persist":
            if state.seed_retry_at is not None:
                return "writing to the store failed; retrying"
            return "the initial weights are being persisted"
        if reason == "store_lost":
            return (
                f"{state.seed_forbidden} holds merged versions of this run, and the store is "
                "empty: restart the synchronizer with the run's store"
            )
        if state.seeder is None:
            return "waiting for a learner to upload the initial weights"
        done = len(state.seeded_fragments)
        total = state.num_fragments
        return f"{state.seeder[0]} is uploading the initial weights ({done}/{total})"

    def _round_reason(self, round_: Round) -> str:
        if self.state.shards_problem and round_ is self.state.rounds[0]:
            return _SHARDS
        if round_ is not self.state.rounds[0] and round_.state is RoundState.MERGED:
            return "earlier_round"
        if self.state.held[0] and round_.state is RoundState.PERSISTING:
            return self.state.held[0]
        if round_.startup and round_.state is RoundState.GRACE:
            return "startup"
        return _REASONS[round_.state]

    def _detail(self, round_: Round, reason: str) -> str:
        if reason == "quorum":
            return self._quorum_detail(round_)
        if reason in {"grace", "startup"}:
            return self._grace_detail(round_)
        if reason == "pulling":
            names = [
                f"{name} (waiting for {x.held_for})" if x.held_for else name
                for name, x in sorted(round_.pending.items())
            ]
            return "waiting for pushes from " + ", ".join(names)
        if reason == self.state.held[0]:
            return self.state.held[1]
        if reason == "merging":
            return "the outer step is being computed"
        if reason == "earlier_round":
            first = self.state.rounds[0].global_step
            what = "collects" if round_.state is RoundState.SUSPENDED else "commits"
            return f"round {first} {what} first"
        if round_.state is RoundState.MERGED:
            return "writing to the store failed; retrying"
        return "the record is being persisted"

    def _grace_detail(self, round_: Round) -> str:
        names = [x.learner_id for x in self.scheduler.absent(round_) if x.stepped or round_.startup]
        missing = self.scheduler.missing_at_start(round_)
        if missing:
            names.append(self._missing_text(missing))
        return f"waiting for {', '.join(names)}, at most {round_.grace_s:.2f} s"

    def _missing_text(self, missing: int) -> str:
        if self.state.knows_members:
            names = sorted(x.learner_id for x in self.state.roster.expected())
            return ", ".join(names) + " (live under the previous leader, not back yet)"
        return f"{missing} more of the planned learners"

    def _quorum_detail(self, round_: Round) -> str:
        candidates = self.scheduler.candidates(round_)
        have = len(round_.accepted) + len(candidates)
        absent = [x.learner_id for x in self.scheduler.absent(round_)]
        if len(candidates) >= self.state.quorum and not any(x.fresh for x in candidates):
            return "waiting for any learner to finish a step"
        # `WaitLog` logs whenever this text changes, so it must show every count and name.
        counts = f"quorum {self.state.quorum}" + (f", {have} ready" if have else "")
        parts = [f"waiting for {_awaited_text(absent, self.state.quorum - have)} ({counts})"]
        if have + len(absent) < self.state.quorum:
            # Named only where the quorum cannot be met without them.
            out = [
                f"{x.learner_id} ({x.state})"
                for x in sorted(self.state.roster, key=lambda x: x.learner_id)
                if not x.live and x.learner_id not in round_.accepted
            ]
            num_never = self.state.quorum - sum(1 for _ in self.state.roster)
            if num_never > 0:
                out.append(f"{num_never} more that never joined")
            left_out = [x.learner_id for x in self.state.roster.live() if x.quarantine]
            if out:
                parts.append("not live: " + ", ".join(out))
            if left_out:
                parts.append("in quarantine: " + ", ".join(left_out))
        return "; ".join(parts)

    def _opening_detail(self, reason: str, now: float) -> str:
        state = self.state
        if reason == "in_flight":
            return f"{len(state.rounds)} rounds are in flight, overlap allows no more"
        if reason == "pace":
            return f"opens in {state.opens_at - now:.2f} s"
        return "the synchronizer is draining, so no new round opens"


def _awaited_text(names: list[str], num_needed: int) -> str:
    """Describes the steps that a quorum lacks: ``num_needed`` of them, from these learners."""
    if not names:
        return "more learners"
    if 1 < num_needed < len(names):
        return f"{num_needed} of {', '.join(names)} to finish a step"
    conjunction = " or " if num_needed <= 1 else " and "
    listed = conjunction.join(filter(None, [", ".join(names[:-1]), names[-1]]))
    return f"{listed} to finish a step"


def claimants_text(state: CoreState) -> str:
    """Names the learners that may still claim data leases, followed by "has" or "have"."""
    if not state.claimants:
        return "the previous term's learners have"
    return ", ".join(sorted(state.claimants)) + (" has" if len(state.claimants) == 1 else " have")


def subject_of(key: WaitKey) -> str:
    """Names the thing that is waiting."""
    global_step, reason = key
    if reason == _CLAIMS:
        return "data"
    if reason == _SNAPSHOT:
        return f"snapshot {global_step}"
    return f"round {global_step}" if global_step else "seed"


class WaitLog:
    """Emits `WaitChanged` once per change, and only for long waits.

    A healthy fleet waits for quorums, grace windows and pushes many times a second. A wait is
    logged only after it has lasted both 4 tau steps and one second.
    """

    def __init__(self, waits: Waits) -> None:
        self._waits = waits
        self._since: dict[WaitKey, float] = {}
        self._logged: dict[int, str] = {}
        self._subjects: dict[int, str] = {}

    @property
    def has_logged_quorum_wait(self) -> bool:
        """True if a logged wait is for a quorum, so that any report may change its text."""
        return bool(self._logged) and any((t, "quorum") in self._since for t in self._logged)

    def observe(self, now: float) -> list[WaitChanged]:
        """Returns the changes to log."""
        before = self._since
        patience_s = self._patience_s()
        self._since = {}
        changes: list[WaitChanged] = []
        for key in self._waits.keys(now):
            since = self._since[key] = before.get(key, now)
            if now < since + patience_s or key[1] in _NEVER_LOGGED:
                continue
            if self._logged.get(key[0]) == key[1]:
                continue
            wait = self._waits.describe(key, now)
            # The details of "startup" and "seeder" change constantly, so only a new reason is
            # logged. For a quorum, a change in the missing learners is logged too.
            news = wait.detail if wait.reason == "quorum" else wait.reason
            if self._logged.get(key[0]) != news:
                self._logged[key[0]] = news
                self._subjects[key[0]] = wait.subject
                changes.append(
                    WaitChanged(subject=wait.subject, reason=wait.reason, detail=wait.detail)
                )
        return self._ended() + changes if self._logged else changes

    def _ended(self) -> list[WaitChanged]:
        waiting = {global_step for global_step, _ in self._since}
        ended = [global_step for global_step in self._logged if global_step not in waiting]
        for global_step in ended:
            del self._logged[global_step]
        return [
            WaitChanged(subject=self._subjects.pop(t), reason="", detail="no longer waiting")
            for t in ended
        ]

    def current(self, now: float) -> list[tuple[Waiting, float]]:
        """Returns every current wait with its duration in seconds."""
        return [
            (self._waits.describe(key, now), now - self._since.get(key, now))
            for key in self._waits.keys(now)
        ]

    def next_at(self, now: float) -> float | None:
        """When the next wait becomes long enough to log; None if none will."""
        patience_s = self._patience_s()
        first = math.inf
        for (_, reason), since in self._since.items():
            if now < since + patience_s < first and reason not in _NEVER_LOGGED:
                first = since + patience_s
        return first if first < math.inf else None

    def first_news_at(self, now: float) -> float:
        """Like `next_at`, but includes unlogged waits that are overdue at the current pace."""
        patience_s = self._patience_s()
        first = math.inf
        for (global_step, reason), since in self._since.items():
            at = since + patience_s
            if reason not in _NEVER_LOGGED and (
                now < at or self._logged.get(global_step) != reason
            ):
                first = min(first, at)
        return first

    def _patience_s(self) -> float:
        state = self._waits.state
        return max(4 * state.settings.overlap * (state.pace.step_s or 0.0), _SHORTEST_PATIENCE_S)
