"""Certificates and tokens of a fleet as files of one folder, for ``diloco certs``.

authority/ca.crt, ca.key        who signs; its key belongs on no machine of the fleet
ROLE/NAME/tls.crt, tls.key      of one process, with ca.crt beside them
ROLE/NAME/token                 its bearer token
redis/tls.crt, tls.key          of Redis, with ca.crt and password.sha256 beside them
synchronizer/redis-password     what synchronizers show to it
synchronizer/denied             peers that they refuse (denied_file): nobody at first
"""

from __future__ import annotations

import contextlib
import datetime
import fcntl
import hashlib
import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import Final

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.security.certificates import (
    KeyPair,
    check_pair,
    issue,
    issue_server,
    load_certificate,
    new_authority,
)
from decoupled_diloco.security.identity import Role, parse_principal
from decoupled_diloco.security.tokens import new_token, table_line
from learner_client.checkpoint.files import storage_errors

LOCAL_HOSTS: Final = ("localhost", "127.0.0.1", "::1")
"""Hosts of every synchronizer, for who looks from the same machine."""

_OWNER: Final = 0o600
_GROUP: Final = 0o640
_DIGEST: Final = "password.sha256"
_RENEW_AT: Final = 2 / 3
"""Share of its time after which a certificate is to be replaced."""


class Existing(Enum):
    """What becomes of a file that is there already."""

    REFUSE = "refuse"
    KEEP = "keep"
    OVERWRITE = "overwrite"


@dataclass(frozen=True, slots=True)
class Principal:
    """A role and a name; ``ROLE/NAME`` as text."""

    role: Role
    name: str

    @classmethod
    def parse(cls, text: str) -> Principal:
        """Reads ``ROLE/NAME``.

        Raises:
            UsageError: CONFIG_INVALID.
        """
        found = parse_principal(text)
        if found is None:
            roles = ", ".join(Role)
            raise UsageError(
                Reason.CONFIG_INVALID,
                f"{text[:160]!r} is not ROLE/NAME, such as learner/learner-0; roles are {roles}, "
                "names are of letters, digits, '-', '_' and '.'",
            )
        return cls(*found)

    def __str__(self) -> str:
        return f"{self.role}/{self.name}"


class CertificateFolder:
    """The folder. Private files are readable by their owner alone, and written whole or not at all.

    Args:
        root: the folder; it is made where it is needed.
        existing: what becomes of files that are there.
        now: time, UTC.
    """

    def __init__(self, root: Path, existing: Existing, now: datetime.datetime) -> None:
        self._root = root
        self._existing = existing
        self._now = now
        self._ca_cert = root / "authority" / "ca.crt"
        self._ca_key = root / "authority" / "ca.key"

    def make_authority(self, name: str, *, days: float) -> bool:
        """Makes an authority; returns False where one is kept.

        Raises:
            UsageError: CONFIG_CONFLICT where there is one already.
            DilocoError: DISK_FULL or STORAGE_FAILED.
        """
        with self._alone():
            if self._is_kept(self._ca_cert, self._ca_key):
                return False
            self._check_key_is_not_elsewhere()
            pair = new_authority(name, now=self._now, days=days)
            self._write(self._ca_key, pair.key, mode=_OWNER)
            self._write(self._ca_cert, pair.cert)
            return True

    def _check_key_is_not_elsewhere(self) -> None:
        """A key that was put away safely is no missing one: another authority would trust nobody.

        Raises:
            UsageError: CONFIG_CONFLICT.
        """
        is_away = self._ca_cert.exists() and not self._ca_key.exists()
        if is_away and self._existing is not Existing.OVERWRITE:
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                f"{self._ca_cert} is there and {self._ca_key} is not: bring the key of that "
                "authority back, or make another authority with --overwrite",
                path=self._ca_key,
            )

    def issue(self, who: Principal, hosts: tuple[str, ...], *, days: float) -> bool:
        """Issues a certificate; returns False where one is kept.

        Kept is what its authority has signed for these hosts, with a third of its time left.

        Raises:
            UsageError: CONFIG_CONFLICT where there is one already; RUN_NOT_FOUND without authority;
                CONFIG_INVALID as ``certificates.issue``.
            DilocoError: DISK_FULL or STORAGE_FAILED.
        """
        if who.role is Role.SYNCHRONIZER:
            hosts = tuple(dict.fromkeys((who.name, *hosts, *LOCAL_HOSTS)))

        def new(authority: KeyPair) -> KeyPair:
            return issue(authority, who.role, who.name, hosts=hosts, now=self._now, days=days)

        self._authority()  # before anything is made
        with self._alone():
            return self._issue(self._root / who.role / who.name, hosts, new)

    def issue_redis(self, *, days: float) -> bool:
        """Issues a certificate for Redis and makes its password; returns False where both are kept.

        Its files are readable by their group, too: Redis runs as a user of its own.

        Raises:
            UsageError: as ``issue``.
            DilocoError: DISK_FULL or STORAGE_FAILED.
        """
        hosts = ("redis", *LOCAL_HOSTS)

        def new(authority: KeyPair) -> KeyPair:
            return issue_server(authority, "redis", hosts=hosts, now=self._now, days=days)

        folder = self._root / "redis"
        password, digest = self._root / "synchronizer" / "redis-password", folder / _DIGEST
        self._authority()  # before anything is made
        with self._alone():
            is_new = self._issue(folder, hosts, new, mode=_GROUP)
            if self._is_kept(password, digest) and _is_digest_of(digest, password):
                return is_new
            made = new_token()
            self._write(digest, hashlib.sha256(made.encode()).hexdigest().encode())
            self._write(password, made.encode(), mode=_OWNER)
            return True

    def make_denied_file(self) -> None:
        """Makes the table of denied peers, empty; one that is there stays, whatever is renewed.

        Raises:
            DilocoError: DISK_FULL or STORAGE_FAILED.
        """
        path = self._root / Role.SYNCHRONIZER / "denied"
        with self._alone():
            if not path.exists():
                self._write(path, b"# One ROLE/NAME per line.\n")

    def _issue(
        self,
        folder: Path,
        hosts: tuple[str, ...],
        new: Callable[[KeyPair], KeyPair],
        *,
        mode: int = _OWNER,
    ) -> bool:
        authority = self._authority()
        cert, key, ca = folder / "tls.crt", folder / "tls.key", folder / "ca.crt"
        if self._is_kept(cert, key) and self._is_good(cert, key, ca, authority, hosts):
            return False
        pair = new(authority)
        # Whoever reads in between finds a pair that does not fit, and reads again.
        self._write(key, pair.key, mode=mode)
        self._write(cert, pair.cert)
        self._write(ca, authority.cert)
        return True

    def make_token(self, who: Principal) -> str | None:
        """Makes a bearer token; returns the line of the table that lets it in, None where one is
        kept.

        Raises:
            UsageError: CONFIG_CONFLICT where there is one already.
            DilocoError: DISK_FULL or STORAGE_FAILED.
        """
        path = self._root / who.role / who.name / "token"
        with self._alone():
            if self._is_kept(path):
                return None
            token = new_token()
            self._write(path, f"{token}\n".encode(), mode=_OWNER)
        return table_line(who.role, who.name, token)

    def not_after(self, who: Principal) -> datetime.datetime:
        """Until when the certificate of somebody is valid, UTC."""
        path = self._root / who.role / who.name / "tls.crt"
        return load_certificate(path.read_bytes(), str(path)).not_after

    def _is_kept(self, *paths: Path) -> bool:
        """Whether what is there stays there.

        Raises:
            UsageError: CONFIG_CONFLICT where nobody said what becomes of it.
        """
        there = [path for path in paths if path.exists()]
        if there and self._existing is Existing.REFUSE:
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                f"{there[0]} is there already; --keep leaves it, --overwrite replaces it",
                path=there[0],
            )
        return len(there) == len(paths) and self._existing is Existing.KEEP

    def _is_good(
        self, cert: Path, key: Path, ca: Path, authority: KeyPair, hosts: tuple[str, ...]
    ) -> bool:
        with storage_errors(cert, "reading"):
            pair = KeyPair(cert.read_bytes(), key.read_bytes())
            try:
                found = check_pair(pair, str(cert), str(key))
            except UsageError:  # whoever wrote them was killed in between
                return False
            is_ours = ca.exists() and ca.read_bytes() == authority.cert
        lifetime = found.not_after - found.not_before
        has_hosts = set(hosts) <= set(found.hosts)
        return is_ours and has_hosts and self._now < found.not_before + lifetime * _RENEW_AT

    def _authority(self) -> KeyPair:
        if not (self._ca_cert.exists() and self._ca_key.exists()):
            raise UsageError(
                Reason.RUN_NOT_FOUND,
                f"{self._ca_cert.parent} holds no authority (ca.crt and ca.key); make one with "
                "`diloco certs init`",
            )
        with storage_errors(self._ca_cert, "reading"):
            pair = KeyPair(self._ca_cert.read_bytes(), self._ca_key.read_bytes())
        check_pair(pair, str(self._ca_cert), str(self._ca_key))
        return pair

    @contextlib.contextmanager
    def _alone(self) -> Iterator[None]:
        """Waits for others who write here: a key of one and a certificate of another fit nobody."""
        with storage_errors(self._root, "locking"):
            self._make_folder(self._root)
            descriptor = os.open(self._root, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            with storage_errors(self._root, "locking"):
                fcntl.flock(descriptor, fcntl.LOCK_EX)
            yield
        finally:
            os.close(descriptor)

    def _make_folder(self, folder: Path) -> None:
        """Makes a folder; nobody else may put other files into it, whatever the umask is."""
        for missing in reversed([x for x in (folder, *folder.parents) if not x.exists()]):
            missing.mkdir(exist_ok=True)
            missing.chmod(missing.stat().st_mode & ~0o022)

    def _write(self, path: Path, content: bytes, *, mode: int = 0o644) -> None:
        new = path.with_name(f".{path.name}.new")
        with storage_errors(path, "writing"):
            self._make_folder(path.parent)
            new.unlink(missing_ok=True)
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
            descriptor = os.open(new, flags, mode)
            with os.fdopen(descriptor, "wb") as file:
                os.fchmod(file.fileno(), mode)
                file.write(content)
                file.flush()
                os.fsync(file.fileno())
            new.replace(path)


def _is_digest_of(digest: Path, password: Path) -> bool:
    """False where whoever renewed them was killed in between."""
    with storage_errors(password, "reading"):
        made = hashlib.sha256(password.read_bytes().strip()).hexdigest()
        return digest.read_bytes().strip() == made.encode()
