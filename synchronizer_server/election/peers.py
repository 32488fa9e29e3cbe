"""Queries the run's other synchronizers for their role and position."""

import asyncio
import logging
from collections.abc import Callable, Collection, Sequence
from dataclasses import KW_ONLY, dataclass, field
from typing import Final

import grpc

from decoupled_diloco.errors import Reason
from decoupled_diloco.rpc.channel import ChannelOpener, error_from_rpc, open_channel, parse_address
from decoupled_diloco.rpc.claims import Claim, claim_from
from decoupled_diloco.security.credentials import Security
from decoupled_diloco.security.handshake import Examiner
from decoupled_diloco.telemetry.logs import ChangeLogger
from decoupled_diloco.v1 import admin_pb2, admin_pb2_grpc
from synchronizer_server.core.election import NO_RECORD, Holder, Peer, Standing
from synchronizer_server.election.authentication import new_nonce, verify_status

logger = logging.getLogger(__name__)

_DEADLINE_S: Final = 2.0


@dataclass(eq=False)
class PeerClient:
    """Queries peers, and trusts only those that prove that they hold the run's key.

    Attributes:
        addresses: ``host:port`` of each peer.
        on_claim: called with each claim and its address; returns whether the claim is signed.
        known: returns the current leader's claim, if known. Every request carries it to the peer.
    """

    addresses: Sequence[str]
    _: KW_ONLY
    run_id: str
    key: bytes = field(repr=False)
    on_claim: Callable[[Claim, str], bool]
    security: Security
    known: Callable[[], Claim | None] = lambda: None
    opener: ChannelOpener = open_channel

    def __post_init__(self) -> None:
        self._examiners = {x: Examiner(parse_address(x), self.security) for x in self.addresses}
        self._changes = ChangeLogger(logger)

    async def ask(self) -> Collection[Peer]:
        """Returns the state of each peer that answers with a valid signature."""
        statuses = await asyncio.gather(*map(self._status, self.addresses))
        answers = zip(self.addresses, statuses, strict=True)
        return [self._peer_from(address, x) for address, x in answers if x is not None]

    def _peer_from(self, address: str, status: admin_pb2.GetStatusResponse) -> Peer:
        claim = claim_from(status.claim)
        is_leading = status.role == "leading"
        # A standby's claim counts too: it may know a term that no other process does, and that
        # term must not be reused.
        leads = self.on_claim(claim, address if is_leading else "") and is_leading
        holder = Holder(term=claim.term, leader_id=claim.leader_id, address=address)
        return Peer(
            address=address,
            position=(status.record_term, status.global_step),
            standing=_standing_of(status),
            leads=holder if leads else None,
            copied_to=frozenset(status.copied_to),
        )

    async def _status(self, address: str) -> admin_pb2.GetStatusResponse | None:
        channel = self.opener(address, "peers", self.security)
        nonce = new_nonce()
        claim = self.known()
        try:
            stub = admin_pb2_grpc.AdminServiceStub(channel)
            request = admin_pb2.GetStatusRequest(
                nonce=nonce, claim=None if claim is None else claim.to_proto()
            )
            status = await stub.GetStatus(request, timeout=_DEADLINE_S)
        except grpc.aio.AioRpcError as error:
            why = await self._examiners[address].explain(error_from_rpc(error))
            if why.reason is not Reason.UNAVAILABLE:
                self._changes.log(address, str(why.reason), why.message, level=logging.WARNING)
            return None
        finally:
            await channel.close()
        if verify_status(status, self.key, run_id=self.run_id, nonce=nonce):
            self._changes.forget(address)
            return status
        self._changes.log(
            address, "BAD_CLAIM",
            f"this peer did not prove that it holds the key of run {self.run_id!r}, so its status "
            "is ignored; give all synchronizers the same key file",
            level=logging.WARNING,
        )  # fmt: skip
        return None


def _standing_of(status: admin_pb2.GetStatusResponse) -> Standing:
    """Reads the reason of a follower's wait. A peer that is beginning a term counts as loading."""
    reasons = {wait.reason for wait in status.waits}
    if (status.record_term, status.global_step) == NO_RECORD:
        # Release 0.8.0 reports this position while it loads, too, so silence must not mean empty.
        reasons.discard(Standing.FOLLOWING)
    return next((standing for standing in Standing if standing in reasons), Standing.LOADING)
