"""Parses synchronizer addresses, both configured ones and those received from peers."""

import contextlib
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Final

from decoupled_diloco.config import spellings
from decoupled_diloco.errors import UsageError, invalid
from decoupled_diloco.rpc.channel import is_loopback, parse_address
from decoupled_diloco.security.credentials import Security

MAX_ADDRESSES: Final = 16
_MAX_READ: Final = 64
_MAX_CHARACTERS: Final = 262
"""A DNS name of 253 characters, brackets, a colon and a port."""


def read_addresses(addresses: str | Sequence[str]) -> tuple[str, ...]:
    """Parses one or more ``host:port`` addresses, given as a sequence or separated by commas.

    Returns:
        The addresses in order, without duplicates.

    Raises:
        UsageError: CONFIG_INVALID, naming the invalid address.
    """
    parts = addresses.split(",") if isinstance(addresses, str) else list(addresses)
    if not parts or len(parts) > MAX_ADDRESSES:
        raise invalid(
            f"address lists {len(parts)} synchronizers; give between 1 and {MAX_ADDRESSES}"
        )
    return tuple(dict.fromkeys(str(parse_address(spellings.addresses(part))) for part in parts))


def usable_addresses(named: Iterable[str], security: Security) -> tuple[str, ...]:
    """Returns the addresses received from a peer that this process may connect to.

    Args:
        named: untrusted input. Only the start of a long list is read.
        security: without TLS or ``insecure``, only loopback addresses are allowed.
    """
    found = []
    beyond = security.insecure or security.is_tls
    for text in islice(named, _MAX_READ):
        if len(text) > _MAX_CHARACTERS:
            continue
        with contextlib.suppress(UsageError):
            address = parse_address(text.strip())
            if address.port and (beyond or is_loopback(address)):
                found.append(str(address))
    return tuple(dict.fromkeys(found))
