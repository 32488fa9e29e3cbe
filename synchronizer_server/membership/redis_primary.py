"""Tracks which Redis node is the primary for a run's keys."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
from collections import Counter

from redis import exceptions as redis_errors

from decoupled_diloco.rpc.channel import Address, parse_address
from synchronizer_server.membership.redis_address import RedisAddress
from synchronizer_server.membership.redis_connections import Connections

logger = logging.getLogger(__name__)


class PrimaryLocator:
    """Chooses the node for the next call, and chooses again after that node has failed.

    A wrong choice is harmless: a replica refuses writes, a cluster node redirects, and a deposed
    primary has no replica to acknowledge its writes.

    Args:
        address: the configured address.
        connections: reaches the Sentinels.
        timeout_s: how long to wait for Sentinels that do not answer.
    """

    def __init__(self, address: RedisAddress, connections: Connections, timeout_s: float) -> None:
        self._address = address
        self._connections = connections
        self._timeout_s = timeout_s
        self._configured = itertools.cycle(address.nodes)
        self._current: Address | None = None
        self._failed: Address | None = None
        self._lock = asyncio.Lock()

    async def locate(self) -> Address:
        """Returns the node to call.

        Raises:
            RedisError: no Sentinel names a primary.
        """
        async with self._lock:
            if self._current is None:
                has_sentinels = bool(self._address.service)
                found = await self._ask_sentinels() if has_sentinels else next(self._configured)
                if has_sentinels and found != self._failed:
                    logger.info("the Sentinels name %s as the Redis primary", found)
                self._current = found
            return self._current

    def on_failed(self, node: Address) -> None:
        """Records that a call to this node failed."""
        if node == self._current:
            self._current = None
            self._failed = node

    def on_moved(self, node: Address, target: str) -> None:
        """Follows a cluster node's redirection to ``host:port``. An empty host means its own.

        Raises:
            RedisError: the target is no address.
        """
        host, _, port = target.rpartition(":")
        self._current = _node_at(host or node.host, port)

    async def _ask_sentinels(self) -> Address:
        """Asks all Sentinels at once. A partitioned one may still name the former primary."""
        sentinels = self._address.nodes
        votes: Counter[Address] = Counter()
        failures = dict.fromkeys(sentinels, "no answer")

        async def ask(sentinel: Address) -> None:
            try:
                votes[await self._ask_sentinel(sentinel)] += 1
            except (redis_errors.RedisError, OSError) as error:
                failures[sentinel] = str(error)

        tasks = [asyncio.ensure_future(ask(sentinel)) for sentinel in sentinels]
        try:
            with contextlib.suppress(TimeoutError):
                for answered in asyncio.as_completed(tasks, timeout=self._timeout_s):
                    await answered
                    if 2 * max(votes.values(), default=0) > len(sentinels):
                        break
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        if not votes:
            reasons = "; ".join(f"{sentinel}: {why}" for sentinel, why in failures.items())
            raise redis_errors.RedisError(f"no Sentinel names a primary; {reasons}")
        return max(votes, key=lambda node: (votes[node], node != self._failed))

    async def _ask_sentinel(self, sentinel: Address) -> Address:
        service = self._address.service
        command = ("SENTINEL", "GET-MASTER-ADDR-BY-NAME", service)
        match await self._connections.ask_sentinel(sentinel, command):
            case [bytes(host), bytes(port)]:
                return _node_at(host.decode(errors="replace"), port.decode(errors="replace"))
            case None:
                raise redis_errors.RedisError(f"it monitors no service called {service!r}")
            case reply:
                raise redis_errors.RedisError(f"it does not answer as a Sentinel: {reply!s:.100}")


def _node_at(host: str, port: str) -> Address:
    try:
        return parse_address(f"[{host}]:{port}")
    except ValueError:
        raise redis_errors.RedisError(f"it names the invalid node {host:.100}:{port:.9}") from None
