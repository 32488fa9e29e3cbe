"""Fetches data leases in the background, before they are needed."""

from __future__ import annotations

import asyncio
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.wire import incarnation_to
from decoupled_diloco.v1 import synchronizer_pb2
from decoupled_diloco.values.versions import Incarnation
from learner_client.core.retry import Backoff
from learner_client.data.leases import Lease
from learner_client.state.grants import Grant
from learner_client.sync.link import LearnerLink

_RETRIED: Final = frozenset({Reason.UNAVAILABLE, Reason.STARTING, Reason.DRAINING})
_FULL_S: Final = 1.0


class Leaser:
    """Prefetches one data lease beyond the one in use.

    Args:
        link: the learner's connection and shared state.

    Attributes:
        wanted: set when another lease may be needed.
    """

    def __init__(self, link: LearnerLink) -> None:
        self._link = link
        self._request: tuple[Incarnation, str] | None = None
        self.wanted = asyncio.Event()

    async def run(self, grant: Grant) -> None:
        """Fetches leases until the connection is lost. With fixed shards it returns at once.

        Raises:
            DilocoError: an error that retrying the request cannot fix.
        """
        data = self._link.exchange.data
        while grant.settings.data_mode == "leases":
            self.wanted.clear()
            while data.wants:
                data.offer(*await self._fetch(grant))
                self._request = None
            await self.wanted.wait()

    async def _fetch(self, grant: Grant) -> tuple[Lease, int | None]:
        """Fetches the next lease and the data's length. A retry returns the same lease."""
        runtime, backoff = self._link.runtime, Backoff(most_s=1.0)
        while True:
            try:
                response = await self._link.transport.lease_data(self._message(grant))
            except DilocoError as error:
                if error.reason not in _RETRIED:
                    raise
                self._link.exchange.data.waits(f"the synchronizer, {error.reason}: {error.message}")
                await runtime.sleep(backoff.failed(runtime.rng.random()))
                continue
            if response.stop > response.start:
                lease = Lease(
                    lease_id=response.lease_id,
                    epoch=response.epoch,
                    start=response.start,
                    stop=response.stop,
                )
                return lease, response.data_length if response.HasField("data_length") else None
            self._link.exchange.data.waits("a step report; this learner holds too many leases")
            await runtime.sleep(_FULL_S)

    def _message(self, grant: Grant) -> synchronizer_pb2.LeaseDataRequest:
        if self._request is None or self._request[0] != grant.incarnation:
            request_id = f"{self._link.runtime.rng.getrandbits(128):032x}"
            self._request = (grant.incarnation, request_id)
        return synchronizer_pb2.LeaseDataRequest(
            learner_id=self._link.identity.learner_id,
            incarnation=incarnation_to(grant.incarnation),
            request_id=self._request[1],
            clock=self._link.clock(),
            data_length=self._link.exchange.data.length,
        )
