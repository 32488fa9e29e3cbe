"""Creates a private X.509 authority, issues certificates by role, and parses certificates."""

import datetime
import ipaddress
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from decoupled_diloco.errors import conflict, invalid
from decoupled_diloco.security.identity import UNLIMITED, Role, Scope, spiffe_id

AUTHORITY_NAME: Final = "Decoupled DiLoCo"
AUTHORITY_DAYS: Final = 3650.0
LOCAL_HOSTS: Final = ("localhost", "127.0.0.1", "::1")
"""Hosts in every server's certificate, for clients on the same machine."""

BACKDATED: Final = datetime.timedelta(minutes=5)
"""Allowance for clock skew between machines."""

_KEY_USAGE: Final = dict.fromkeys(
    (
        "digital_signature", "content_commitment", "key_encipherment", "data_encipherment",
        "key_agreement", "key_cert_sign", "crl_sign", "encipher_only", "decipher_only",
    ),
    False,
)  # fmt: skip


_UNREADABLE: Final = (
    ValueError, TypeError, x509.DuplicateExtension, x509.UnsupportedGeneralNameType,
)  # fmt: skip


class KeyPair(NamedTuple):
    """A certificate and its private key, PEM."""

    cert: bytes
    key: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class Certificate:
    """The parsed fields of a certificate.

    Attributes:
        not_before: valid from, UTC.
        not_after: valid until, UTC.
        uris: URIs among its alternative names.
        hosts: DNS names and addresses among them.
        for_clients: whether a client may use it.
        for_servers: whether a server may.
        scope: its limits.
        parsed: the certificate itself.
    """

    not_before: datetime.datetime
    not_after: datetime.datetime
    uris: tuple[str, ...]
    hosts: tuple[str, ...]
    for_clients: bool
    for_servers: bool
    scope: Scope
    parsed: x509.Certificate

    @property
    def owner(self) -> str:
        """The identity in the certificate, for messages."""
        return ", ".join(self.uris) or "an unnamed peer"


def new_key() -> ec.EllipticCurvePrivateKey:
    """Returns a random key on the curve P-256."""
    return ec.generate_private_key(ec.SECP256R1())


def new_authority(name: str, *, now: datetime.datetime, days: float) -> KeyPair:
    """Makes a certificate authority that signs certificates of peers and no other authority.

    It is valid for ``days`` from ``now``, UTC.
    """
    key = new_key()
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    usage = {**_KEY_USAGE, "key_cert_sign": True, "crl_sign": True}
    certificate = (
        _builder(subject, subject, key.public_key(), now=now, days=days)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(x509.KeyUsage(**usage), critical=True)
        .sign(key, hashes.SHA256())
    )
    return KeyPair(pem_of(certificate), key_pem(key))


def issue(
    authority: KeyPair,
    role: Role,
    name: str,
    *,
    hosts: Sequence[str] = (),
    now: datetime.datetime,
    days: float,
    scope: Scope = UNLIMITED,
) -> KeyPair:
    """Like `certify`, with a new key."""
    key = new_key()
    certificate = certify(
        authority, key.public_key(), role, name, hosts=hosts, now=now, days=days, scope=scope
    )
    return KeyPair(pem_of(certificate), key_pem(key))


def certify(
    authority: KeyPair,
    key: ec.EllipticCurvePublicKey,
    role: Role,
    name: str,
    *,
    hosts: Sequence[str] = (),
    now: datetime.datetime,
    days: float,
    scope: Scope = UNLIMITED,
) -> x509.Certificate:
    """Issues a certificate for one peer. Only a synchronizer's or a relay's is valid for servers.

    Args:
        authority: the signing authority.
        key: the peer's public key.
        role: the peer's role.
        name: the peer's name; for a learner, its learner id.
        hosts: DNS names and addresses under which a server is dialled. A relay's code has those
            that the relay will get.
        now: time, UTC.
        days: how long it is valid; never longer than its authority.
        scope: its limits.

    Raises:
        UsageError: CONFIG_INVALID for an invalid name or host, or an unreadable or expired
            authority; CONFIG_CONFLICT if hosts are given for a client-only role.
    """
    uri = spiffe_id(role, name)
    usages = [ExtendedKeyUsageOID.CLIENT_AUTH]
    if hosts and not (role.is_server or scope.relay):
        raise conflict(f"role {role} is client-only: omit its hosts ({hosts[0]})")
    if role.is_server:
        if not hosts:
            raise invalid(
                f"a {role}'s certificate needs a DNS name or address; give each with --host"
            )
        usages.insert(0, ExtendedKeyUsageOID.SERVER_AUTH)
    names = [x509.UniformResourceIdentifier(uri), *map(_general_name, hosts)]
    subject = [*scope.attributes(), _common_name(f"{role}/{name}")]
    return _sign(authority, key, subject, names, usages, now=now, days=days)


def issue_server(
    authority: KeyPair, name: str, *, hosts: Sequence[str], now: datetime.datetime, days: float
) -> KeyPair:
    """Issues a certificate for a server that is no peer, such as Redis: it names no role.

    It takes the same arguments as `certify`, and raises the same errors.
    """
    # Also valid for clients, because the server's health check presents the same certificate.
    usages = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    key = new_key()
    names = [*map(_general_name, hosts)]
    certificate = _sign(
        authority, key.public_key(), [_common_name(name)], names, usages, now=now, days=days
    )
    return KeyPair(pem_of(certificate), key_pem(key))


def _common_name(name: str) -> x509.NameAttribute[str]:
    return x509.NameAttribute(NameOID.COMMON_NAME, name[:64])


def _sign(
    authority: KeyPair,
    key: ec.EllipticCurvePublicKey,
    subject: Sequence[x509.NameAttribute[str]],
    names: Sequence[x509.GeneralName],
    usages: Sequence[x509.ObjectIdentifier],
    *,
    now: datetime.datetime,
    days: float,
) -> x509.Certificate:
    signer = load_certificate(authority.cert, "the authority's certificate")
    signing_key = load_key(authority.key, "the authority's key")
    if not isinstance(signing_key, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey):
        raise invalid("the authority's key is neither ECDSA nor RSA")
    left = (signer.not_after - now) / datetime.timedelta(days=1)
    if left <= 0:
        raise invalid(
            f"the authority's certificate expired on {signer.not_after:%Y-%m-%d %H:%M} UTC, so "
            "peers would reject what it signs; replace it with `diloco certs init --overwrite`"
        )
    usage = {**_KEY_USAGE, "digital_signature": True}
    # Another tool may have computed the authority's key identifier in another way.
    own_id = _extension(signer.parsed, x509.SubjectKeyIdentifier)
    key_id = own_id or x509.SubjectKeyIdentifier.from_public_key(signing_key.public_key())
    return (
        _builder(x509.Name(subject), signer.parsed.subject, key, now=now, days=min(days, left))
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.KeyUsage(**usage), critical=True)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(key_id), critical=False
        )
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .sign(signing_key, hashes.SHA256())
    )


def load_certificate(pem: bytes, what: str) -> Certificate:
    """Reads the first certificate of a PEM file, which errors call ``what``.

    Raises:
        UsageError: CONFIG_INVALID.
    """
    try:
        parsed = x509.load_pem_x509_certificate(pem)
        names = list(_extension(parsed, x509.SubjectAlternativeName) or ())
        usages = _extension(parsed, x509.ExtendedKeyUsage)
    except _UNREADABLE as error:
        raise invalid(f"{what} holds no certificate in PEM format: {error}") from error
    return Certificate(
        not_before=parsed.not_valid_before_utc,
        not_after=parsed.not_valid_after_utc,
        uris=tuple(x.value for x in names if isinstance(x, x509.UniformResourceIdentifier)),
        hosts=(
            *(x.value for x in names if isinstance(x, x509.DNSName)),
            *(str(x.value) for x in names if isinstance(x, x509.IPAddress)),
        ),
        for_clients=usages is None or ExtendedKeyUsageOID.CLIENT_AUTH in usages,
        for_servers=usages is None or ExtendedKeyUsageOID.SERVER_AUTH in usages,
        scope=Scope.of(parsed),
        parsed=parsed,
    )


def check_pair(pair: KeyPair, cert_name: str, key_name: str) -> Certificate:
    """Checks that the key matches the certificate and returns the parsed certificate.

    Raises:
        UsageError: CONFIG_INVALID.
    """
    certificate = load_certificate(pair.cert, cert_name)
    key = load_key(pair.key, key_name)
    try:
        fits = key.public_key() == certificate.parsed.public_key()
    except (ValueError, UnsupportedAlgorithm) as error:
        raise invalid(f"{cert_name} is for a key that cannot be read: {error}") from error
    if not fits:
        raise invalid(f"{key_name} does not belong to {cert_name}: give a matching pair")
    return certificate


def why_refused(pem: bytes, authorities: bytes, *, now: datetime.datetime) -> str | None:
    """Returns why a server with these authorities would refuse a client, or None.

    Args:
        pem: the client's certificate, followed by any intermediate certificates.
        authorities: certificates of authorities, PEM.
        now: time, UTC.
    """
    certificate = load_certificate(pem, "tls_cert")
    if now > certificate.not_after:
        return f"it expired on {certificate.not_after:%Y-%m-%d %H:%M} UTC"
    if now < certificate.not_before:
        return f"it is not valid until {certificate.not_before:%Y-%m-%d %H:%M} UTC"
    if not certificate.for_clients:
        return "it is not for clients (extended key usage)"
    signers = [*load_certificates(authorities, "tls_ca"), *load_certificates(pem, "tls_cert")[1:]]
    if any(is_signed_by(certificate.parsed, signer) for signer in signers):
        return None
    issuer = certificate.parsed.issuer.rfc4514_string()
    return f"its issuer ({issuer}) is not an authority in tls_ca"


def load_certificates(pem: bytes, what: str) -> list[x509.Certificate]:
    """Reads all certificates of a PEM file.

    Raises:
        UsageError: CONFIG_INVALID where there is none.
    """
    try:
        return x509.load_pem_x509_certificates(pem)
    except ValueError as error:
        raise invalid(f"{what} holds no certificate in PEM format: {error}") from error


def is_signed_by(certificate: x509.Certificate, signer: x509.Certificate) -> bool:
    """Whether a certificate names this issuer and has its signature."""
    try:
        certificate.verify_directly_issued_by(signer)
    except ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm:
        return False
    return True


def _extension[Extension: x509.ExtensionType](
    parsed: x509.Certificate, kind: type[Extension]
) -> Extension | None:
    try:
        return parsed.extensions.get_extension_for_class(kind).value
    except x509.ExtensionNotFound:
        return None


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePublicKey,
    *,
    now: datetime.datetime,
    days: float,
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - BACKDATED)
        .not_valid_after(now + datetime.timedelta(days=days))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def is_host(name: str) -> bool:
    """Whether a certificate can hold this DNS name."""
    return len(name) <= 253 and bool(re.fullmatch(r"(\*\.)?[\w-]+(\.[\w-]+)*", name, re.ASCII))


def _general_name(host: str) -> x509.GeneralName:
    with suppress(ValueError):
        return x509.IPAddress(ipaddress.ip_address(host))
    if not is_host(host):
        raise invalid(f"host is {host!r}; give a DNS name or an address, without port")
    return x509.DNSName(host)


def load_key(pem: bytes, what: str) -> PrivateKeyTypes:
    """Reads a private key. Raises UsageError ``CONFIG_INVALID``, which calls the file ``what``."""
    try:
        return serialization.load_pem_private_key(pem, password=None)
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise invalid(f"{what} holds no unencrypted key in PEM format: {error}") from error


def pem_of(certificate: x509.Certificate | x509.CertificateSigningRequest) -> bytes:
    """Returns a certificate, or a request for one, as PEM."""
    return certificate.public_bytes(serialization.Encoding.PEM)


def key_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    """Returns a private key as unencrypted PEM."""
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
