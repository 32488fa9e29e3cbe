"""The Redis client that membership and the leader lease share.

It translates redis-py's errors, puts a deadline on every call, and validates every reply.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import re
import ssl
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import redis.asyncio as redis_asyncio
from redis import exceptions as redis_errors
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.rpc.channel import is_loopback
from decoupled_diloco.security.files import WatchedFiles
from decoupled_diloco.values.versions import Incarnation

logger = logging.getLogger(__name__)

MAX_EXACT: Final = 2**53 - 1
"""Largest number that is written, because Lua's numbers are doubles."""

MAX_TERM: Final = 2**50
"""Largest term or incarnation number that is accepted from Redis.

A corrupt value with no room above it would block every later election or join.
"""

Script = Callable[[Sequence[str], Sequence[str | int]], Coroutine[Any, Any, object]]
"""Runs a script with keys and arguments, and returns the unvalidated reply."""

_BROKEN: Final = "the handler is closed"
_INCARNATION: Final = re.compile(rb"(\d{1,16})\.(\d{1,16})")
_NUMBER: Final = re.compile(rb"\d{1,18}")
_MALFORMED: Final = re.compile(r"MALFORMED (\w+)")


@dataclass(frozen=True, slots=True, kw_only=True)
class RedisFiles:
    """Credential files for Redis. New connections pick up changes to them.

    Attributes:
        ca: trusted CA certificates; None for the system's.
        cert: certificate of this process; None without one.
        key: its private key.
        password: password of the address's user; None if it is in the address or not needed.
    """

    ca: Path | None = None
    cert: Path | None = None
    key: Path | None = None
    password: Path | None = None

    @property
    def of_tls(self) -> list[Path]:
        """The TLS files that are set."""
        return [path for path in (self.ca, self.cert, self.key) if path is not None]

    @property
    def given(self) -> list[Path]:
        """All files that are set."""
        return [*self.of_tls, *([] if self.password is None else [self.password])]


_NO_FILES: Final = RedisFiles()

_NO_PASSWORD: Final = ""
"""Password of the private key. With None, OpenSSL would prompt for an encrypted key and hang."""


class RedisClient:
    """Connections of one process to a Redis server (5 or newer), for one group of one run.

    A call never takes longer than ``timeout_s``: a Redis that is gone or frozen gives
    ``MEMBERSHIP_UNAVAILABLE``, and the next call tries again.

    Args:
        address: ``redis://[user:password@]host[:port][/db]``, ``rediss://...``, or ``host:port``.
        run_id: the run; it is part of every key.
        group: group of fragments.
        files: certificates and password.
        timeout_s: deadline for connecting, for each reply, and for a whole call.

    Attributes:
        run_id: the run.
        where: host:port, without credentials.
        trouble: why the last call failed; empty if it succeeded, None before the first call.

    Raises:
        UsageError: ``CONFIG_INVALID`` for an invalid address, run id or file. ``CONFIG_CONFLICT``
            for TLS files without ``rediss://``, or a password in both the address and a file.
    """

    def __init__(
        self,
        address: str,
        run_id: str,
        *,
        group: int = 0,
        files: RedisFiles = _NO_FILES,
        timeout_s: float = 2.0,
    ) -> None:
        if not run_id or set(run_id) & set("{}"):
            raise UsageError(
                Reason.CONFIG_INVALID, f"run id {run_id!r} must be non-empty and contain no braces"
            )
        url, self.where = _parse(address)
        self.run_id = run_id
        self.trouble: str | None = None
        # the braces make a Redis cluster keep all keys of a run on one node, as scripts need
        self._prefix = f"diloco:{{{run_id}}}:g{group}:"
        self._timeout_s = timeout_s
        self._url = url
        if not url.startswith("rediss:") and not is_loopback(self.where):
            logger.warning(
                "Redis at %s is reached in plaintext: an attacker on the network can read its "
                "password and choose the leader; write its address as rediss://...",
                self.where,
            )
        self._files = files
        self._watched = _watched(url, files)
        self._read = None if self._watched is None else self._watched.current()
        self._redis = redis_asyncio.Redis.from_pool(self._new_pool())

    def _new_pool(self) -> redis_asyncio.ConnectionPool:
        tls: dict[str, Any] = {}
        if self._url.startswith("rediss:"):
            tls = {
                "ssl_cert_reqs": "required",
                "ssl_check_hostname": True,
                "ssl_ca_certs": _text(self._files.ca),
                "ssl_certfile": _text(self._files.cert),
                "ssl_keyfile": _text(self._files.key),
                "ssl_password": _NO_PASSWORD,
            }
        return redis_asyncio.ConnectionPool.from_url(
            self._url,
            socket_timeout=self._timeout_s,
            socket_connect_timeout=self._timeout_s,
            # a connection that broke while idle is replaced at once; timeouts are not retried
            retry=Retry(NoBackoff(), 1, supported_errors=(redis_errors.ConnectionError,)),
            decode_responses=False,
            **tls,
            **({} if self._read is None else {"password": self._read.password}),
        )

    async def _renew(self) -> None:
        """Replaces the pool if the files have changed, since open connections never reload them."""
        if self._watched is None or self._watched.current() is self._read:
            return
        self._read = self._watched.current()
        left, self._redis.connection_pool = self._redis.connection_pool, self._new_pool()
        # Close only idle connections, so that calls in flight can finish.
        await left.disconnect(inuse_connections=False)

    def key(self, name: str) -> str:
        """Returns the full Redis key for a name in this run and group."""
        return self._prefix + name

    def script(self, text: str) -> Script:
        """Wraps a Lua script as a call: one EVALSHA, after loading the script if needed."""
        registered = self._redis.register_script(text)

        async def run(keys: Sequence[str], args: Sequence[str | int]) -> object:
            async with self._errors():
                return await registered(keys=keys, args=args)

        return run

    async def get(self, name: str) -> object:
        """Returns the unvalidated bytes of a key, or None if it does not exist."""
        async with self._errors():
            return await self._redis.get(self.key(name))

    async def aclose(self) -> None:
        """Closes the connections. Calling it again does nothing."""
        with contextlib.suppress(redis_errors.RedisError, OSError, TimeoutError):
            async with asyncio.timeout(self._timeout_s):
                await self._redis.aclose()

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
        term = self.number(key, value, at_least=1)
        if term > MAX_TERM:
            raise self.malformed(key, value)
        return term

    def text(self, key: str, value: object) -> str:
        """Reads UTF-8.

        Raises:
            DilocoError: ``MALFORMED``.
        """
        try:
            if isinstance(value, bytes):
                return value.decode()
        except UnicodeDecodeError:
            pass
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

    @contextlib.asynccontextmanager
    async def _errors(self) -> AsyncIterator[None]:
        """Applies the deadline and maps errors to MALFORMED or MEMBERSHIP_UNAVAILABLE."""
        try:
            async with asyncio.timeout(self._timeout_s):
                await self._renew()
                yield
        except redis_errors.ResponseError as error:
            text = str(error)
            found = _MALFORMED.search(text)
            if found is not None or "WRONGTYPE" in text:
                raise self.malformed(found[1] if found else "value", text[-100:]) from error
            raise self._unavailable(text) from error
        except TimeoutError as error:
            raise self._unavailable(f"no answer within {self._timeout_s} s") from error
        except (redis_errors.RedisError, OSError) as error:
            raise self._unavailable(str(error)) from error
        except RuntimeError as error:
            # uvloop raises this if the connection broke since it was last used.
            if _BROKEN not in str(error):
                raise
            raise self._unavailable("its connection broke") from error
        else:
            self.trouble = ""

    def _unavailable(self, why: str) -> DilocoError:
        self.trouble = why
        return DilocoError(
            Reason.MEMBERSHIP_UNAVAILABLE,
            f"Redis at {self.where} cannot be used ({why}); check that it runs, that this "
            "address is right, and that user, password and certificates are valid",
            address=self.where,
        )


@dataclass(frozen=True, slots=True, eq=False)
class _Read:
    """The contents of the files. Each change creates a new object."""

    password: str | None


def _watched(url: str, files: RedisFiles) -> WatchedFiles[_Read] | None:
    """Returns a watcher that validates and reloads the files, or None if there are none.

    Raises:
        UsageError: CONFIG_CONFLICT, CONFIG_INVALID.
    """
    if not files.given:
        return None
    if files.password is not None and urlsplit(url).password is not None:
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            "redis_password_file is given, and the redis address has a password too; remove one",
        )
    if files.of_tls and not url.startswith("rediss:"):
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            "redis_ca, redis_cert and redis_key are for TLS: write the address of Redis as "
            "rediss://..., or leave them out",
        )

    def make(contents: Sequence[bytes]) -> _Read:
        password = None if files.password is None else _password(contents[-1], files.password)
        if not files.of_tls:
            return _Read(password)
        try:
            context = ssl.create_default_context(cafile=files.ca)
            if files.cert is not None:
                context.load_cert_chain(files.cert, files.key, _NO_PASSWORD)
        except (ssl.SSLError, OSError) as error:
            raise UsageError(
                Reason.CONFIG_INVALID,
                f"redis_ca, redis_cert and redis_key cannot be loaded: {error}",
            ) from error
        return _Read(password)

    return WatchedFiles(files.given, make)


def _password(content: bytes, path: Path) -> str:
    text = content.decode(errors="replace").strip()
    if not text or not text.isprintable():
        raise UsageError(
            Reason.CONFIG_INVALID, f"redis_password_file {path} must hold a password on one line"
        )
    return text


def _text(path: Path | None) -> str | None:
    return None if path is None else str(path)


def _parse(address: str) -> tuple[str, str]:
    """Returns the URL for redis-py, with a lowercase scheme, and host:port for messages.

    Raises:
        UsageError: ``CONFIG_INVALID``. The message omits the address, which may hold a password.
    """
    url = address if "://" in address else f"redis://{address}"
    try:
        parts = urlsplit(url)
        port = parts.port or 6379
    except ValueError:
        parts, port = urlsplit(""), 0
    database = parts.path.removeprefix("/")
    known = parts.scheme in ("redis", "rediss") and (database.isdecimal() or not database)
    if not known or not parts.hostname or parts.query or parts.fragment:
        raise UsageError(
            Reason.CONFIG_INVALID,
            "the address of Redis cannot be read; write redis://[user:password@]host[:port][/db], "
            "rediss:// for TLS, or host:port",
        )
    host = f"[{parts.hostname}]" if ":" in parts.hostname else parts.hostname
    return parts.scheme + url[len(parts.scheme) :], f"{host}:{port}"
