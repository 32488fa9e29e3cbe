"""The certificates that a process with an authority issues for itself and for its operator.

They last as long as the authority, because its key is on the same machine anyway. They are issued
at every start, and again whenever the authority's files change.

STORE/authority/    the default authority
STORE/tls/          the certificate of this process
STORE/operator/     an operator's certificate, and the file ``address`` with the synchronizers
"""

import asyncio
import dataclasses
import ipaddress
import logging
import math
import os
import secrets
import socket
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import psutil

from decoupled_diloco.config import spellings
from decoupled_diloco.errors import DilocoError, conflict
from decoupled_diloco.files import write_file
from decoupled_diloco.rpc.channel import Address, parse_address
from decoupled_diloco.security.authority import (
    KEY_MODE,
    OPERATOR_ADDRESS,
    locked,
    make_missing_authority,
    open_authority,
    tls_settings,
)
from decoupled_diloco.security.certificates import LOCAL_HOSTS, KeyPair, is_host, issue
from decoupled_diloco.security.identity import Role, Scope
from synchronizer_server.settings import ServerSettings

logger = logging.getLogger(__name__)

_ANY_HOST: Final = ("0.0.0.0", "::")
_CHECK_S: Final = 5.0


class OwnCertificates:
    """Issues them, if the settings name an authority or need one, and otherwise does nothing.

    Args:
        given: the user's settings.
        run_id: the run of a synchronizer; empty for a shard, which has no operator.

    Attributes:
        settings: the settings with the authority and the certificate's files.

    Raises:
        DilocoError: CONFIG_CONFLICT, CONFIG_INVALID, DISK_FULL or STORAGE_FAILED.
    """

    def __init__(self, given: ServerSettings, run_id: str = "") -> None:
        self.settings = given
        self._run_id = run_id
        self._name = f"hub-{secrets.token_hex(4)}"  # Peers of one name would share their limits.
        self._issued_by: KeyPair | None = None
        folder = _default_authority(given, run_id) if given.needs_authority else given.authority
        if folder is None:
            return
        if given.tls_cert or given.tls_key or given.tls_ca or given.insecure:
            raise conflict(
                "with an authority, this process issues its own certificate; leave out tls_cert, "
                "tls_key, tls_ca and insecure, or else authority"
            )
        make_missing_authority(folder)
        self._authority = open_authority(folder)
        self.settings = dataclasses.replace(
            given, authority=folder, **tls_settings(given.store / "tls")
        )
        self._issue()

    def announce(self, port: int) -> tuple[str, ...]:
        """Records the addresses for the operator's commands, and returns those for sites."""
        settings = self.settings
        if self._issued_by is None:
            return ()
        host = parse_address(settings.address).host
        local = Address("127.0.0.1" if host in _ANY_HOST else host, port)
        write_file(
            settings.store / OPERATOR_ADDRESS, ",".join([str(local), *settings.peer_addresses])
        )
        public = Address(_machine_hosts()[0] if host in _ANY_HOST else host, port)
        return (settings.advertise or str(public), *settings.peer_addresses)

    async def keep_current(self) -> None:
        """Follows changes of the authority until it is cancelled."""
        while self._issued_by is not None:
            await asyncio.sleep(_CHECK_S)
            try:
                if self._authority.current() != self._issued_by:
                    await asyncio.to_thread(self._issue)
            except DilocoError as error:
                logger.warning("the certificate of this process is not renewed yet: %s", error)

    def _issue(self) -> None:
        settings = self.settings
        authority = self._authority.current()
        named = [parse_address(x).host for x in (settings.advertise, settings.address) if x]
        extra = filter(None, spellings.addresses(settings.tls_hosts).split(","))
        hosts = dict.fromkeys([*named, *extra, *_machine_hosts(), *LOCAL_HOSTS])
        served = [host for host in hosts if host not in _ANY_HOST]
        self._write(authority, settings.store / "tls", Role.SYNCHRONIZER, served)
        if self._run_id:
            self._write(authority, (settings.store / OPERATOR_ADDRESS).parent, Role.OPERATOR, ())
        self._issued_by = authority

    def _write(self, authority: KeyPair, folder: Path, role: Role, hosts: Sequence[str]) -> None:
        now = datetime.now(UTC)
        scope = Scope(self._run_id)
        pair = issue(authority, role, self._name, hosts=hosts, now=now, days=math.inf, scope=scope)
        with locked(folder):
            write_file(folder / "ca.crt", authority.cert)
            write_file(folder / "tls.key", pair.key, mode=KEY_MODE)
            # A joining site finds the authority in this chain.
            write_file(folder / "tls.crt", pair.cert + authority.cert)


def _default_authority(settings: ServerSettings, run_id: str) -> Path:
    folder = settings.store / "authority"
    is_alone = run_id and not (settings.peers or settings.shards)
    if not (is_alone or os.path.exists(folder)):
        raise conflict(
            "the processes of a hub need one authority, and this one has none; create it with "
            "`diloco certs init`, or take that of a hub's store, and name a copy of its folder in "
            "--authority everywhere. Otherwise give --tls-cert, --tls-key and --tls-ca, or "
            "--insecure on a trusted network"
        )
    return folder


def _machine_hosts() -> list[str]:
    """Returns this machine's addresses and name, beginning with the best guess for other sites."""
    links = {
        ipaddress.ip_address(found.address): link
        for link, listed in psutil.net_if_addrs().items()
        for found in listed
        if found.family == socket.AF_INET
    }
    gateway = _gateway_link()
    ranked = sorted(links, key=lambda x: (not x.is_global, links[x] != gateway))
    addresses = [str(x) for x in ranked if not (x.is_loopback or x.is_link_local)]
    return [*addresses, *filter(is_host, [socket.gethostname()]), "localhost"]


def _gateway_link() -> str:
    """Returns the interface of Linux's default route, which rules out bridges such as Docker's."""
    with suppress(OSError):
        routes = map(str.split, Path("/proc/net/route").read_text().splitlines())
        return next((route[0] for route in routes if route[1] == "00000000"), "")
    return ""
