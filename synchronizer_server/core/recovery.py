"""Learner recovery: copying inner state from a donor to a recipient (paper 7.2).

The shell relays the bytes, and this module takes each recovery through its `Phase`:

1. CHOOSING: the recipient has asked. It waits here while all possible donors are busy, because a
   donor serves one recipient at a time.
2. ASKED: the donor copies its state, at a step at which it has the recipient's versions.
3. SENDING: the bytes pass from the donor to the recipient.
4. DELIVERING: the donor has sent everything and is free. The recovery ends when the recipient has
   read the rest.

A recovery may take any time, and is late only when it stops making progress. If the donor is at
fault, the recovery returns to CHOOSING, for up to `MAX_DONORS`. If the recipient is, it ends.

Behind a relay, only a site's first learner fetches the state over the site's link. The others wait,
and then recover from that learner.
"""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

from decoupled_diloco.errors import Reason
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core import events as ev
from synchronizer_server.core.effects import AskDonor, DropDonor, EndRecovery, Waiting
from synchronizer_server.core.roster import Learner
from synchronizer_server.core.state import CoreState

MAX_DONORS: Final = 3
"""Maximum number of donors tried for one recovery."""


class Phase(StrEnum):
    """The phase of a recovery. The values double as wait reasons."""

    CHOOSING = "donor"
    ASKED = "donor_copy"
    SENDING = "transfer"
    DELIVERING = "delivery"


@dataclass(slots=True, kw_only=True)
class Recovery:
    """One recovery in progress.

    Attributes:
        request: names the recipient, the versions that the donor must have too, and the site in
            which a donor is preferred.
        began_at: start time, seconds.
        phase: its current phase.
        donor: id and incarnation of the current donor.
        tried: ids of all donors asked so far.
        neighbour: while it has no donor, the learner of its site that is about to become one.
        asked_at: when the current donor was asked, seconds.
        due_at: deadline for the next progress, seconds.
        is_blocked: True while the bytes wait for the recipient.
        is_copying: True once the current donor has started to copy.
    """

    request: ev.RecoveryAsked
    began_at: float
    phase: Phase = Phase.CHOOSING
    donor: tuple[str, Incarnation] | None = None
    tried: list[str] = field(default_factory=list)
    neighbour: str = ""
    asked_at: float = 0.0
    due_at: float = 0.0
    is_blocked: bool = False
    is_copying: bool = False

    @property
    def donor_id(self) -> str | None:
        """The id of the current donor."""
        return None if self.donor is None else self.donor[0]

    @property
    def sender_id(self) -> str | None:
        """The id of the current donor, until it has sent everything."""
        return None if self.phase is Phase.DELIVERING else self.donor_id


class RecoveryTracker:
    """Tracks all recoveries in progress, in order of request."""

    def __init__(self, state: CoreState) -> None:
        self._state = state
        self._recoveries: dict[str, Recovery] = {}
        self._num_given: Counter[str] = Counter()
        self._next_donors: dict[str, tuple[ev.RecoveryAsked, float]] = {}
        """By site, a learner that has recovered and can donate after its first step, and a time.

        That step may be long, or may even depend on the site's other learners. They therefore wait
        for this donor only until that time.
        """

    @property
    def is_idle(self) -> bool:
        """True if no recovery is in progress."""
        return not self._recoveries

    def advance(self, now: float) -> None:
        """Ends void recoveries, replaces failed donors and asks free ones."""
        self._next_donors = {k: x for k, x in self._next_donors.items() if now < x[1]}
        state = self._state
        for recovery in list(self._recoveries.values()):
            learner_id = recovery.request.learner_id
            incarnation = recovery.request.incarnation
            if why := state.roster.why_not_current(learner_id, incarnation, state.term):
                self._end(recovery, *why)
            elif recovery.donor is not None and recovery.is_blocked and now >= recovery.due_at:
                # This precedes `_check_donor`, which would blame the donor for the same standstill.
                self._end(recovery, Reason.NO_PROGRESS, f"{learner_id} stopped reading")
            else:
                self._check_donor(recovery, now)
                if recovery.phase is Phase.CHOOSING:
                    self._choose(recovery, now)

    def deadlines(self) -> Iterator[float]:
        """Yields each recovery's deadline for progress, seconds."""
        for recovery in self._recoveries.values():
            if recovery.phase is not Phase.CHOOSING:
                yield recovery.due_at
            elif recovery.neighbour and recovery.request.site in self._next_donors:
                yield self._next_donors[recovery.request.site][1]

    def waits(self, now: float) -> Iterator[tuple[Waiting, float]]:
        """Yields each recovery's wait, with the seconds since the recovery began."""
        for recovery in self._recoveries.values():
            subject = f"recovery of {recovery.request.learner_id}"
            wait = Waiting(subject, str(recovery.phase), _detail(recovery))
            yield wait, max(now - recovery.began_at, 0.0)

    # -- events --------------------------------------------------------------------------------

    def on_asked(self, event: ev.RecoveryAsked) -> None:
        """Begins a recovery; `advance` chooses its donor."""
        # The learner may notice a broken stream, and ask again, before the shell notices it.
        for other in list(self._recoveries.values()):
            if other.request.learner_id == event.learner_id:
                self._end(other, Reason.RECOVERY_VOID, "the learner asked again")
        recovery = Recovery(request=event, began_at=self._state.now)
        self._recoveries[event.recovery_id] = recovery
        if self._state.committed == 0:
            self._end(recovery, Reason.NO_DONOR, "no round is merged yet, so there is no donor")

    def on_progressed(self, event: ev.DonationProgressed) -> None:
        """Extends a recovery's deadline, and advances its phase."""
        recovery = self._recoveries.get(event.recovery_id)
        if recovery is None or recovery.donor_id != event.learner_id:
            return  # A donor that was dropped may still have bytes on their way.
        recovery.due_at = self._state.now + self._limit_s(self._state.roster[event.learner_id])
        if event.is_copying:
            recovery.is_copying = True
            return
        is_whole = event.is_whole or recovery.phase is Phase.DELIVERING
        recovery.phase = Phase.DELIVERING if is_whole else Phase.SENDING
        recovery.is_blocked = event.is_blocked or is_whole

    def on_failed(self, event: ev.DonationFailed) -> None:
        """Drops a donor that has failed before its last byte."""
        recovery = self._recoveries.get(event.recovery_id)
        if recovery is not None and recovery.sender_id == event.learner_id:
            self._drop_donor(recovery, event.reason, event.message)

    def on_ended(self, event: ev.RecoveryEnded) -> None:
        """Forgets a recovery. A recipient that has the state becomes its site's next donor."""
        now = self._state.now
        recovery = self._recoveries.pop(event.recovery_id, None)
        if recovery is not None and recovery.request.site and recovery.phase is Phase.DELIVERING:
            # A longer wait would cost more than another transfer.
            patience_s = now - recovery.asked_at + self._state.settings.heartbeat_timeout_s
            self._next_donors[recovery.request.site] = (recovery.request, now + patience_s)

    # -- decisions ---------------------------------------------------------------------------------

    def _check_donor(self, recovery: Recovery, now: float) -> None:
        if recovery.donor is None or recovery.phase is Phase.DELIVERING:
            return  # A donor that dies after its last byte has done its job.
        learner = self._state.roster.current(*recovery.donor)
        if learner is None or not learner.live:
            self._drop_donor(recovery, Reason.LEARNER_GONE, "the donor is no longer live")
        elif now >= recovery.due_at:
            self._drop_donor(recovery, Reason.NO_PROGRESS, "the donor made no progress in time")

    def _choose(self, recovery: Recovery, now: float) -> None:
        request = recovery.request
        able = [x for x in self._state.roster.live() if self._may_give(x, recovery)]
        if not able or len(recovery.tried) >= MAX_DONORS:
            why = "no other live learner has trained"
            if recovery.tried:
                why = f"none of {', '.join(recovery.tried)} could send its inner state"
            self._end(recovery, Reason.NO_DONOR, why)
            return
        # Waiting for a neighbour costs less than a transfer over the site's link.
        near = [x for x in able if request.site and x.site == request.site]
        recovery.neighbour = "" if near else self._coming_neighbour(request.site)
        busy = {other.sender_id for other in self._recoveries.values()}
        free = [x for x in near or able if x.learner_id not in busy]
        # The recovery stays in CHOOSING, and the next `advance` tries again.
        if recovery.neighbour or not free:
            return
        wanted = request.known_global_steps
        donor = min(free, key=lambda x: self._rank(x, wanted))
        recovery.donor = donor.identity
        recovery.tried.append(donor.learner_id)
        recovery.phase = Phase.ASKED
        recovery.asked_at = now
        recovery.is_blocked = recovery.is_copying = False
        recovery.due_at = now + self._limit_s(donor)
        self._num_given[donor.learner_id] += 1
        ask = AskDonor(*donor.identity, request.recovery_id, request.learner_id, wanted)
        self._state.effects.append(ask)

    def _coming_neighbour(self, site: str) -> str:
        """Returns a site's learner that is receiving a state, or has one and has yet to step."""
        if not site:
            return ""
        for other in self._recoveries.values():
            if other.request.site == site and other.donor is not None:
                return other.request.learner_id
        expected, _ = self._next_donors.get(site, (None, 0.0))
        if expected is None or self._is_recovering(expected.learner_id):
            return ""
        learner = self._state.roster.current(expected.learner_id, expected.incarnation)
        is_coming = learner is not None and learner.live and not learner.stepped
        return expected.learner_id if is_coming else ""

    def _rank(self, learner: Learner, wanted: tuple[int, ...]) -> tuple[int, int, int, str]:
        """Prefers the fewest missing versions, then the fewest donations, then the newest."""
        known = learner.known_global_steps
        num_missing = sum(a < b for a, b in zip(known, wanted, strict=True))
        return num_missing, self._num_given[learner.learner_id], -sum(known), learner.learner_id

    def _may_give(self, learner: Learner, recovery: Recovery) -> bool:
        """A donor has stepped, has every fragment, and is not quarantined or recovering."""
        return (
            learner.stepped
            and not learner.quarantine
            and len(learner.known_global_steps) == len(recovery.request.known_global_steps)
            and learner.learner_id not in recovery.tried
            and not self._is_recovering(learner.learner_id)
        )

    def _is_recovering(self, learner_id: str) -> bool:
        return any(r.request.learner_id == learner_id for r in self._recoveries.values())

    def _limit_s(self, donor: Learner) -> float:
        """Time allowed without progress: a push's limit plus time to finish the inner step.

        The minimum allows for a copying donor, which reports progress once per heartbeat interval.
        """
        state = self._state
        steps_s = state.settings.overlap * (donor.step_s or 0.0)
        limit_s = state.pace.push_limit_s(donor.transfer_s) + steps_s
        return max(limit_s, min(state.settings.heartbeat_timeout_s, state.settings.push_timeout_s))

    def _drop_donor(self, recovery: Recovery, reason: Reason, message: str) -> None:
        assert recovery.donor_id is not None, "there is one to drop"
        dropped = DropDonor(recovery.request.recovery_id, recovery.donor_id, reason, message)
        self._state.effects.append(dropped)
        recovery.donor = None
        recovery.phase = Phase.CHOOSING

    def _end(self, recovery: Recovery, reason: Reason, message: str) -> None:
        del self._recoveries[recovery.request.recovery_id]
        self._state.effects.append(EndRecovery(recovery.request.recovery_id, reason, message))


def _detail(recovery: Recovery) -> str:
    if recovery.neighbour:
        return f"{recovery.neighbour} brings the inner state to the site, and donates after a step"
    if not (donor := recovery.donor_id):
        return "every possible donor is busy with another recovery"
    if recovery.phase is Phase.ASKED and recovery.is_copying:
        return f"{donor} is copying its inner state"
    if recovery.phase is Phase.ASKED:
        return f"{donor} copies its inner state at its next inner step"
    if recovery.phase is Phase.DELIVERING or recovery.is_blocked:
        return f"{recovery.request.learner_id} is reading the inner state of {donor}"
    return f"{donor} is sending its inner state"
