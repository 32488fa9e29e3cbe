"""Connections to single Redis nodes, with passwords and certificates that follow their files.

redis-py's pools hide which connection a command uses, but ``WAIT`` covers only the writes of its
own connection. Its cluster and Sentinel clients also try nodes one after another, so one dead node
would use up the deadline of a call.
"""

import asyncio
import contextlib
import ipaddress
import socket
import ssl
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import astuple, dataclass, field
from pathlib import Path
from typing import Any, Final

import redis.asyncio as redis_asyncio
from redis import exceptions as redis_errors

from decoupled_diloco.errors import conflict, invalid
from decoupled_diloco.rpc.channel import Address
from decoupled_diloco.security.files import WatchedFiles
from synchronizer_server.membership.redis_address import RedisAddress

Command = tuple[str | int, ...]

_BROKEN: Final = "the handler is closed"

_LOOKUP_PATIENCE_S: Final = 0.1
"""Longest wait for DNS if the host's previous addresses are known."""

_NO_PASSWORD: Final = ""
"""Password of the private key. With None, OpenSSL would prompt for an encrypted key and hang."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RedisFiles:
    """Credential files for Redis. New connections pick up changes to them.

    Attributes:
        ca: trusted CA certificates; None for the system's.
        cert: certificate of this process; None without one.
        key: its private key.
        password: password of the address's user; None if it is in the address or not needed.
        sentinel_password: password of the Sentinels' default user; None if they need none or
            accept the same login as Redis.
    """

    ca: Path | None = None
    cert: Path | None = None
    key: Path | None = None
    password: Path | None = None
    sentinel_password: Path | None = None

    @property
    def given(self) -> list[Path]:
        """All files that are set."""
        return [path for path in astuple(self) if path is not None]


@dataclass(frozen=True, slots=True)
class Login:
    """The arguments of AUTH. Without either of them, AUTH is not sent."""

    username: str | None = None
    password: str | None = field(default=None, repr=False)


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class Credentials:
    """The contents of the files. Each change creates a new object.

    Attributes:
        login: for the data nodes.
        sentinel_login: for Sentinels that require authentication.
        tls: for all connections; None for plaintext.
    """

    login: Login
    sentinel_login: Login
    tls: ssl.SSLContext | None


def watch_credentials(address: RedisAddress, files: RedisFiles) -> Callable[[], Credentials]:
    """Validates the files, and returns a function that gives the current credentials.

    Raises:
        UsageError: CONFIG_CONFLICT, CONFIG_INVALID.
    """
    _check_conflicts(address, files)

    def make(contents: Sequence[bytes]) -> Credentials:
        by_path = dict(zip(files.given, contents, strict=True))
        login = sentinel_login = Login(address.username, address.password)
        if (path := files.password) is not None:
            password = _password(by_path[path], f"redis_password_file {path}")
            login = sentinel_login = Login(address.username, password)
        if (path := files.sentinel_password) is not None:
            password = _password(by_path[path], f"redis_sentinel_password_file {path}")
            sentinel_login = Login(None, password)
        tls = _tls_context(files) if address.is_tls else None
        return Credentials(login=login, sentinel_login=sentinel_login, tls=tls)

    return WatchedFiles(files.given, make).current


def _check_conflicts(address: RedisAddress, files: RedisFiles) -> None:
    if files.password is not None and address.password is not None:
        raise conflict(
            "redis_password_file is given, and the redis address has a password too; remove one"
        )
    if (files.ca or files.cert or files.key) and not address.is_tls:
        raise conflict(
            "redis_ca, redis_cert and redis_key are for TLS: write the address of Redis as "
            "rediss://..., or leave them out"
        )
    if files.sentinel_password is not None and not address.service:
        raise conflict(
            "redis_sentinel_password_file is for Sentinel: write the address of Redis as "
            "redis+sentinel://..., or leave it out"
        )


def _tls_context(files: RedisFiles) -> ssl.SSLContext:
    try:
        context = ssl.create_default_context(cafile=files.ca)
        if files.cert is not None:
            context.load_cert_chain(files.cert, files.key, _NO_PASSWORD)
    except OSError as error:
        raise invalid(f"redis_ca, redis_cert and redis_key cannot be loaded: {error}") from error
    return context


def _password(content: bytes, source: str) -> str:
    text = content.decode(errors="replace").strip()
    if not text or not text.isprintable():
        raise invalid(f"{source} must hold a password on one line")
    return text


class Connection(redis_asyncio.Connection):
    """A connection to a resolved address. It speaks RESP2, which needs no ``HELLO``.

    Args:
        node: the node; its certificate must name this host.
        ip: an IP address of that host.
        tls: None for plaintext.
        login: user and password.
    """

    def __init__(
        self, node: Address, ip: str, tls: ssl.SSLContext | None, login: Login, database: int
    ) -> None:
        super().__init__(
            host=node.host,
            port=node.port,
            db=database,
            username=login.username,
            password=login.password,
            protocol=2,
            # The caller's deadline covers the whole call.
            socket_timeout=None,
            socket_connect_timeout=None,
        )
        self._target: dict[str, Any] = {"host": ip, "port": node.port}
        if tls is not None:
            self._target |= {"ssl": tls, "server_hostname": node.host}

    def _connection_arguments(self) -> Mapping[str, Any]:
        """Overrides the arguments that redis-py passes to ``asyncio.open_connection``."""
        return self._target

    async def execute(self, *commands: Command) -> list[object]:
        """Sends the commands in one round trip. An error reply is returned as a ``ResponseError``.

        Raises:
            RedisError: the connection failed, or the login was refused.
        """
        replies: list[object] = []
        try:
            await self.send_packed_command(self.pack_commands(commands))
            for _ in commands:
                try:
                    replies.append(await self.read_response())
                except redis_errors.ResponseError as error:
                    replies.append(error)
        except RuntimeError as error:
            # uvloop raises this if the connection broke since it was last used.
            if _BROKEN not in str(error):
                raise
            raise redis_errors.ConnectionError("its connection broke") from error
        except ValueError as error:
            raise redis_errors.InvalidResponse("its reply cannot be parsed") from error
        return replies


class Connections:
    """Opens connections, and keeps idle ones for reuse."""

    def __init__(self, credentials: Callable[[], Credentials], database: int) -> None:
        self._credentials = credentials
        self._database = database
        self._idle: list[tuple[Address, Credentials, Connection]] = []
        self._lookups: dict[str, asyncio.Task[list[str] | OSError]] = {}
        self._resolved: dict[str, list[str]] = {}

    @contextlib.asynccontextmanager
    async def to_data_node(self, node: Address) -> AsyncIterator[Connection]:
        """Lends a connection. After any error it is closed, because a reply may still be due."""
        credentials = self._credentials()
        connection = await self._take_idle(node, credentials)
        if connection is None:
            connection = await self._open(node, credentials.tls, credentials.login, self._database)
        try:
            yield connection
        except BaseException:
            await connection.disconnect(nowait=True)
            raise
        self._idle.append((node, credentials, connection))

    async def ask_sentinel(self, node: Address, command: Command) -> object:
        """Runs one command on a new connection. The password is sent only if it is demanded."""
        credentials = self._credentials()
        try:
            return await self._ask(await self._open(node, credentials.tls, Login(), 0), command)
        except redis_errors.AuthenticationError:
            connection = await self._open(node, credentials.tls, credentials.sentinel_login, 0)
            return await self._ask(connection, command)

    async def close_idle(self, *, wait: bool = False) -> None:
        """Closes the connections that no call is using."""
        while self._idle:
            await self._idle.pop()[-1].disconnect(nowait=not wait)

    async def _take_idle(self, node: Address, credentials: Credentials) -> Connection | None:
        while self._idle:
            *opened_with, connection = self._idle.pop()
            if opened_with == [node, credentials]:
                return connection
            await connection.disconnect(nowait=True)
        return None

    async def _ask(self, connection: Connection, command: Command) -> object:
        try:
            return (await connection.execute(command))[0]
        finally:
            await connection.disconnect(nowait=True)

    async def _open(
        self, node: Address, tls: ssl.SSLContext | None, login: Login, database: int
    ) -> Connection:
        async def connect(ip: str) -> Connection:
            connection = Connection(node, ip, tls, login, database)
            try:
                await connection.connect()  # type: ignore[no-untyped-call]
            except BaseException:
                await connection.disconnect(nowait=True)
                raise
            return connection

        *first, last = await self._resolve(node.host)
        for ip in first:
            try:
                return await connect(ip)
            except redis_errors.ConnectionError as error:
                if isinstance(error, redis_errors.AuthenticationError):
                    raise
        return await connect(last)

    async def _resolve(self, host: str) -> list[str]:
        """Returns the host's IP addresses. Concurrent and successive callers share one look-up.

        A look-up cannot be cancelled, and outlasts many calls while DNS is down. One per call would
        fill the thread pool, and uvloop would log each abandoned one as an unretrieved exception.

        A lost node may take a DNS server with it, just when a failover needs new connections. A
        slow look-up therefore yields to the previous addresses, and updates them when it ends.
        """
        with contextlib.suppress(ValueError):
            return [str(ipaddress.ip_address(host))]
        if host not in self._lookups:
            self._lookups[host] = asyncio.ensure_future(self._look_up(host))
            self._lookups[host].add_done_callback(lambda _: self._lookups.pop(host))
        lookup = self._lookups[host]
        await asyncio.wait([lookup], timeout=_LOOKUP_PATIENCE_S if host in self._resolved else None)
        found = lookup.result() if lookup.done() else self._resolved[host]
        if isinstance(found, OSError):
            raise redis_errors.RedisError(f"the name {host} cannot be resolved: {found}")
        return found

    async def _look_up(self, host: str) -> list[str] | OSError:
        """Returns a failure instead of raising it, because no caller may be waiting any more."""
        loop = asyncio.get_running_loop()
        try:
            found = await loop.getaddrinfo(host, None, type=socket.SOCK_STREAM)
        except (OSError, UnicodeError) as error:
            return OSError(str(error))
        self._resolved[host] = list(dict.fromkeys(str(address[0]) for *_, address in found))
        return self._resolved[host]
