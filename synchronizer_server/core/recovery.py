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
from typing import Final, NamedTuple

from decoupled_diloco.errors import Reason
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core import events as ev
from synchronizer_server.core.effects import AskDonor, DropDonor, EndRecovery
from synchronizer_server.core.roster import Learner
from synchronizer_server.core.state import CoreState
from synchronizer_server.core.waits import Waiting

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
        learner_id: the recipient.
        incarnation: the recipient's incarnation.
        known: global step by fragment that the recipient has: the donor must have them too.
        began_at: start time, seconds.
        site: the site in which a donor is preferred; empty for none.
        phase: its current phase.
        donor: id and incarnation of the current donor.
        tried: ids of all donors asked so far.
        neighbour: while it has no donor, the learner of its site that is about to become one.
        asked_at: when the current donor was asked, seconds.
        due_at: deadline for the next progress, seconds.
        is_blocked: True while the bytes wait for the recipient.
        is_copying: True once the current donor has started to copy.
    """

    recovery_id: str
    learner_id: str
    incarnation: Incarnation
    known: tuple[int, ...]
    began_at: float
    site: str = ""
    phase: Phase = Phase.CHOOSING
    donor: tuple[str, Incarnation] | None = None
    tried: list[str] = field(default_factory=list)
    neighbour: str = ""
    asked_at: float = 0.0
    due_at: float = 0.0
    is_blocked: bool = False
    is_copying: bool = False


class _NextDonor(NamedTuple):
    """A learner that has recovered, and can donate to its site after its first step.

    That step may be long, or may even depend on the site's other learners. They therefore wait for
    this donor only until ``due_at``.
    """

    learner_id: str
    incarnation: Incarnation
    due_at: float


class RecoveryTracker:
    """Tracks all recoveries in progress, in order of request."""

    def __init__(self, state: CoreState) -> None:
        self._state = state
        self._recoveries: dict[str, Recovery] = {}
        self._num_given: Counter[str] = Counter()
        self._next_donors: dict[str, _NextDonor] = {}  # by site

    @property
    def is_idle(self) -> bool:
        """True if no recovery is in progress."""
        return not self._recoveries

    def take(self, event: ev.RecoveryEvent, now: float) -> None:
        """Records an event; `advance` acts on it."""
        match event:
            case ev.RecoveryAsked():
                self._asked(event, now)
            case ev.DonationProgressed():
                self._progressed(event, now)
            case ev.DonationFailed():
                recovery = self._recoveries.get(event.recovery_id)
                if recovery is not None and self._gives_to(recovery, event.learner_id):
                    self._drop_donor(recovery, event.reason, event.message)
            case ev.RecoveryEnded():
                self._ended(event, now)

    def advance(self, now: float) -> None:
        """Ends void recoveries, replaces failed donors and asks free ones."""
        if self._next_donors:
            self._next_donors = {k: x for k, x in self._next_donors.items() if now < x.due_at}
        for recovery in list(self._recoveries.values()):
            if self._end_if_void(recovery, now):
                continue
            self._check_donor(recovery, now)
            if recovery.phase is Phase.CHOOSING:
                self._choose(recovery, now)

    def deadlines(self) -> Iterator[float]:
        """Yields each recovery's deadline for progress, seconds."""
        for recovery in self._recoveries.values():
            if recovery.phase is not Phase.CHOOSING:
                yield recovery.due_at
            elif recovery.neighbour and recovery.site in self._next_donors:
                yield self._next_donors[recovery.site].due_at

    def waits(self, now: float) -> list[tuple[Waiting, float]]:
        """Returns each recovery's wait, with the seconds since the recovery began."""
        return [
            (
                Waiting(f"recovery of {r.learner_id}", str(r.phase), _detail(r)),
                max(now - r.began_at, 0.0),
            )
            for r in self._recoveries.values()
        ]

    # -- events --------------------------------------------------------------------------------

    def _asked(self, event: ev.RecoveryAsked, now: float) -> None:
        # The learner may notice a broken stream, and ask again, before the shell notices it.
        for other in list(self._recoveries.values()):
            if other.learner_id == event.learner_id:
                self._end(other, Reason.RECOVERY_VOID, "the learner asked again")
        recovery = Recovery(
            recovery_id=event.recovery_id,
            learner_id=event.learner_id,
            incarnation=event.incarnation,
            site=event.site,
            known=event.known_global_steps,
            began_at=now,
        )
        self._recoveries[event.recovery_id] = recovery
        if self._state.committed == 0:
            self._end(recovery, Reason.NO_DONOR, "no round is merged yet, so there is no donor")

    def _progressed(self, event: ev.DonationProgressed, now: float) -> None:
        recovery = self._recoveries.get(event.recovery_id)
        if recovery is None or not _is_donor(recovery, event.learner_id):
            return  # A donor that was dropped may still have bytes on their way.
        recovery.due_at = now + self._limit_s(event.learner_id)
        if event.is_copying:
            recovery.is_copying = True
            return
        is_whole = event.is_whole or recovery.phase is Phase.DELIVERING
        recovery.phase = Phase.DELIVERING if is_whole else Phase.SENDING
        recovery.is_blocked = event.is_blocked or is_whole

    def _ended(self, event: ev.RecoveryEnded, now: float) -> None:
        recovery = self._recoveries.pop(event.recovery_id, None)
        if recovery is not None and recovery.site and recovery.phase is Phase.DELIVERING:
            # A longer wait would cost more than another transfer.
            patience_s = now - recovery.asked_at + self._state.settings.heartbeat_timeout_s
            self._next_donors[recovery.site] = _NextDonor(
                recovery.learner_id, recovery.incarnation, now + patience_s
            )

    # -- decisions ---------------------------------------------------------------------------------

    def _end_if_void(self, recovery: Recovery, now: float) -> bool:
        """Ends a recovery that can no longer succeed; returns whether it did."""
        state = self._state
        refusal = state.roster.why_not_current(
            recovery.learner_id, recovery.incarnation, state.term
        )
        if refusal is not None:
            self._end(recovery, *refusal)
        elif recovery.donor is not None and recovery.is_blocked and now >= recovery.due_at:
            # This precedes `_check_donor`, which would blame the donor for the same standstill.
            self._end(recovery, Reason.NO_PROGRESS, f"{recovery.learner_id} stopped reading")
        else:
            return False
        return True

    def _check_donor(self, recovery: Recovery, now: float) -> None:
        if recovery.donor is None or recovery.phase is Phase.DELIVERING:
            return  # A donor that dies after its last byte has done its job.
        learner = self._state.roster.current(*recovery.donor)
        if learner is None or not learner.live:
            self._drop_donor(recovery, Reason.LEARNER_GONE, "the donor is no longer live")
        elif now >= recovery.due_at:
            self._drop_donor(recovery, Reason.NO_PROGRESS, "the donor made no progress in time")

    def _choose(self, recovery: Recovery, now: float) -> None:
        able = [x for x in self._state.roster.live() if self._may_give(x, recovery)]
        if not able or len(recovery.tried) >= MAX_DONORS:
            self._end(recovery, Reason.NO_DONOR, self._why_none(recovery))
            return
        # Waiting for a neighbour costs less than a transfer over the site's link.
        near = [x for x in able if recovery.site and x.site == recovery.site]
        recovery.neighbour = "" if near else self._coming_neighbour(recovery.site)
        free = [x for x in near or able if not self._gives(x.learner_id)]
        # The recovery stays in CHOOSING, and the next `advance` tries again.
        if recovery.neighbour or not free:
            return
        donor = min(free, key=lambda x: self._rank(x, recovery))
        recovery.donor = (donor.learner_id, donor.incarnation)
        recovery.tried.append(donor.learner_id)
        recovery.phase = Phase.ASKED
        recovery.asked_at = now
        recovery.is_blocked = recovery.is_copying = False
        recovery.due_at = now + self._limit_s(donor.learner_id)
        self._num_given[donor.learner_id] += 1
        self._state.effects.append(
            AskDonor(
                recovery_id=recovery.recovery_id,
                learner_id=donor.learner_id,
                incarnation=donor.incarnation,
                recipient_id=recovery.learner_id,
                known_global_steps=recovery.known,
            )
        )

    def _coming_neighbour(self, site: str) -> str:
        """Returns a site's learner that is receiving a state, or has one and has yet to step."""
        if not site:
            return ""
        for other in self._recoveries.values():
            if other.site == site and other.donor is not None:
                return other.learner_id
        expected = self._next_donors.get(site)
        if expected is None or self._is_recovering(expected.learner_id):
            return ""
        learner = self._state.roster.current(expected.learner_id, expected.incarnation)
        is_coming = learner is not None and learner.live and not learner.stepped
        return expected.learner_id if is_coming else ""

    def _rank(self, learner: Learner, recovery: Recovery) -> tuple[int, int, int, str]:
        """Prefers the fewest missing versions, then the fewest donations, then the newest."""
        known = learner.known_global_steps
        num_missing = sum(a < b for a, b in zip(known, recovery.known, strict=True))
        return num_missing, self._num_given[learner.learner_id], -sum(known), learner.learner_id

    def _may_give(self, learner: Learner, recovery: Recovery) -> bool:
        """A donor has stepped, has every fragment, and is not quarantined or recovering."""
        return (
            learner.stepped
            and not learner.quarantine
            and len(learner.known_global_steps) == len(recovery.known)
            and learner.learner_id not in recovery.tried
            and not self._is_recovering(learner.learner_id)
        )

    def _is_recovering(self, learner_id: str) -> bool:
        return any(r.learner_id == learner_id for r in self._recoveries.values())

    def _gives(self, learner_id: str) -> bool:
        return any(self._gives_to(r, learner_id) for r in self._recoveries.values())

    def _gives_to(self, recovery: Recovery, learner_id: str) -> bool:
        """Whether this learner is still sending for this recovery."""
        return _is_donor(recovery, learner_id) and recovery.phase is not Phase.DELIVERING

    def _limit_s(self, donor_id: str) -> float:
        """Time allowed without progress: a push's limit plus time to finish the inner step.

        The minimum allows for a copying donor, which reports progress once per heartbeat interval.
        """
        donor = self._state.roster.find(donor_id)
        transfer_s = donor.transfer_s if donor is not None else None
        step_s = (donor.step_s if donor is not None else None) or 0.0
        state = self._state
        limit_s = state.pace.push_limit_s(transfer_s) + state.settings.overlap * step_s
        return max(limit_s, min(state.settings.heartbeat_timeout_s, state.settings.push_timeout_s))

    def _why_none(self, recovery: Recovery) -> str:
        if recovery.tried:
            return f"none of {', '.join(recovery.tried)} could send its inner state"
        return "no other live learner has trained"

    def _drop_donor(self, recovery: Recovery, reason: Reason, message: str) -> None:
        assert recovery.donor is not None, "there is one to drop"
        learner_id, _ = recovery.donor
        recovery.donor = None
        recovery.phase = Phase.CHOOSING
        self._state.effects.append(
            DropDonor(
                recovery_id=recovery.recovery_id,
                learner_id=learner_id,
                reason=reason,
                message=message,
            )
        )

    def _end(self, recovery: Recovery, reason: Reason, message: str) -> None:
        del self._recoveries[recovery.recovery_id]
        self._state.effects.append(
            EndRecovery(recovery_id=recovery.recovery_id, reason=reason, message=message)
        )


def _is_donor(recovery: Recovery, learner_id: str) -> bool:
    return recovery.donor is not None and recovery.donor[0] == learner_id


def _detail(recovery: Recovery) -> str:
    if recovery.neighbour:
        return f"{recovery.neighbour} brings the inner state to the site, and donates after a step"
    if recovery.donor is None:
        return "every possible donor is busy with another recovery"
    donor = recovery.donor[0]
    if recovery.phase is Phase.ASKED and recovery.is_copying:
        return f"{donor} is copying its inner state"
    if recovery.phase is Phase.ASKED:
        return f"{donor} copies its inner state at its next inner step"
    if recovery.phase is Phase.DELIVERING or recovery.is_blocked:
        return f"{recovery.learner_id} is reading the inner state of {donor}"
    return f"{donor} is sending its inner state"
