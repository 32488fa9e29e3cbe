"""The Redis client that membership and the leader lease share.

It finds the primary, puts a deadline on every call, waits for replicas where a result must survive
a failover of Redis, translates redis-py's errors, and validates every reply.
"""

import asyncio
import contextlib
import hashlib
import itertools
import logging
import re
from collections import Counter
from collections.abc import Sequence
from functools import cache
from typing import Final

from redis import exceptions as redis_errors

from decoupled_diloco.errors import DilocoError, Reason, invalid
from decoupled_diloco.rpc.channel import Address, parse_address
from decoupled_diloco.tasks import cancel
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.membership.redis_address import RedisAddress, parse_redis_address
from synchronizer_server.membership.redis_connections import (
    Command,
    Connection,
    Connections,
    RedisFiles,
    watch_credentials,
)

logger = logging.getLogger(__name__)

MAX_EXACT: Final = 2**53 - 1
"""Largest number that is written, because Lua's numbers are doubles."""

MAX_TERM: Final = 2**50
"""Largest term or incarnation number that is accepted from Redis.

A corrupt value with no room above it would block every later election or join.
"""

_INCARNATION: Final = re.compile(rb"(\d{1,16})\.(\d{1,16})")
_NUMBER: Final = re.compile(rb"\d{1,18}")
_MALFORMED: Final = re.compile(r"MALFORMED (\w+)")
_NO_FILES: Final = RedisFiles()

_WAIT_SHARE: Final = 0.75
"""Share of a call's remaining time that WAIT may take, so that its count still arrives."""

_CHECK: Final = (
    "check that it runs, that this address is right, and that user, password and certificates are "
    "valid"
)

# redis-py strips the code from an error reply if its version has a class for that code.
_CODES: Final = {
    redis_errors.MovedError: "MOVED",
    redis_errors.AskError: "ASK",
    redis_errors.TryAgainError: "TRYAGAIN",
    redis_errors.ReadOnlyError: "READONLY",
    redis_errors.NoScriptError: "NOSCRIPT",
}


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
            await cancel(*tasks)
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


class RedisClient:
    """Connections of one process to Redis (5 or newer) or Valkey, for one run.

    A call never takes longer than ``timeout_s``: a Redis that is gone or frozen gives
    ``MEMBERSHIP_UNAVAILABLE``. After any failure, the client closes its connections and looks for
    the primary again.

    Args:
        address: see `parse_redis_address`.
        run_id: the run; it is part of every key.
        files: certificates and passwords.
        timeout_s: deadline of a whole call, including the search for the primary.
        min_replicas: replicas that must acknowledge a replicated script. None means one with
            Sentinel, and otherwise one whenever the primary reports a connected replica.

    Attributes:
        where: the address, without credentials.
        trouble: why the last call failed; empty if it succeeded, None before the first call.
        num_failures: attempts that have failed, including those that were repeated at once.

    Raises:
        UsageError: ``CONFIG_INVALID`` for an invalid address, run id or file. ``CONFIG_CONFLICT``
            for files that do not fit the address.
    """

    def __init__(
        self,
        address: str,
        run_id: str,
        *,
        files: RedisFiles = _NO_FILES,
        timeout_s: float = 2.0,
        min_replicas: int | None = None,
    ) -> None:
        if not run_id or set(run_id) & set("{}"):
            raise invalid(f"run id {run_id!r} must be non-empty and contain no braces")
        parsed = parse_redis_address(address)
        self.where = str(parsed)
        self.run_id = run_id
        self.trouble: str | None = None
        self.num_failures = 0
        # the braces make a Redis cluster keep all keys of a run on one node, as scripts need
        self._prefix = f"diloco:{{{run_id}}}:g0:"
        self._timeout_s = timeout_s
        self._min_replicas = 1 if min_replicas is None and parsed.service else min_replicas
        # Enough for a stale connection, every configured node, and a redirection.
        self._num_attempts = len(parsed.nodes) + 2
        self._connections = Connections(watch_credentials(parsed, files), parsed.database)
        self._primary = PrimaryLocator(parsed, self._connections, timeout_s / 2)

    def key(self, name: str) -> str:
        """Returns the full Redis key for a name in this run."""
        return self._prefix + name

    async def run(
        self, script: str, keys: Sequence[str], *args: str | int, replicated: bool = False
    ) -> object:
        """Runs a Lua script with one EVALSHA, after loading it if needed. The reply is unvalidated.

        Args:
            script: its text. It must be safe to repeat.
            keys: its ``KEYS``.
            *args: its ``ARGV``.
            replicated: return only once ``min_replicas`` replicas hold everything that the script
                wrote or read, and raise ``MEMBERSHIP_UNAVAILABLE`` otherwise.
        """
        command = ("EVALSHA", _sha1(script), len(keys), *keys, *args)
        return await self._call(command, script, replicated=replicated)

    async def get(self, name: str) -> object:
        """Returns the unvalidated bytes of a key, or None if it does not exist."""
        return await self._call(("GET", self.key(name)), "", replicated=False)

    async def aclose(self) -> None:
        """Closes the connections. Calling it again does nothing."""
        with contextlib.suppress(redis_errors.RedisError, OSError):
            async with asyncio.timeout(self._timeout_s):
                await self._connections.close_idle(wait=True)

    # -- replies ---------------------------------------------------------------------------------

    def malformed(self, key: str, value: object) -> DilocoError:
        """Returns the error for an invalid stored value."""
        return DilocoError(
            Reason.MALFORMED,
            f"Redis at {self.where} holds an invalid {key} ({str(value)[:100]}); remove "
            f"the keys of {self._prefix}* that another program wrote",
            address=self.where,
            key=key,
        )

    def number(self, key: str, value: object, *, at_least: int = 0) -> int:
        """Reads a decimal number.

        Raises:
            DilocoError: ``MALFORMED``.
        """
        if isinstance(value, bytes) and _NUMBER.fullmatch(value) and int(value) >= at_least:
            return int(value)
        raise self.malformed(key, value)

    def term(self, key: str, value: object) -> int:
        """Reads a term, which is at least 1.

        Raises:
            DilocoError: ``MALFORMED``.
        """
        if (term := self.number(key, value, at_least=1)) > MAX_TERM:
            raise self.malformed(key, value)
        return term

    def text(self, key: str, value: object) -> str:
        """Reads UTF-8.

        Raises:
            DilocoError: ``MALFORMED``.
        """
        if isinstance(value, bytes):
            with contextlib.suppress(UnicodeDecodeError):
                return value.decode()
        raise self.malformed(key, value)

    def incarnation(self, value: object) -> Incarnation:
        """Reads "term.number".

        Raises:
            DilocoError: ``MALFORMED``.
        """
        match = _INCARNATION.fullmatch(value) if isinstance(value, bytes) else None
        if match is None or max(int(match[1]), int(match[2])) > MAX_TERM:
            raise self.malformed("incarnations", value)
        return Incarnation(int(match[1]), int(match[2]))

    # -- calls -----------------------------------------------------------------------------------

    async def _call(self, command: Command, script: str, *, replicated: bool) -> object:
        """Applies the deadline and maps errors to MALFORMED or MEMBERSHIP_UNAVAILABLE."""
        deadline = asyncio.get_running_loop().time() + self._timeout_s
        try:
            async with asyncio.timeout_at(deadline):
                reply = await self._call_primary(command, script, deadline if replicated else None)
        except TimeoutError as error:
            raise self._unavailable(f"no answer within {self._timeout_s} s") from error
        except redis_errors.ResponseError as error:
            raise self._refused(_text(error)) from error
        except (redis_errors.RedisError, OSError) as error:
            raise self._unavailable(str(error)) from error
        self.trouble = ""
        return reply

    async def _call_primary(
        self, command: Command, script: str, replicate_by: float | None
    ) -> object:
        """Runs a command, and repeats it at once if another connection or node may succeed."""
        attempts_left = self._num_attempts
        while True:
            node = await self._primary.locate()
            attempts_left -= 1
            try:
                async with self._connections.to_data_node(node) as connection:
                    return await self._execute(connection, command, script, replicate_by)
            except BaseException as error:  # the deadline arrives as a cancellation
                self.num_failures += 1
                self._primary.on_failed(node)
                await self._connections.close_idle()
                if not (self._prepare_retry(node, error) and attempts_left):
                    raise

    def _prepare_retry(self, node: Address, error: BaseException) -> bool:
        """Follows a redirection, and returns whether the failed call is worth repeating now."""
        if isinstance(error, redis_errors.ResponseError):
            if _has_code(error, "MOVED"):
                self._primary.on_moved(node, str(error).rpartition(" ")[2])
                return True
            return "READONLY" in _text(error)  # Redis 6 and older wrap it in a script error
        is_refused = isinstance(error, redis_errors.AuthenticationError)
        return isinstance(error, redis_errors.ConnectionError) and not is_refused

    async def _execute(
        self, connection: Connection, command: Command, script: str, replicate_by: float | None
    ) -> object:
        asks_role = replicate_by is not None and self._min_replicas is None
        reply, *role = await connection.execute(command, *[("ROLE",)] * asks_role)
        if _has_code(reply, "MOVED"):  # a cluster's replica names the primary too
            _check(reply)
        num_replicas = self._replicas_to_await(role[0]) if role else self._min_replicas
        if _has_code(reply, "NOSCRIPT"):
            loaded, reply = await connection.execute(("SCRIPT", "LOAD", script), command)
            _check(loaded)
        _check(reply)
        if replicate_by is not None and num_replicas:
            await self._await_replicas(connection, num_replicas, replicate_by)
        return reply

    def _replicas_to_await(self, role: object) -> int:
        """Decides from the reply to ROLE, where ``min_replicas`` is not set."""
        match role:
            case [b"master", _, list(replicas)]:
                return min(len(replicas), 1)
            case [b"sentinel", *_]:
                raise redis_errors.RedisError("it is a Sentinel, which needs redis+sentinel://")
            case [b"slave" | b"replica", *_]:
                # A script that only reads succeeds on a replica, whose data may be old.
                raise redis_errors.ResponseError("READONLY")
        if _has_code(role, "BUSY"):  # a slow script, which says nothing about the replicas
            _check(role)
        if self._min_replicas is None:
            logger.info(
                "Redis at %s refuses ROLE, so it is taken to have no replicas; if it has any, set "
                "redis_min_replicas",
                self.where,
            )
        self._min_replicas = 0
        return 0

    async def _await_replicas(self, connection: Connection, wanted: int, deadline: float) -> None:
        """Waits until replicas hold all that the primary has executed so far.

        WAIT covers only this connection's last write, and the script may have written nothing but
        read what another call wrote. The extra write makes WAIT cover that too.
        """
        left_s = deadline - asyncio.get_running_loop().time()
        wait = ("WAIT", wanted, max(1, int(left_s * _WAIT_SHARE * 1e3)))  # 0 would wait forever
        written, count = await connection.execute(("SET", self.key("barrier"), 1), wait)
        _check(written)
        if not isinstance(count, int):
            raise redis_errors.RedisError(
                f"it refuses WAIT: {count!s:.100}; allow that command, or set redis_min_replicas "
                "to 0 and accept that a failover of Redis can lose rounds"
            )
        if count < wanted:
            # A failover of Redis may undo the call, so it counts as unanswered.
            raise self._unavailable(
                f"{count} of {wanted} required replicas acknowledged in time",
                "check that its replicas run and reach the primary, and see redis_min_replicas",
            )

    def _refused(self, text: str) -> DilocoError:
        """Returns the error for an error reply."""
        found = _MALFORMED.search(text)
        if found is not None or "WRONGTYPE" in text:
            return self.malformed(found[1] if found else "value", text[-100:])
        if "READONLY" in text:
            remedy = "wait for its failover to end, or give the address of the primary"
            return self._unavailable("it is a read-only replica", remedy)
        if text.startswith(("MOVED ", "ASK ", "TRYAGAIN ")):
            why = "the cluster is moving the run's keys to another node"
            return self._unavailable(why, "if this lasts, run `redis-cli --cluster check`")
        return self._unavailable(text)

    def _unavailable(self, why: str, remedy: str = _CHECK) -> DilocoError:
        self.trouble = why
        return DilocoError(
            Reason.MEMBERSHIP_UNAVAILABLE,
            f"Redis at {self.where} cannot be used ({why}); {remedy}",
            address=self.where,
        )


@cache
def _sha1(script: str) -> str:
    return hashlib.sha1(script.encode(), usedforsecurity=False).hexdigest()


def _check(reply: object) -> None:
    if isinstance(reply, redis_errors.ResponseError):
        raise reply


def _has_code(reply: object, code: str) -> bool:
    return isinstance(reply, redis_errors.ResponseError) and _text(reply).startswith(f"{code} ")


def _text(error: redis_errors.ResponseError) -> str:
    """Returns an error reply with its code."""
    code = _CODES.get(type(error))
    return str(error) if code is None else f"{code} {error}"
