"""The interface between a synchronizer and the store of the leader lease."""

from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Protocol

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.claims import Claim


class NotReplicatedError(DilocoError):
    """The primary executed a call, but too few replicas acknowledged it in time.

    A failover of the lease store may undo the call, so callers treat it as unanswered.

    Args:
        where: address of the lease store.
        count: replicas that acknowledged.
        wanted: replicas that had to.

    Attributes:
        shortfall: the two numbers as a phrase.
    """

    def __init__(self, where: str, count: int, wanted: int) -> None:
        self.shortfall = f"{count} of {wanted} required replicas acknowledged in time"
        super().__init__(
            Reason.MEMBERSHIP_UNAVAILABLE,
            f"Redis at {where} cannot be used ({self.shortfall}); check that its replicas run and "
            "reach the primary, and see redis_min_replicas",
            address=where,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaseView:
    """The lease store's state for one group of one run.

    Attributes:
        holder: claim of the current lease holder; None if the lease is free.
        address: the holder's address; empty without a holder.
        remaining_s: seconds until the lease expires, by the store's clock; 0 without a holder.
        term: highest term that the lease store knows; 0 for none.
        in_sync: IDs of the stores that can take over without losing a round. None if the lease
            store has no state for this run: the run is new, or the lease store was emptied.
        uptime_s: the least time for which the server that answered has been running, seconds.
    """

    holder: Claim | None
    address: str
    remaining_s: float
    term: int
    in_sync: frozenset[str] | None
    uptime_s: float = field(default=0.0, compare=False)


class LeaseStore(Protocol):
    """The leader lease, term and in-sync set of one group of one run.

    Every call is atomic and may raise ``DilocoError``: ``MEMBERSHIP_UNAVAILABLE`` if the lease
    store does not answer (the call may still have taken effect), or ``MALFORMED`` if it holds
    invalid data. The lease store does not verify signatures; its readers do.

    A lease store with replicas returns only state that a replica holds too, and otherwise raises
    `NotReplicatedError`. This includes `read`, from which a candidate may learn of its own grant.
    """

    async def read(self) -> LeaseView:
        """Returns the current state."""

    async def acquire(
        self, claim: Claim, *, address: str, timeout_s: float, standby_id: str,
        surveyed_term: int | None = None,
    ) -> LeaseView:  # fmt: skip
        """Acquires the lease if the candidate is eligible.

        The lease must be free and ``claim.term`` must exceed the stored term, which it replaces.
        Repeating the call with the claim that holds the lease renews it.

        Without ``surveyed_term``, ``standby_id`` must be in ``in_sync``. The set stays, as revision
        0 of the new term, so another listed store can lead if the new holder fails to begin. The
        holder may have rounds that the others lack, so it must call ``set_in_sync`` before it
        serves them.

        With ``surveyed_term``, the candidate has compared its store with every peer's instead. The
        stored term must still be that one (0 for none), and the set becomes ``standby_id`` alone.

        Returns:
            The state afterwards. The lease was acquired if ``holder == claim``.
        """

    async def renew(
        self, claim: Claim, *, address: str, timeout_s: float, in_sync: Collection[str],
        revision: int, deposes: bool = False,
    ) -> LeaseView:  # fmt: skip
        """Extends the lease, or takes it again if it expired and is still free.

        If the lease store was emptied or rolled back to an earlier term or revision, the call also
        rewrites ``term`` and ``in_sync``. A renewed lease therefore proves that the set is current.
        It changes nothing if another claim holds the lease or the stored term is higher.

        Args:
            claim: the leader's claim.
            address: the leader's address.
            timeout_s: seconds from now until the lease expires.
            in_sync: the set to write if the state must be rewritten.
            revision: revision of the newest ``set_in_sync`` that was sent, so that a delayed
                earlier one cannot overwrite the rewritten set.
            deposes: also take the lease from a holder of a lower term, for a forced promotion.

        Returns:
            The state afterwards. The lease is held if ``holder == claim``.
        """

    async def set_in_sync(
        self, claim: Claim, standby_ids: Collection[str], *, revision: int
    ) -> bool:
        """Writes the in-sync set, and the term too if the lease store was emptied.

        Returns False and changes nothing if ``claim.term`` is not the stored term, another claim
        holds the lease, or a higher ``revision`` was already written in this term. A delayed write
        therefore cannot undo a later one.
        """

    async def release(self, claim: Claim) -> None:
        """Releases the lease if this claim holds it. The term and the in-sync set remain."""
