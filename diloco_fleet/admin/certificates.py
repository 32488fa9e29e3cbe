"""Stores the certificates and tokens of a fleet in one folder, for ``diloco certs``.

authority/ca.crt, ca.key        the CA; keep its key off the fleet's machines
ROLE/NAME/tls.crt, tls.key      certificate and key of one process, next to a copy of ca.crt
ROLE/NAME/token                 bearer token of that process
redis/tls.crt, tls.key          certificate and key of Redis, with ca.crt and password.sha256
synchronizer/redis-password     password that the synchronizers send to Redis
synchronizer/denied             the synchronizers' deny list (denied_file), initially empty
relay/denied                    the same for the relays
"""

import base64
import contextlib
import datetime
import fcntl
import hashlib
import os
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from enum import Enum
from functools import partial
from pathlib import Path
from typing import Any, Final

from decoupled_diloco import presence
from decoupled_diloco.errors import Reason, UsageError, conflict, invalid
from decoupled_diloco.files import storage_errors, write_file
from decoupled_diloco.security.authority import KEY_MODE, TLS_FILES, tls_settings
from decoupled_diloco.security.certificates import (
    LOCAL_HOSTS,
    Certificate,
    KeyPair,
    check_pair,
    issue,
    issue_server,
    load_certificate,
    new_authority,
)
from decoupled_diloco.security.identity import (
    MEMBERS,
    UNLIMITED,
    Role,
    Scope,
    parse_typed_principal,
)
from decoupled_diloco.security.tokens import new_token, table_line

_GROUP: Final = 0o640
_DIGEST: Final = "password.sha256"
_RENEW_AT: Final = 2 / 3
"""Fraction of its validity period after which a certificate is renewed."""

_MAX_BYTES: Final = 2**20
"""Kubernetes refuses a larger Secret."""


class Existing(Enum):
    """How to treat a file that already exists."""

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
        found = parse_typed_principal(text)
        if found is None or found[0] not in MEMBERS:
            roles = ", ".join(role for role in Role if role in MEMBERS)
            raise invalid(
                f"{text[:160]!r} is not ROLE/NAME, such as learner/learner-0; roles are {roles}, "
                "names are of letters, digits, '-', '_' and '.'"
            )
        return cls(*found)

    def __str__(self) -> str:
        return f"{self.role}/{self.name}"


class CertificateFolder:
    """A folder of credentials. Writes are atomic, and only the owner can read private files.

    Args:
        root: the folder; created when needed.
        existing: how to treat existing files.
        now: the current time, UTC.
    """

    def __init__(self, root: Path, existing: Existing, now: datetime.datetime) -> None:
        self._root = root
        self._existing = existing
        self._now = now
        self._ca_cert = root / "authority" / "ca.crt"
        self._ca_key = root / "authority" / "ca.key"

    def make_authority(self, name: str, *, days: float) -> bool:
        """Creates the CA; returns False if an existing one is kept.

        Raises:
            UsageError: CONFIG_CONFLICT if one exists and may not be kept or replaced.
            DilocoError: DISK_FULL or STORAGE_FAILED.
        """
        with self._locked():
            if self._is_kept(self._ca_cert, self._ca_key):
                return False
            # The certificates of a CA whose key is only stored elsewhere would all fail.
            is_away = presence.exists(self._ca_cert) and not presence.exists(self._ca_key)
            if is_away and self._existing is not Existing.OVERWRITE:
                raise conflict(
                    f"{self._ca_cert} exists but {self._ca_key} does not; bring the key of that "
                    "authority back, or create a new authority with --overwrite"
                )
            pair = new_authority(name, now=self._now, days=days)
            self._write(self._ca_key, pair.key, mode=KEY_MODE)
            self._write(self._ca_cert, pair.cert)
            return True

    def issue(
        self, principal: Principal, hosts: tuple[str, ...], *, days: float, run_id: str = ""
    ) -> bool:
        """Issues a certificate; returns False if an existing one is kept.

        A certificate is kept only if this CA signed it for these hosts and this run, and at least a
        third of its validity is left. Under ``KEEP``, a new one also names the hosts of the old
        one, and its run unless ``run_id`` names another.

        Raises:
            UsageError: CONFIG_CONFLICT if one exists and may not be kept or replaced, RUN_NOT_FOUND
                without a CA, CONFIG_INVALID as in ``certificates.issue``.
            DilocoError: DISK_FULL or STORAGE_FAILED.
        """
        if principal.role.is_server:
            hosts = self._all_hosts(str(principal), (principal.name, *hosts))
        old = self._found(str(principal)) if self._existing is Existing.KEEP else None
        scope = Scope(run_id or (old.scope.run if old else ""))
        new = partial(issue, role=principal.role, name=principal.name, days=days, scope=scope)
        self._authority()  # raises before any file is created
        with self._locked():
            return self._issue(self._root / str(principal), hosts, new, scope=scope)

    def issue_redis(self, extra_hosts: tuple[str, ...] = (), *, days: float) -> bool:
        """Creates the Redis certificate and password; returns False if both are kept.

        The Redis files are group-readable, because Redis runs as a separate user.

        Raises:
            UsageError: as ``issue``.
            DilocoError: DISK_FULL or STORAGE_FAILED.
        """
        hosts = self._all_hosts("redis", ("redis", *extra_hosts))
        new = partial(issue_server, name="redis", days=days)
        folder = self._root / "redis"
        password = self._root / "synchronizer" / "redis-password"
        digest = folder / _DIGEST
        self._authority()  # raises before any file is created
        with self._locked(), storage_errors(password, "reading"):
            is_new = self._issue(folder, hosts, new, mode=_GROUP)
            # They differ if a renewal was killed between writing the digest and the password.
            if self._is_kept(password, digest) and (
                digest.read_bytes().strip() == _digest_of(password.read_bytes().strip())
            ):
                return is_new
            made = new_token()
            self._write(digest, _digest_of(made.encode()))
            self._write(password, made.encode(), mode=KEY_MODE)
            return True

    def hosts_of(self, owner: str) -> tuple[str, ...]:
        """Returns the hosts in the certificate of ``ROLE/NAME`` or ``redis``, if it is readable."""
        return found.hosts if (found := self._found(owner)) else ()

    def _found(self, owner: str) -> Certificate | None:
        path = self._root / owner / "tls.crt"
        with storage_errors(path, "reading"), contextlib.suppress(FileNotFoundError, UsageError):
            return load_certificate(path.read_bytes(), str(path))
        return None

    def _all_hosts(self, owner: str, given: tuple[str, ...]) -> tuple[str, ...]:
        """A renewal that dropped a host would lock out every client that dials it."""
        kept = self.hosts_of(owner) if self._existing is Existing.KEEP else ()
        return tuple(dict.fromkeys((*given, *kept, *LOCAL_HOSTS)))

    def make_denied_file(self, role: Role) -> None:
        """Creates an empty deny list for the servers of a role. An existing one is never replaced.

        Raises:
            DilocoError: DISK_FULL or STORAGE_FAILED.
        """
        path = self._root / role / "denied"
        with self._locked():
            if not presence.exists(path):
                self._write(path, b"# One ROLE/NAME per line.\n")

    def _issue(
        self,
        folder: Path,
        hosts: tuple[str, ...],
        new: Callable[..., KeyPair],
        *,
        mode: int = KEY_MODE,
        scope: Scope = UNLIMITED,
    ) -> bool:
        authority = self._authority()
        cert, key, ca = tls_settings(folder).values()
        if self._is_kept(cert, key) and self._is_good(folder, authority, hosts, scope):
            return False
        pair = new(authority, hosts=hosts, now=self._now)
        # A reader between these writes sees a mismatched pair and retries.
        self._write(key, pair.key, mode=mode)
        self._write(cert, pair.cert)
        self._write(ca, authority.cert)
        return True

    def make_token(self, principal: Principal) -> str | None:
        """Creates a bearer token; returns its known-tokens line, or None if one is kept.

        Raises:
            UsageError: CONFIG_CONFLICT if one exists and may not be kept or replaced.
            DilocoError: DISK_FULL or STORAGE_FAILED.
        """
        path = self._root / principal.role / principal.name / "token"
        with self._locked():
            if self._is_kept(path):
                return None
            token = new_token()
            self._write(path, f"{token}\n".encode(), mode=KEY_MODE)
        return table_line(principal.role, principal.name, token)

    def not_after(self, principal: Principal) -> datetime.datetime:
        """Returns the expiry time of a principal's certificate, UTC."""
        path = self._root / principal.role / principal.name / "tls.crt"
        return load_certificate(path.read_bytes(), str(path)).not_after

    def _is_kept(self, *paths: Path) -> bool:
        """Returns whether all of the files exist and should be kept.

        Raises:
            UsageError: CONFIG_CONFLICT if one exists and the policy is ``REFUSE``.
        """
        there = [path for path in paths if presence.exists(path)]
        if there and self._existing is Existing.REFUSE:
            raise conflict(f"{there[0]} already exists; --keep keeps it, --overwrite replaces it")
        return len(there) == len(paths) and self._existing is Existing.KEEP

    def _is_good(
        self, folder: Path, authority: KeyPair, hosts: tuple[str, ...], scope: Scope
    ) -> bool:
        cert, key, ca = tls_settings(folder).values()
        with storage_errors(cert, "reading"):
            pair = KeyPair(cert.read_bytes(), key.read_bytes())
            try:
                found = check_pair(pair, str(cert), str(key))
            except UsageError:  # the writer was killed between key and certificate
                return False
            is_ours = presence.exists(ca) and ca.read_bytes() == authority.cert
        lifetime = found.not_after - found.not_before
        fits = set(hosts) <= set(found.hosts) and found.scope == scope
        return is_ours and fits and self._now < found.not_before + lifetime * _RENEW_AT

    def _authority(self) -> KeyPair:
        if not (presence.exists(self._ca_cert) and presence.exists(self._ca_key)):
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
    def _locked(self) -> Iterator[None]:
        """Locks the folder, so that concurrent writers cannot mix up keys and certificates."""
        with contextlib.ExitStack() as stack:
            with storage_errors(self._root, "locking"):
                self._make_folder(self._root)
                descriptor = os.open(self._root, os.O_RDONLY | os.O_DIRECTORY)
                stack.callback(os.close, descriptor)
                fcntl.flock(descriptor, fcntl.LOCK_EX)
            yield

    def _make_folder(self, folder: Path) -> None:
        """Creates a folder that only its owner can write to, regardless of the umask."""
        for missing in reversed([x for x in (folder, *folder.parents) if not presence.exists(x)]):
            missing.mkdir(exist_ok=True)
            missing.chmod(missing.stat().st_mode & ~0o022)

    def _write(self, path: Path, content: bytes, *, mode: int = 0o644) -> None:
        with storage_errors(path, "writing"):
            self._make_folder(path.parent)
        write_file(path, content, mode=mode)


def _digest_of(password: bytes) -> bytes:
    return hashlib.sha256(password).hexdigest().encode()


# Packs the certificates of a `CertificateFolder` into the Secrets that the Helm chart mounts.


def hub_secrets(root: Path) -> list[dict[str, Any]]:
    """Returns a Secret ``NAME-tls`` for every synchronizer, every viewer and Redis.

    Raises:
        UsageError: RUN_NOT_FOUND if a synchronizer of the chart has no certificate.
        DilocoError: STORAGE_FAILED.
    """
    for name in (names := ("synchronizer-0", "synchronizer-1")):
        if not presence.is_dir(root / Role.SYNCHRONIZER / name):
            raise _missing(root, name, " ".join(f"--synchronizer {x}" for x in names))
    patterns = (f"{Role.SYNCHRONIZER}/*/tls.crt", f"{Role.VIEWER}/*/tls.crt", "redis/tls.crt")
    folders = [path.parent for pattern in patterns for path in sorted(root.glob(pattern))]
    return [_secret_of(x.name, x) for x in folders]


def datacenter_secrets(root: Path, datacenter: str) -> list[dict[str, Any]]:
    """Returns one Secret for all learners ``DATACENTER-INDEX``, and one for their relays, if any.

    Raises:
        UsageError: RUN_NOT_FOUND without learners, CONFIG_INVALID if they do not fit.
        DilocoError: STORAGE_FAILED.
    """
    is_member = re.compile(rf"{re.escape(datacenter)}-\d+").fullmatch
    folders = [x for x in sorted((root / Role.LEARNER).glob("*")) if is_member(x.name)]
    if not folders:
        raise _missing(root, f"{datacenter}-0", f"--learners {datacenter}=N")
    files = {f"{x.name}.{kind}": x / f"tls.{kind}" for x in folders for kind in ("crt", "key")}
    secrets = [_secret(f"{datacenter}-learners-tls", {"ca.crt": folders[0] / "ca.crt", **files})]
    if presence.exists(relay := root / Role.RELAY / datacenter / "tls.crt"):
        secrets.append(_secret_of(f"relay-{datacenter}", relay.parent))
    return secrets


def _secret_of(name: str, folder: Path) -> dict[str, Any]:
    return _secret(f"{name}-tls", {file: folder / file for file in TLS_FILES.values()})


def _secret(name: str, files: Mapping[str, Path]) -> dict[str, Any]:
    contents = {}
    for key, path in files.items():
        with storage_errors(path, "reading"):
            contents[key] = path.read_bytes()
    if sum(map(len, contents.values())) > _MAX_BYTES:
        raise invalid(
            f"Secret {name} would exceed Kubernetes's limit of 1 MiB; divide the learners among "
            "several datacenter names, each in a namespace of its own"
        )
    data = {key: base64.b64encode(content).decode() for key, content in contents.items()}
    return {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "data": data}


def _missing(root: Path, name: str, flags: str) -> UsageError:
    return UsageError(
        Reason.RUN_NOT_FOUND,
        f"{root} has no certificate for {name}; issue it with `diloco certs fleet {flags}`",
    )
