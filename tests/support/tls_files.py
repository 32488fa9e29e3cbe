"""Certificates of a test's own authority as files, and what may be wrong with them."""

import datetime
import ssl
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    PrivateFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtensionOID

from decoupled_diloco.security.certificates import KeyPair, issue, new_authority
from decoupled_diloco.security.credentials import Security
from decoupled_diloco.security.identity import UNLIMITED, Role, Scope
from decoupled_diloco.security.tokens import new_token, table_line
from learner_client.config.settings import LearnerSettings

HOSTS = ("localhost", "127.0.0.1")


class Authority:
    """Issues certificates for processes of a test; everything is below one folder."""

    def __init__(self, root: Path, name: str = "authority") -> None:
        self._root = root / name
        self._now = datetime.datetime.now(datetime.UTC)
        self._pair = new_authority(name, now=self._now - datetime.timedelta(days=30), days=60.0)
        self.ca = self._write("ca.crt", self._pair.cert)

    def pair(
        self,
        role: Role,
        name: str,
        *,
        hosts: tuple[str, ...] = HOSTS,
        days: float = 5.0,
        is_expired: bool = False,
        is_nameless: bool = False,
        scope: Scope = UNLIMITED,
    ) -> KeyPair:
        """A certificate and its key; a nameless one has no role."""
        now = self._now - datetime.timedelta(days=10 if is_expired else 0)
        hosts = hosts if role.is_server else ()
        pair = issue(self._pair, role, name, hosts=hosts, now=now, days=days, scope=scope)
        return self._nameless(pair) if is_nameless else pair

    def _nameless(self, pair: KeyPair) -> KeyPair:
        old = x509.load_pem_x509_certificate(pair.cert)
        signing_key = load_pem_private_key(self._pair.key, None)
        new = x509.CertificateBuilder(
            issuer_name=old.issuer,
            subject_name=old.subject,
            public_key=old.public_key(),
            serial_number=1,
            not_valid_before=old.not_valid_before_utc,
            not_valid_after=old.not_valid_after_utc,
            extensions=[
                x for x in old.extensions if x.oid != ExtensionOID.SUBJECT_ALTERNATIVE_NAME
            ],
        ).sign(signing_key, hashes.SHA256())  # type: ignore[arg-type]
        return KeyPair(new.public_bytes(Encoding.PEM), pair.key)

    def write(self, pair: KeyPair, folder: str) -> tuple[Path, Path]:
        """Writes a pair, or replaces the one that is there: the key first."""
        key = self._write(f"{folder}/tls.key", pair.key)
        return self._write(f"{folder}/tls.crt", pair.cert), key

    def security(
        self, role: Role, name: str, *, trusts: Authority | None = None, **changes: object
    ) -> Security:
        """Files of one process, which trusts another authority where one is given."""
        pair = self.pair(role, name, **changes)  # type: ignore[arg-type]
        cert, key = self.write(pair, f"{role}-{name}")
        return Security(cert=cert, key=key, ca=(trusts or self).ca)

    def server(self, **changes: object) -> Security:
        """Files of a synchronizer."""
        return self.security(Role.SYNCHRONIZER, "synchronizer-0", **changes)  # type: ignore[arg-type]

    def learner(self, name: str = "learner-0", **changes: object) -> Security:
        """Files of a learner."""
        return self.security(Role.LEARNER, name, **changes)  # type: ignore[arg-type]

    def _write(self, name: str, content: bytes) -> Path:
        path = self._root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        return put(path, content)


def put(path: Path, content: bytes) -> Path:
    """Replaces a file, so that it is seen at once.

    As many bytes, written in place within a tick of the file system's clock, are seen only later.
    """
    new = path.with_suffix(".new")
    new.write_bytes(content)
    return new.replace(path)


def lock_key(path: Path) -> None:
    """Puts a key behind a password."""
    key = load_pem_private_key(path.read_bytes(), None)
    behind = BestAvailableEncryption(b"secret")
    path.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, behind))


def passwords_given(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """The passwords of keys with which OpenSSL is called from now on; None asks the terminal."""
    passwords: list[object] = []
    load = ssl.SSLContext.load_cert_chain

    def noted(context: ssl.SSLContext, cert: Path, key: Path, password: str | None = None) -> None:
        passwords.append(password)
        load(context, cert, key, password or "")

    monkeypatch.setattr(ssl.SSLContext, "load_cert_chain", noted)
    return passwords


def certified(root: Path, role: Role = Role.LEARNER, name: str = "learner-7", **changes):
    """The settings of a learner that has a certificate for a role and a name."""
    security = Authority(root).security(role, name)
    files = {
        "tls_cert": security.cert,
        "tls_key": security.key,
        "tls_ca": root / "authority/ca.crt",
    }
    return LearnerSettings(**files, **changes)


class Tokens:
    """A synchronizer's token table, and the holders of the tokens."""

    def __init__(self, root: Path, ca: Path) -> None:
        self._root = root
        self._ca = ca
        self.known = root / "known-tokens"
        self.known.touch()

    def security(self, role: Role, name: str, *, known: bool = True) -> Security:
        token = new_token()
        if known:
            self.known.write_text(self.known.read_text() + table_line(role, name, token))
        path = self._root / f"{role}-{name}.token"
        path.write_text(token)
        return Security(ca=self._ca, token_file=path)
