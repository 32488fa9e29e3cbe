"""Passwords and certificates for Redis, reloaded when their files change."""

import ssl
from collections.abc import Callable, Sequence
from dataclasses import astuple, dataclass, field
from pathlib import Path
from typing import Final

from decoupled_diloco.errors import conflict, invalid
from decoupled_diloco.security.files import WatchedFiles
from synchronizer_server.membership.redis_address import RedisAddress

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
