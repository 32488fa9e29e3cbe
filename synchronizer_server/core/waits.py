"""Describes the core's current waits for the log, the status page and the metrics."""

import math
from typing import Final

from synchronizer_server.core.effects import WaitChanged, Waiting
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
_RETRYING: Final = "writing to the store failed; retrying"
_FIXED_DETAILS: Final = {
    "learners": "waiting for a learner to upload the initial weights",
    "merging": "the outer step is being computed",
    "draining": "the synchronizer is draining, so no new round opens",
}
_NEVER_LOGGED: Final = frozenset({"pace", "in_flight"})
"""Wait reasons that are never logged: they are by design, or an earlier round explains them."""


WaitKey = tuple[int, str]
"""Global step of the round that waits (0: the seed, -1: no round), and the reason."""


class Waits:
    """Derives the current waits from the state. Descriptions are built only on request.

    It emits `WaitChanged` once per change, and only for long waits. A healthy fleet waits for
    quorums, grace windows and pushes many times a second. A wait is logged only after it has lasted
    both 4 tau steps and one second.
    """

    def __init__(self, state: CoreState, scheduler: Scheduler, snapshots: Snapshots) -> None:
        self.state = state
        self.scheduler = scheduler
        self.snapshots = snapshots
        self._since: dict[WaitKey, float] = {}
        self._logged: dict[int, Waiting] = {}

    def current(self, now: float) -> list[tuple[Waiting, float]]:
        """Returns every current wait with its duration in seconds."""
        return [(self._describe(x, now), now - self._since.get(x, now)) for x in self._keys(now)]

    # -- the log -----------------------------------------------------------------------------------

    @property
    def has_logged_quorum_wait(self) -> bool:
        """True if a logged wait is for a quorum, so that any report may change its text."""
        return bool(self._logged) and any((t, "quorum") in self._since for t in self._logged)

    def log_changes(self, now: float) -> None:
        """Emits the end of each logged wait that is over, and then the new long waits."""
        effects = self.state.effects
        self._since = {key: self._since.get(key, now) for key in self._keys(now)}
        for global_step in list(self._logged):
            if all(global_step != waiting for waiting, _ in self._since):
                subject = self._logged.pop(global_step).subject
                effects.append(WaitChanged(subject, "", "no longer waiting"))
        for key, at in self._long_at():
            if now < at or self._is_logged(key):
                continue
            if (wait := self._describe(key, now)) != self._logged.get(key[0]):
                self._logged[key[0]] = wait
                effects.append(WaitChanged(wait.subject, wait.reason, wait.detail))

    def next_at(self, now: float) -> float | None:
        """When the next wait becomes long enough to log; None if none will."""
        return min([at for _, at in self._long_at() if now < at], default=None)

    def first_news_at(self, now: float) -> float:
        """Like `next_at`, but includes unlogged waits that are overdue at the current pace."""
        times = [at for key, at in self._long_at() if now < at or not self._is_logged(key)]
        return min(times, default=math.inf)

    def _long_at(self) -> list[tuple[WaitKey, float]]:
        """Returns the waits that may be logged, each with the time from which it is long."""
        steps_s = 4 * self.state.settings.overlap * (self.state.pace.step_s or 0.0)
        patience_s = max(steps_s, _SHORTEST_PATIENCE_S)
        return [(x, at + patience_s) for x, at in self._since.items() if x[1] not in _NEVER_LOGGED]

    def _is_logged(self, key: WaitKey) -> bool:
        # The details of "startup" and "seeder" change constantly, so only a new reason is logged.
        # For a quorum, a change in the missing learners is logged too.
        logged = self._logged.get(key[0])
        return logged is not None and logged.reason == key[1] != "quorum"

    # -- reasons -----------------------------------------------------------------------------------

    def _keys(self, now: float) -> list[WaitKey]:
        """Returns all waits at ``now``; empty if the run is complete."""
        state = self.state
        if state.complete:
            return []
        found = self._merging_keys(now) if state.seeded else [(0, self._seed_reason())]
        if state.data is not None and now < state.claims_until:
            found.append((_NO_ROUND, _CLAIMS))
        return found

    def _merging_keys(self, now: float) -> list[WaitKey]:
        state = self.state
        found = [(r.global_step, self._round_reason(r)) for r in state.rounds]
        blocked = self.scheduler.why_not_open(now)
        if blocked is not None and blocked not in {"collecting", "complete"}:
            found.append((state.last_opened + 1, blocked))
        if state.is_all_merged and all(round_.collecting for round_ in state.rounds):
            found = []  # The round after the last is open only in case the scripts go on.
        if self.snapshots.pending is not None:
            found.append((self.snapshots.pending.global_step, _SNAPSHOT))
        return found

    def _seed_reason(self) -> str:
        if self.state.shards_problem:
            return _SHARDS
        if self.state.seed_persisting:
            return self.state.held[0] or "persist"
        if self.state.seed_forbidden:
            return "store_lost"
        return "learners" if self.state.seeder is None else "seeder"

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

    # -- descriptions ------------------------------------------------------------------------------

    def _describe(self, key: WaitKey, now: float) -> Waiting:
        state = self.state
        global_step, reason = key
        if reason == _CLAIMS:
            detail = f"waiting until {claimants_text(state)} reclaimed earlier data leases"
            return Waiting("data", reason, detail)
        if reason == _SNAPSHOT:
            awaited = sorted(self.snapshots.pending.awaited if self.snapshots.pending else ())
            detail = "waiting for the checkpoints of " + ", ".join(awaited)
            detail = detail if awaited else "the manifest is being written"
            return Waiting(f"snapshot {global_step}", reason, detail)
        known = {**_FIXED_DETAILS, _SHARDS: state.shards_problem, state.held[0]: state.held[1]}
        if reason in known:
            detail = known[reason]
        elif global_step == 0:
            detail = self._seed_detail(reason)
        elif (round_ := state.round(global_step)) is not None:
            detail = self._round_detail(round_, reason)
        elif reason == "in_flight":
            detail = f"{len(state.rounds)} rounds are in flight, overlap allows no more"
        else:
            detail = f"opens in {state.opens_at - now:.2f} s"
        return Waiting(f"round {global_step}" if global_step else "seed", reason, detail)

    def _seed_detail(self, reason: str) -> str:
        state = self.state
        if reason == "persist":
            is_retrying = state.seed_retry_at is not None
            return _RETRYING if is_retrying else "the initial weights are being persisted"
        if state.seeder is None:
            return (
                f"{state.seed_forbidden} holds merged versions of this run, and the store is "
                "empty: restart the synchronizer with the run's store"
            )
        done = f"{len(state.seeded_fragments)}/{state.num_fragments}"
        return f"{state.seeder[0]} is uploading the initial weights ({done})"

    def _round_detail(self, round_: Round, reason: str) -> str:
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
        if reason == "earlier_round":
            what = "collects" if round_.state is RoundState.SUSPENDED else "commits"
            return f"round {self.state.rounds[0].global_step} {what} first"
        return _RETRYING if round_.state is RoundState.MERGED else "the record is being persisted"

    def _grace_detail(self, round_: Round) -> str:
        names = [x.learner_id for x in self.scheduler.absent(round_) if x.stepped or round_.startup]
        num_missing = self.scheduler.missing_at_start(round_)
        if num_missing and self.state.knows_members:
            expected = ", ".join(sorted(x.learner_id for x in self.state.roster.expected()))
            names.append(f"{expected} (live under the previous leader, not back yet)")
        elif num_missing:
            names.append(f"{num_missing} more of the planned learners")
        return f"waiting for {', '.join(names)}, at most {round_.grace_s:.2f} s"

    def _quorum_detail(self, round_: Round) -> str:
        candidates = self.scheduler.candidates(round_)
        have = len(round_.accepted) + len(candidates)
        absent = [x.learner_id for x in self.scheduler.absent(round_)]
        if len(candidates) >= self.state.quorum and not any(x.fresh for x in candidates):
            return "waiting for any learner to finish a step"
        # Every change of this text is logged, so it must show every count and name.
        counts = f"quorum {self.state.quorum}" + (f", {have} ready" if have else "")
        parts = [f"waiting for {_awaited_text(absent, self.state.quorum - have)} ({counts})"]
        if have + len(absent) < self.state.quorum:
            # Named only where the quorum cannot be met without them.
            out = [
                f"{x.learner_id} ({x.state})"
                for x in sorted(self.state.roster, key=lambda x: x.learner_id)
                if not x.live and x.learner_id not in round_.accepted
            ]
            if (num_never := self.state.quorum - len(self.state.roster)) > 0:
                out.append(f"{num_never} more that never joined")
            if out:
                parts.append("not live: " + ", ".join(out))
            if left_out := [x.learner_id for x in self.state.roster.live() if x.quarantine]:
                parts.append("in quarantine: " + ", ".join(left_out))
        return "; ".join(parts)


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
