"""Identifies the caller of an RPC: a role and a name, from its certificate or its token.

The identity is the certificate's only URI, the SPIFFE ID ``spiffe://diloco/<role>/<name>``. DNS
names, addresses and the common name are never used for it. The subject may narrow it to a `Scope`.
This module does no I/O: gRPC's information about the peer is passed in.
"""

import functools
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from enum import StrEnum
from typing import Final, NamedTuple, Protocol

from cryptography import x509
from cryptography.x509.oid import NameOID

from decoupled_diloco.errors import DilocoError, Reason, invalid

TRUST_DOMAIN: Final = "diloco"
AUTHORIZATION: Final = "authorization"
"""Key of the metadata that carries a bearer token."""

_PREFIX: Final = f"spiffe://{TRUST_DOMAIN}/"
_BEARER: Final = "Bearer "
_MAX_NAME: Final = 128
_MAX_SITE: Final = 63
# A path segment of a SPIFFE ID: no percent-encoding, and neither "." nor "..".
_NAME: Final = re.compile(r"[A-Za-z0-9_-][A-Za-z0-9._-]*|\.{1,2}[A-Za-z0-9_-][A-Za-z0-9._-]*")


class Role(StrEnum):
    """A peer's role, spelled as in its certificate."""

    LEARNER = "learner"
    SYNCHRONIZER = "synchronizer"
    OPERATOR = "operator"
    VIEWER = "viewer"
    RELAY = "relay"
    CODE = "code"

    @property
    def is_server(self) -> bool:
        """Whether such a peer accepts connections, so that its certificate names hosts."""
        return self in (Role.SYNCHRONIZER, Role.RELAY)


MEMBERS: Final = frozenset(Role) - {Role.CODE}
"""The roles of a fleet's processes and people. A code can only be exchanged for a certificate."""

STATUS_READERS: Final = frozenset({Role.VIEWER, Role.OPERATOR, Role.SYNCHRONIZER})
"""The roles that may read a run's status."""


class Proof(StrEnum):
    """The means by which a peer authenticated."""

    CERTIFICATE = "certificate"
    TOKEN = "token"


class Scope(NamedTuple):
    """The limits of a certificate, each an organizational unit such as ``diloco:run=NAME``.

    Attributes:
        run: the only run that accepts it; empty for all runs of its authority.
        code: id of the code that it came from, and with which it is revoked; empty for none.
        relay: in a code, the site whose relay it admits; empty if it admits learners.
    """

    run: str = ""
    code: str = ""
    relay: str = ""

    @classmethod
    def of(cls, certificate: x509.Certificate) -> Scope:
        """Reads it off a certificate."""
        units = certificate.subject.get_attributes_for_oid(NameOID.ORGANIZATIONAL_UNIT_NAME)
        found = dict(str(unit.value).partition("=")[::2] for unit in units)
        return cls(*(found.get(f"{TRUST_DOMAIN}:{key}", "") for key in cls._fields))

    def attributes(self) -> list[x509.NameAttribute[str]]:
        """Returns it as parts of a certificate's subject."""
        units = [f"{TRUST_DOMAIN}:{key}={value}" for key, value in self._asdict().items() if value]
        return [x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, unit) for unit in units]


UNLIMITED: Final = Scope()


@dataclass(frozen=True, slots=True)
class Identity:
    """An authenticated peer.

    Attributes:
        role: the peer's role.
        name: its name within the role; for a learner, its learner id, and for a relay, its site.
        proof: the means by which it authenticated.
        not_after: expiry of the credential in UTC, or None. It is ignored in comparisons, so a peer
            with a renewed certificate is the same peer.
        scope: the limits of its certificate, which comparisons ignore too.
    """

    role: Role
    name: str
    proof: Proof
    not_after: datetime | None = field(default=None, compare=False)
    scope: Scope = field(default=UNLIMITED, compare=False)

    def __str__(self) -> str:
        return f"{self.role}/{self.name}"

    def check_time(self, now: datetime) -> None:
        """Refuses a peer whose certificate has expired since it connected.

        Raises:
            DilocoError: CERTIFICATE_EXPIRED.
        """
        if self.not_after is not None and now > self.not_after:
            raise self.expired()

    def expired(self) -> DilocoError:
        """Returns the error for a peer whose certificate has expired."""
        return DilocoError(
            Reason.CERTIFICATE_EXPIRED,
            f"the certificate of {self} expired on {self.not_after:%Y-%m-%d %H:%M:%S} UTC, which "
            "ends its open calls; reconnect with a valid certificate",
            identity=self,
        )


class TokenRegistry(Protocol):
    """Maps bearer tokens to identities."""

    def owner(self, token: str) -> tuple[Role, str] | None:
        """Returns the role and name of the token's holder, or None for an unknown token."""


def check_name(name: str) -> str:
    """Returns the name after checking that it is valid in certificates and token tables.

    Raises:
        UsageError: CONFIG_INVALID.
    """
    if len(name) > _MAX_NAME or not _NAME.fullmatch(name):
        raise invalid(
            f"name is {name[: _MAX_NAME + 1]!r}; certificates and tokens take at most {_MAX_NAME} "
            "ASCII letters, digits, '-', '_' and '.'"
        )
    return name


def check_site(site: str) -> str:
    """Returns the name of a site, after checking that a relay's certificate can hold it.

    Raises:
        UsageError: CONFIG_INVALID.
    """
    if len(site) > _MAX_SITE or not _NAME.fullmatch(site):
        raise invalid(
            f"site is {site[: _MAX_SITE + 1]!r}; give 1 to {_MAX_SITE} ASCII letters, digits, '-', "
            "'_' and '.', as in eu-west"
        )
    return site


def relay_id(site: str) -> str:
    """Returns the id of a site's relays in calls. No learner's certificate can have it."""
    return f"{Role.RELAY}/{site}"


def spiffe_id(role: Role, name: str) -> str:
    """Returns the URI that identifies a peer in its certificate.

    Raises:
        UsageError: CONFIG_INVALID where no certificate can hold the name.
    """
    return f"{_PREFIX}{role}/{check_name(name)}"


def parse_principal(text: str) -> tuple[Role, str] | None:
    """Parses ``role/name``; returns None if the text is malformed."""
    word, _, name = text.partition("/")
    try:
        return Role(word), check_name(name)
    except ValueError:
        return None


def parse_typed_principal(text: str) -> tuple[Role, str] | None:
    """Like `parse_principal`, for what an operator types: the role may have any letter case."""
    word, slash, name = text.partition("/")
    return parse_principal(word.strip().lower() + slash + name.strip())


def named_by(uris: Sequence[str]) -> tuple[Role, str] | None:
    """Role and name of a certificate, by its URIs; None where they are not exactly one of ours."""
    is_ours = len(uris) == 1 and uris[0].startswith(_PREFIX)
    return parse_principal(uris[0].removeprefix(_PREFIX)) if is_ours else None


def bearer_token(metadata: Iterable[tuple[str, str | bytes]]) -> str | None:
    """The bearer token that came with a call; None without one.

    Raises:
        DilocoError: UNAUTHENTICATED for several authorization values or a non-bearer one.
    """
    found = [value for key, value in metadata if key.lower() == AUTHORIZATION]
    if not found:
        return None
    value = found[0]
    if len(found) > 1 or not isinstance(value, str) or not value.startswith(_BEARER):
        raise unauthenticated("the call's metadata must hold exactly one bearer token")
    return value.removeprefix(_BEARER)


def bearer(token: str) -> tuple[str, str]:
    """The metadata that carry a bearer token."""
    return AUTHORIZATION, _BEARER + token


def identify(
    auth_context: Mapping[str, Iterable[bytes]],
    metadata: Iterable[tuple[str, str | bytes]],
    tokens: TokenRegistry | None = None,
) -> Identity | None:
    """Identifies the caller by its certificate, or else by its token.

    Args:
        auth_context: of the call, see ``grpc.ServicerContext.auth_context``.
        metadata: of the call.
        tokens: the accepted tokens; None accepts certificates only.

    Returns:
        None for a plaintext call, which cannot be authenticated. A plaintext port trusts every
        client that can reach it.

    Raises:
        DilocoError: UNAUTHENTICATED if a call over TLS has no valid identity.
    """
    if b"ssl" not in auth_context.get("transport_security_type", ()):
        return None
    # gRPC has verified the certificate. Its peer_uri would not do: it ends a URI at the first NUL.
    pems = tuple(auth_context.get("x509_pem_cert", ()))
    named = _of_certificate(pems[0]) if any(pems) else None
    if tokens is not None and (token := bearer_token(metadata)) is not None:
        if (shown := tokens.owner(token)) is None:
            raise unauthenticated("the bearer token is unknown to this synchronizer")
        if named is None:
            return Identity(*shown, Proof.TOKEN)
        if shown != (named.role, named.name):
            raise unauthenticated(
                f"the certificate belongs to {named}, but the token belongs to another peer"
            )
    if named is None:
        raise unauthenticated(
            "the caller presented neither a certificate nor a token; give --tls-cert "
            "and --tls-key, or --token-file where the synchronizer accepts tokens"
        )
    return named


def require_learner(identity: Identity | None, learner_id: str) -> None:
    """Refuses a learner or a relay that uses another's id. A plaintext peer may use any id.

    Raises:
        DilocoError: IDENTITY_MISMATCH.
    """
    if identity is None or identity == Identity(Role.LEARNER, learner_id, identity.proof):
        return
    if identity.role is Role.RELAY and learner_id == relay_id(identity.name):
        return
    raise DilocoError(
        Reason.IDENTITY_MISMATCH,
        f"learner id {learner_id[:_MAX_NAME]!r} was claimed by {identity} (identified by its "
        f"{identity.proof}); give the process its own certificate or token, or use the learner id "
        "that it names",
        identity=identity,
    )


@functools.lru_cache(maxsize=4096)
def _of_certificate(pem: bytes) -> Identity:
    """Returns the identity in a client's certificate. Raises DilocoError UNAUTHENTICATED."""
    try:
        parsed = x509.load_pem_x509_certificate(pem)
        names = parsed.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        uris = names.get_values_for_type(x509.UniformResourceIdentifier)
    except x509.ExtensionNotFound:
        uris = []
    except (ValueError, x509.DuplicateExtension, x509.UnsupportedGeneralNameType) as error:
        raise unauthenticated(f"the names of the certificate cannot be read: {error}") from error
    if (named := named_by(uris)) is None:
        raise unauthenticated(
            f"the certificate names no single {_PREFIX}<role>/<name>, its URIs are "
            f"{[uri[:200] for uri in uris[:3]]}; issue one with `diloco certs issue`"
        )
    return Identity(*named, Proof.CERTIFICATE, parsed.not_valid_after_utc, Scope.of(parsed))


def unauthenticated(message: str) -> DilocoError:
    """Returns the error for an unauthenticated peer."""
    return DilocoError(Reason.UNAUTHENTICATED, message)
