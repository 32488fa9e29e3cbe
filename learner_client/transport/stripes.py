"""The extra connections to one synchronizer, and the decision to use them."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from decoupled_diloco.errors import DilocoError
from decoupled_diloco.rpc.stripes import MAX_CONNECTIONS, MIN_STRIPED_BYTES
from learner_client.transport.compatibility import stripe_probe
from learner_client.transport.rotating import RotatingConnection

_LOG = logging.getLogger("learner_client")

LONG_ROUND_TRIP_S: Final = 0.02
"""Below this round trip, one connection carries more than 1.6 Gbit/s."""

_ROUND_TRIP_PER_CONNECTION_S: Final = 0.0125
_NUM_PROBES: Final = 3
_PROBE_DEADLINE_S: Final = 3.0
_FIRST_REST_S: Final = 5.0
_MAX_REST_S: Final = 600.0


def connections_for(round_trip_s: float) -> int:
    """Returns the number of connections that carry about 2.5 Gbit/s, within the limit."""
    if round_trip_s < LONG_ROUND_TRIP_S:
        return 1
    return min(math.ceil(round_trip_s / _ROUND_TRIP_PER_CONNECTION_S), MAX_CONNECTIONS)


@dataclass(slots=True, eq=False)
class ExtraConnection:
    """A connection for stripes. After a failure it rests, twice as long each time.

    Attributes:
        calls: the connection.
        num_pushes: stripes of pushes that are open on it.
    """

    calls: RotatingConnection
    num_pushes: int = 0
    _rest_s: float = _FIRST_REST_S
    _usable_at: float = -math.inf

    @property
    def rest_left_s(self) -> float:
        """Seconds until it may be used again; 0 if it is usable."""
        return max(self._usable_at - asyncio.get_running_loop().time(), 0.0)

    def record_failure(self, why: object) -> None:
        """Starts a rest, unless one has begun already."""
        if not self.rest_left_s:
            _LOG.debug("an extra connection is left unused for %g s: %s", self._rest_s, why)
            self._usable_at = asyncio.get_running_loop().time() + self._rest_s
            self._rest_s = min(2 * self._rest_s, _MAX_REST_S)

    def record_success(self) -> None:
        """Records that it carried its share of a whole payload."""
        self._rest_s = _FIRST_REST_S


class ExtraConnections:
    """Opens extra connections once a large payload is to cross a long link.

    Args:
        control: the connection on which the round trip is measured. It carries no payloads.
        connect: opens another connection to the same synchronizer.
        connections: connections per payload; 0 chooses by the round trip.

    Attributes:
        round_trip_s: the shortest round trip measured; infinite before the first.
    """

    def __init__(
        self,
        control: RotatingConnection,
        connect: Callable[[], RotatingConnection],
        connections: int,
    ) -> None:
        self._control, self._connect, self._wanted = control, connect, connections
        self.round_trip_s = math.inf
        self._number: int | None = 1 if connections == 1 else None
        self._opened: list[ExtraConnection] = []
        self._is_closed = False

    async def choose(self, num_bytes: int, *, asks_again: bool = False) -> list[ExtraConnection]:
        """Returns the extra connections for a payload, including those that rest.

        The first large payload waits for up to three round trips, which measure the link.

        Args:
            num_bytes: size of the payload.
            asks_again: whether to repeat an earlier negotiation, because the synchronizer may have
                been replaced by another release.
        """
        if num_bytes < MIN_STRIPED_BYTES or self._wanted == 1:
            return []
        if self._number is None or asks_again:
            try:
                self._number = await self._negotiate()
            except DilocoError:
                return []  # The main stream reports the error, if it lasts.
        if self._is_closed:
            return []
        while len(self._opened) < self._number - 1:
            self._opened.append(ExtraConnection(self._connect()))
        return self._opened[: self._number - 1]

    async def aclose(self) -> None:
        """Closes the extra connections."""
        self._is_closed = True
        for extra in self._opened:
            await extra.calls.aclose()

    async def _negotiate(self) -> int:
        is_measured = math.isfinite(self.round_trip_s)
        for _ in range(1 if is_measured or self._wanted else _NUM_PROBES):
            offered = await self._probe()
            number = max(min(self._wanted or connections_for(self.round_trip_s), offered), 1)
            if number == 1:
                break
        if number > 1 and number != self._number:
            text = "sending large payloads over %d connections; the round trip takes %.0f ms"
            _LOG.info(text, number, 1000 * self.round_trip_s)
        return number

    async def _probe(self) -> int:
        """Measures one round trip, and returns the connections that the synchronizer allows."""
        request = stripe_probe()
        loop, offered = asyncio.get_running_loop(), 1
        began = loop.time()
        call = self._control.stream(
            lambda link: link.synchronizer.Watch(request, timeout=_PROBE_DEADLINE_S)
        )
        async with contextlib.aclosing(call) as responses:
            async for response in responses:
                offered = response.stripe_offer.max_connections
        self.round_trip_s = min(self.round_trip_s, loop.time() - began)
        return offered


def extra_connections(transport: object) -> ExtraConnections | None:
    """Returns a transport's extra connections. A custom transport has none."""
    extras = getattr(transport, "extras", None)
    return extras if isinstance(extras, ExtraConnections) else None
