"""The address of a Redis deployment: one server, a Sentinel service, or a cluster."""

import re
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import unquote, urlsplit

from decoupled_diloco.errors import UsageError, conflict, invalid
from decoupled_diloco.rpc.channel import Address, is_loopback, parse_address

_REDIS_PORT: Final = 6379
_SENTINEL_PORT: Final = 26379
_URL: Final = re.compile(
    r"(?:redis(?P<tls>s)?(?:\+(?P<kind>sentinel|cluster))?://)?"
    r"(?:(?P<login>[^/?#]*)@)?(?P<hosts>[^/?#@]+)(?:/(?P<path>[^?#]*))?",
    re.IGNORECASE,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class RedisAddress:
    """A parsed address.

    Attributes:
        nodes: the server, the Sentinels, or some nodes of the cluster.
        service: the name under which the Sentinels monitor the primary; empty without Sentinel.
        username: the ACL user; None for the default user.
        password: the password in the address, if any.
    """

    nodes: tuple[Address, ...]
    service: str
    database: int
    is_tls: bool
    username: str | None
    password: str | None = field(repr=False)

    def __str__(self) -> str:
        """The address without scheme and credentials, for messages."""
        return ",".join(map(str, self.nodes)) + (f"/{self.service}" if self.service else "")


def parse_redis_address(text: str) -> RedisAddress:
    """Parses one of the following forms. ``rediss`` in place of ``redis`` selects TLS.

    - ``redis://[user:password@]host[:port][/db]``, or ``host:port``
    - ``redis+sentinel://[user:password@]host[:port][,host[:port]...]/service[/db]``
    - ``redis+cluster://[user:password@]host[:port][,host[:port]...]``

    Raises:
        UsageError: ``CONFIG_INVALID``. The message omits the address, which may hold a password.
    """
    match = _URL.fullmatch(text.strip())
    if match is None:
        raise _invalid()
    kind = (match["kind"] or "").lower()
    service = ""
    database = match["path"] or ""
    if kind == "sentinel":
        service, _, database = database.partition("/")
    port = _SENTINEL_PORT if kind == "sentinel" else _REDIS_PORT
    nodes = tuple(dict.fromkeys(_node(host, port) for host in match["hosts"].split(",")))
    if database and not database.isdecimal():
        raise _invalid()
    if kind == "sentinel" and not service:
        raise _invalid("it lacks the name under which the Sentinels monitor the primary")
    if kind == "cluster" and int(database or 0):
        raise _invalid("a cluster has only database 0")
    if not kind and len(nodes) > 1:
        raise _invalid("only Sentinel and cluster addresses may list several hosts")
    username, colon, password = (match["login"] or "").partition(":")
    return RedisAddress(
        nodes=nodes,
        service=unquote(service),
        database=int(database or 0),
        is_tls=match["tls"] is not None,
        username=unquote(username) or None,
        password=unquote(password) if colon else None,
    )


def require_secure_redis(text: str, *, insecure: bool) -> None:
    """Refuses plaintext to a Redis on another machine unless ``insecure`` is set.

    Raises:
        UsageError: ``CONFIG_CONFLICT``, or as `parse_redis_address`.
    """
    address = parse_redis_address(text)
    if not (insecure or address.is_tls or all(map(is_loopback, address.nodes))):
        raise conflict(
            f"Redis at {address} would be reached in plaintext, so anyone on the network could "
            "read its password and choose the leader; enable TLS in Redis and write rediss in "
            "place of redis, or run without any TLS and pass --insecure"
        )


def _node(text: str, default_port: int) -> Address:
    try:
        parts = urlsplit(f"//{text.strip()}")
        return parse_address(
            str(Address(unquote(parts.hostname or ""), parts.port or default_port))
        )
    except ValueError:
        raise _invalid() from None


def _invalid(why: str = "") -> UsageError:
    return invalid(
        f"the address of Redis cannot be read{f': {why}' if why else ''}; write "
        "redis://[user:password@]host[:port][/db], redis+sentinel://host:port,host:port/service "
        "or redis+cluster://host:port,host:port, with rediss in place of redis for TLS"
    )
