"""Fetches data leases in the background, before they are needed.

A request either has *wishes*, which ask for more samples of some sources, or returns unused leases.
In a run whose length is the script's, it also states the script's place, or nothing but that.

`Leaser.run` lasts for one connection. It sleeps until the training thread draws samples and sets
``wanted``, and then sends requests, one at a time, until no source runs low. The `Leaser` outlasts
the connection, so that the next one repeats a request whose answer was lost.
"""

import asyncio
from typing import Final

from decoupled_diloco.compat.wire import with_flags
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.wire import incarnation_to, malformed
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from learner_client.core.retry import Backoff
from learner_client.state.grants import Grant
from learner_client.sync.lease_messages import (
    place_from,
    place_to,
    source_leases_from,
    source_leases_to,
    wish_to,
)
from learner_client.sync.link import LearnerLink

_RETRIED: Final = frozenset({Reason.UNAVAILABLE, Reason.STARTING, Reason.DRAINING})
_REFUSED_PAUSE_S: Final = 1.0


class Leaser:
    """Fetches leases with one request at a time, which covers all sources that need one.

    Attributes:
        wanted: set when another lease may be needed.
    """

    def __init__(self, link: LearnerLink) -> None:
        self._link = link
        self._unanswered: pb.LeaseDataRequest | None = None
        self.wanted = asyncio.Event()

    async def run(self, grant: Grant) -> None:
        """Fetches leases until the connection is lost.

        Raises:
            DilocoError: an error that retrying the request cannot fix.
        """
        incarnation = incarnation_to(grant.incarnation)
        if self._unanswered is not None and self._unanswered.incarnation != incarnation:
            self._unanswered = None  # The learner has been admitted anew since it asked.
        while True:
            self.wanted.clear()
            # An unanswered request is repeated unchanged, and so gets the same leases. If one went
            # missing, the leader would count it as trained once this learner reports a later one.
            while request := self._unanswered or self._make_request(grant):
                self._unanswered = request
                response = await self._send(request)
                self._unanswered = None
                is_new = self._accept(request, response)
                if request.HasField("place"):
                    self._accept_place(request.place, response)
                # A wish with a stop is not repeated until the script asks.
                if not is_new and not all(wish.stop for wish in request.wishes):
                    self._link.data.waits("a step report; this learner holds too many leases")
                    await self._link.runtime.sleep(_REFUSED_PAUSE_S)
            await self.wanted.wait()

    def _make_request(self, grant: Grant) -> pb.LeaseDataRequest | None:
        """Returns a request that gives back unused leases, or else asks for more, or else None."""
        data = self._link.data
        returned = data.drop_idle_reserves()
        wishes = [] if returned else data.list_wishes()
        place = None if returned else data.take_place(has_wishes=bool(wishes))
        if not (returned or wishes or place):
            return None
        request = pb.LeaseDataRequest(
            learner_id=self._link.name,
            incarnation=incarnation_to(grant.incarnation),
            request_id=f"{self._link.runtime.rng.getrandbits(128):032x}",
            clock=self._link.clock(),
            data_length=data.length,
            returned=source_leases_to(returned),
            wishes=map(wish_to, wishes),
            place=None if place is None else place_to(place),
        )
        return with_flags(request)

    def _accept_place(self, sent: pb.ScriptPlace, response: pb.LeaseDataResponse) -> None:
        if sent.goals:
            counts = response.num_samples, response.total_samples, response.own_samples
            self._link.exchange.on_samples_counted(*counts)
        met_at = response.clock.own_step if response.has_met else None
        self._link.data.on_place_answered(place_from(sent), met_at)

    async def _send(self, request: pb.LeaseDataRequest) -> pb.LeaseDataResponse:
        """Repeats a request until it is answered. ``data.waits`` records the cause of the delay."""
        backoff = Backoff(most_s=1.0)
        while True:
            self._link.data.on_requested()
            try:
                return await self._link.transport.lease_data(request)
            except DilocoError as error:
                if error.reason not in _RETRIED:
                    raise
                self._link.data.waits(f"the synchronizer, {error.reason}: {error.message}")
                await self._link.runtime.back_off(backoff)

    def _accept(self, request: pb.LeaseDataRequest, response: pb.LeaseDataResponse) -> bool:
        """Passes a response's leases to `LeasedData`. Returns whether it held anything new.

        The response also has the run's record of each source. A record that corrects the length or
        the seed that the learner sent counts as new, even without a lease.
        """
        if not response.granted:
            return False
        asked = [wish.source for wish in request.wishes]
        recorded = [answer.source for answer in response.granted]
        if [source.name for source in asked] != [source.name for source in recorded]:
            raise malformed("received leases of other data sources than those asked for")
        # A branch's first lease decides its schedule, which the step on that data must know.
        self._link.exchange.on_schedule_decided(is_own=response.clock.has_own_schedule)
        self._link.data.on_granted(source_leases_from(response.granted))
        is_corrected = any(
            (own.length, own.seed) != (run.length, run.seed)
            for own, run in zip(asked, recorded, strict=True)
        )
        return is_corrected or any(answer.leases for answer in response.granted)
