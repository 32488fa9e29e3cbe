"""The extra connections to one server, the decision to use them, and the stripes of a download."""

import asyncio
import contextlib
import copy
import itertools
import logging
import math
from dataclasses import dataclass
from functools import partial
from typing import Final

from decoupled_diloco.compat import watch
from decoupled_diloco.errors import DilocoError
from decoupled_diloco.rpc.channel import ChannelOpener, open_channel
from decoupled_diloco.rpc.rotating import RotatingConnection
from decoupled_diloco.rpc.stripes import (
    MAX_CONNECTIONS,
    MAX_STRIPES,
    MIN_STRIPED_BYTES,
    Collector,
    new_transfer_id,
)
from decoupled_diloco.security.credentials import Security
from decoupled_diloco.tasks import cancel
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2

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
        address: ``host:port`` of the server.
        connections: connections per payload; 0 chooses by the round trip.

    Attributes:
        control: the connection on which the round trip is measured. It carries no payloads.
        open_bulk: opens another connection to the same server.
        round_trip_s: the shortest round trip measured; infinite before the first.

    Raises:
        UsageError: as ``opener``.
    """

    def __init__(
        self,
        address: str,
        security: Security,
        opener: ChannelOpener = open_channel,
        connections: int = 0,
    ) -> None:
        self.control = RotatingConnection(address, "control", security, opener)
        self.open_bulk = partial(
            RotatingConnection, address, "bulk", security, opener, control=self.control
        )
        self._wanted = connections
        self.round_trip_s = math.inf
        self._number = 1 if connections == 1 else 0  # 0 until it is negotiated
        self._opened: list[ExtraConnection] = []
        self._turns = itertools.count()
        self._owns_control = True
        self._is_closed = False

    def adopt(self, round_trip_s: float) -> None:
        """Uses a round trip that the caller has measured, instead of sending probes."""
        self.round_trip_s = round_trip_s
        self._set_number(connections_for(round_trip_s))

    def separate(self) -> ExtraConnections:
        """Returns other connections to the same server. The caller must close them."""
        others = copy.copy(self)  # with the result of the negotiation
        others._opened = []
        others._owns_control = False
        return others

    async def choose(self, num_bytes: int, max_stripes: int = MAX_STRIPES) -> list[ExtraConnection]:
        """Returns the extra connections for a payload, including the resting ones.

        The first large payload waits for up to three round trips, which measure the link.

        Args:
            num_bytes: size of the payload.
            max_stripes: the most to return. Transfers that get only some of them take turns.
        """
        if num_bytes < MIN_STRIPED_BYTES or self._wanted == 1 or not max_stripes:
            return []
        if not self._number:
            try:
                self._set_number(await self._negotiate())
            except DilocoError:
                return []  # The main stream reports the error, if it lasts.
        if self._is_closed:
            return []
        while len(self._opened) < self._number - 1:
            self._opened.append(ExtraConnection(self.open_bulk()))
        extras = self._opened[: self._number - 1]
        if len(extras) <= max_stripes:
            return extras
        return [extras[next(self._turns) % len(extras)] for _ in range(max_stripes)]

    async def aclose(self) -> None:
        """Closes the extra connections, and ``control`` unless this came from `separate`."""
        self._is_closed = True
        for extra in self._opened:
            await extra.calls.aclose()
        if self._owns_control:
            await self.control.aclose()

    async def _negotiate(self) -> int:
        is_measured = math.isfinite(self.round_trip_s)
        for _ in range(1 if is_measured or self._wanted else _NUM_PROBES):
            offered = await self._probe()
            number = max(min(self._wanted or connections_for(self.round_trip_s), offered), 1)
            if number == 1:
                break
        return number

    def _set_number(self, number: int) -> None:
        if number > 1 and number != self._number:
            text = "sending large payloads over %d connections; the round trip takes %.0f ms"
            _LOG.info(text, number, 1000 * self.round_trip_s)
        self._number = number

    async def _probe(self) -> int:
        """Measures one round trip, and returns the connections that the synchronizer allows."""
        request = pb.OfferStripesRequest(watcher_id="probe")
        loop = asyncio.get_running_loop()
        began = loop.time()
        offer = await self.control.ask(
            lambda link: watch.ask(
                link.synchronizer, request, pb.OfferStripesResponse, _PROBE_DEADLINE_S
            )
        )
        self.round_trip_s = min(self.round_trip_s, loop.time() - began)
        return offer.stripe_offer.max_connections


class DownloadStripes(Collector):
    """The stripes of a stream of responses. They are calls of ``OpenStripe``.

    Args:
        watcher_id: names the caller.
        incarnation: its incarnation, if it is a learner or a relay.

    Attributes:
        transfer_id: the number that the main stream's request must have.
    """

    def __init__(self, watcher_id: str, incarnation: types_pb2.Incarnation | None = None) -> None:
        super().__init__()
        self.transfer_id = new_transfer_id()
        self._request = pb.OpenStripeRequest(
            watcher_id=watcher_id, incarnation=incarnation, transfer_id=self.transfer_id
        )
        self._numbers = itertools.count(1)
        self._readers: dict[ExtraConnection, asyncio.Task[None]] = {}

    def open(self, extras: list[ExtraConnection]) -> int:
        """Keeps a stripe open on each of these connections. Returns how many are not resting."""
        for extra in extras:
            if extra not in self._readers:
                self._readers[extra] = asyncio.create_task(self._keep_open(extra))
        return sum(not extra.rest_left_s for extra in extras)

    def record_success(self) -> None:
        """Records that a whole payload has arrived."""
        for extra in self._readers:
            if not extra.rest_left_s:
                extra.record_success()

    async def aclose(self) -> None:
        """Ends the stripes."""
        await cancel(*self._readers.values())

    def _on_lost(self) -> None:
        # All of them rest, so that the next attempt cannot fail in the same way.
        for extra in self._readers:
            extra.record_failure("a chunk did not arrive")

    async def _keep_open(self, extra: ExtraConnection) -> None:
        """Reads a stripe until the transfer ends. After a failure it opens another."""
        while True:
            await asyncio.sleep(extra.rest_left_s)
            try:
                await self._call(extra)
            except DilocoError as error:
                extra.record_failure(error)
            else:
                return

    async def _call(self, extra: ExtraConnection) -> None:
        request = pb.OpenStripeRequest(stripe=next(self._numbers))
        request.MergeFrom(self._request)
        self.add(request.stripe)
        call = watch.stream(
            extra.calls.stream(lambda link: link.synchronizer.OpenStripe(request)),
            request,
            lambda older: extra.calls.stream(lambda link: link.synchronizer.Watch(older)),
        )
        async with contextlib.aclosing(call) as responses:
            await self.read(request.stripe, responses)


def extra_connections(transport: object) -> ExtraConnections | None:
    """Returns a transport's extra connections. A custom transport has none."""
    extras = getattr(transport, "extras", None)
    return extras if isinstance(extras, ExtraConnections) else None
