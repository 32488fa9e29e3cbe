"""The border between the synchronizer and Redis, shared by membership and lease.

Foreign errors are mapped here, every call is bounded in time, and nothing that Redis says is
believed before it was checked.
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
"""Highest number that is written: Lua's numbers are doubles."""

MAX_TERM: Final = 2**50
"""Highest term that is believed, and highest number of a life: one above which nobody could bid, or
join, would end the run for ever."""

Script = Callable[[Sequence[str], Sequence[str | int]], Coroutine[Any, Any, object]]
"""Runs a script with keys and arguments; the answer is not checked yet."""

_BROKEN: Final = "the handler is closed"
_INCARNATION: Final = re.compile(rb"(\d{1,16})\.(\d{1,16})")
_NUMBER: Final = re.compile(rb"\d{1,18}")
_MALFORMED: Final = re.compile(r"MALFORMED (\w+)")


@dataclass(frozen=True, slots=True, kw_only=True)
class RedisFiles:
    """Files for the connections to Redis; read again for new ones once they change.

    Attributes:
        ca: authorities whose certificates are trusted; None for those of the system.
        cert: certificate of this process; None without one.
        key: its private key.
        password: password of the user in the address; None where it stands there, or there is none.
    """

    ca: Path | None = None
    cert: Path | None = None
    key: Path | None = None
    password: Path | None = None

    @property
    def of_tls(self) -> list[Path]:
        """Those of TLS that are given."""
        return [path for path in (self.ca, self.cert, self.key) if path is not None]

    @property
    def given(self) -> list[Path]:
        """Those that are given."""
        return [*self.of_tls, *([] if self.password is None else [self.password])]


_NO_FILES: Final = RedisFiles()

_NO_PASSWORD: Final = ""
"""Of a private key: without it, OpenSSL asks on the terminal for that of an encrypted one, and
waits."""


class RedisClient:
    """Connections of one process to a Redis server (5 or newer), for one group of one run.

    A call never takes longer than ``timeout_s``: a Redis that is gone or frozen gives
    ``MEMBERSHIP_UNAVAILABLE``, and the next call tries again.

    Args:
        address: ``redis://[user:password@]host[:port][/db]``, ``rediss://...``, or ``host:port``.
        run_id: the run; it is part of every key.
        group: group of fragments.
        files: certificates and password.
        timeout_s: bound on connecting, on an answer, and on a whole call.

    Attributes:
        run_id: the run.
        where: host:port, without credentials.
        trouble: why the last call failed; empty where it was answered, None before the first.

    Raises:
        UsageError: ``CONFIG_INVALID`` for an address, run id or file that cannot be right,
            ``CONFIG_CONFLICT`` for files of TLS without it, or a password in two places.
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
                Reason.CONFIG_INVALID, f"run id {run_id!r} must have a character and no brace"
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
                "Redis at %s is reached in plaintext: who is on the way reads its password, and "
                "decides who leads; write its address as rediss://...",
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
            # a connection that broke while idle is replaced at once; time-outs are not repeated
            retry=Retry(NoBackoff(), 1, supported_errors=(redis_errors.ConnectionError,)),
            decode_responses=False,
            **tls,
            **({} if self._read is None else {"password": self._read.password}),
        )

    async def _renew(self) -> None:
        """Other connections once the files have changed: redis-py reads them once for each."""
        if self._watched is None or self._watched.current() is self._read:
            return
        self._read = self._watched.current()
        left, self._redis.connection_pool = self._redis.connection_pool, self._new_pool()
        # What is under way goes on; who is done with it is closed with the pool.
        await left.disconnect(inuse_connections=False)

    def key(self, name: str) -> str:
        """The full key of one thing of this group of this run."""
        return self._prefix + name

    def script(self, text: str) -> Script:
        """A Lua script as a call: one EVALSHA, loaded first where Redis does not know it."""
        registered = self._redis.register_script(text)

        async def run(keys: Sequence[str], args: Sequence[str | int]) -> object:
            async with self._errors():
                return await registered(keys=keys, args=args)

        return run

    async def get(self, name: str) -> object:
        """What a key holds, as bytes that are not checked yet; None where there is none."""
        async with self._errors():
            return await self._redis.get(self.key(name))

    async def aclose(self) -> None:
        """Closes the connections. Calling it again does nothing."""
        with contextlib.suppress(redis_errors.RedisError, OSError, TimeoutError):
            async with asyncio.timeout(self._timeout_s):
                await self._redis.aclose()

    def malformed(self, key: str, value: object) -> DilocoError:
        """The error for something that is not ours."""
        return DilocoError(
            Reason.MALFORMED,
            f"Redis at {self.where} holds a {key} that is not ours ({str(value)[:100]}); remove "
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
        """Reads a term of leadership, from 1.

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
        """The border: everything that redis-py may raise becomes one of two reasons."""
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
            # So says uvloop where a connection has broken since the last look at it.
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
            "address is right, and that user, password and certificates fit",
            address=self.where,
        )


@dataclass(frozen=True, slots=True, eq=False)
class _Read:
    """What the files held: another object each time that they have changed."""

    password: str | None


def _watched(url: str, files: RedisFiles) -> WatchedFiles[_Read] | None:
    """The files.

    Raises:
        UsageError: CONFIG_CONFLICT, CONFIG_INVALID.
    """
    if not files.given:
        return None
    if files.password is not None and urlsplit(url).password is not None:
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            "redis_password_file is given, and redis holds a password, too; leave that one out",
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
                f"redis_ca, redis_cert and redis_key make no sense together: {error}",
            ) from error
        return _Read(password)

    return WatchedFiles(files.given, make)


def _password(content: bytes, path: Path) -> str:
    text = content.decode(errors="replace").strip()
    if not text or not text.isprintable():
        raise UsageError(
            Reason.CONFIG_INVALID, f"redis_password_file {path} holds no password in one line"
        )
    return text


def _text(path: Path | None) -> str | None:
    return None if path is None else str(path)


def _parse(address: str) -> tuple[str, str]:
    """Returns the URL for redis-py, its scheme in small letters, and host:port for messages.

    Raises:
        UsageError: ``CONFIG_INVALID``. The message never repeats the address, which may hold a
            password; nor does host:port.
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
