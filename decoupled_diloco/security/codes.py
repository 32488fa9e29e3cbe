"""The code with which a site joins a run: one word that an operator can paste.

A code's secret is the key of a client certificate with the role ``code``, so it passes the hub's
ordinary mutual TLS, and expires as any certificate does. The hub keeps no record of it. In the
other direction, the code's fingerprint tells the site which authority to trust.

The text is the code's id, a dot, and its fields in base64. To keep it short, the certificate is
compressed against the authority's, which the site gets from the hub's handshake.
"""

import base64
import datetime
import os
import re
import secrets
import zlib
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from decoupled_diloco.config.text_files import read_text
from decoupled_diloco.errors import UsageError, conflict, invalid
from decoupled_diloco.security.certificates import (
    KeyPair,
    certify,
    key_pem,
    load_certificate,
    new_key,
    pem_of,
)
from decoupled_diloco.security.identity import Role, Scope, check_site

DEFAULT_DAYS: Final = 1.0
NEW_CODE: Final = "get a new code from `diloco invite` at the hub"

_TEXT: Final = re.compile(r"([0-9a-f]{10})(?:\.([\w-]*))?", re.ASCII)
_MAX_BYTES: Final = 1 << 16


class Code(msgspec.Struct, frozen=True, array_like=True):
    """A code. ``str`` gives its text, which is a secret.

    Attributes:
        id: names it in logs and revocations.
        run_id: the run that it admits to.
        addresses: host:port of that run's synchronizers.
        relay: the site whose relay it admits; empty if it admits learners.
        fingerprint: SHA-256 of the authority's certificate.
        secret: the private key's number.
        packed: the compressed certificate.
    """

    id: str
    run_id: str
    addresses: tuple[str, ...]
    relay: str
    fingerprint: bytes
    secret: bytes
    packed: bytes

    def __str__(self) -> str:
        fields = zlib.compress(msgspec.msgpack.encode(self))  # It adds a checksum too.
        return f"{self.id}.{base64.urlsafe_b64encode(fields).decode().rstrip('=')}"

    def __repr__(self) -> str:
        return f"<code {self.id}>"

    @property
    def admitted(self) -> str:
        """Whom it admits, for messages."""
        return f"the relay of site {self.relay}" if self.relay else "learners"

    def unpack(self, authority: x509.Certificate) -> KeyPair:
        """Returns its certificate and key. Raises UsageError ``CONFIG_INVALID``."""
        try:
            key = ec.derive_private_key(int.from_bytes(self.secret), ec.SECP256R1())
            der = zlib.decompressobj(zdict=_known(authority, key)).decompress(
                self.packed, _MAX_BYTES
            )
            return KeyPair(pem_of(x509.load_der_x509_certificate(der)), key_pem(key))
        except ValueError, zlib.error:
            raise _damaged() from None


def new_code(
    authority: KeyPair,
    run_id: str,
    addresses: Sequence[str],
    *,
    now: datetime.datetime,
    days: float,
    relay: str = "",
    hosts: Sequence[str] = (),
) -> Code:
    """Makes a code for any number of learners, or else for one site's relay at ``hosts``.

    Raises:
        UsageError: CONFIG_INVALID or CONFIG_CONFLICT for invalid arguments, or as `certify`.
    """
    if bool(relay) != bool(hosts):
        raise conflict("--relay and --host go together: give both")
    code_id = _with_check_digits(secrets.token_hex(4))
    scope = Scope(run_id, code_id, relay and check_site(relay))
    key = new_key()
    certificate = certify(
        authority,
        key.public_key(),
        Role.CODE,
        code_id,
        hosts=hosts,
        now=now,
        days=days,
        scope=scope,
    )
    signer = load_certificate(authority.cert, "the authority's certificate").parsed
    packer = zlib.compressobj(zlib.Z_BEST_COMPRESSION, zdict=_known(signer, key))
    return Code(
        id=code_id,
        run_id=run_id,
        addresses=tuple(addresses),
        relay=relay,
        fingerprint=signer.fingerprint(hashes.SHA256()),
        secret=key.private_numbers().private_value.to_bytes(32),
        packed=packer.compress(certificate.public_bytes(Encoding.DER)) + packer.flush(),
    )


def parse_code(text: str) -> Code:
    """Reads a code, which a terminal may have broken into lines.

    Raises:
        UsageError: CONFIG_INVALID. The message never quotes the text.
    """
    if not (found := _TEXT.fullmatch("".join(text.split()))):
        raise _damaged()
    try:
        unpacker = zlib.decompressobj()
        fields = unpacker.decompress(base64.urlsafe_b64decode(f"{found[2]}=="), _MAX_BYTES)
        code = msgspec.msgpack.decode(fields, type=Code)
    except ValueError, zlib.error, msgspec.DecodeError:
        raise _damaged() from None
    if not unpacker.eof or code.id != found[1] or not code.addresses:
        raise _damaged()
    return code


def read_code(given: str, *, relay: str = "") -> Code:
    """Reads a code, or a file that holds one, for learners or else for the relay of a site.

    Raises:
        UsageError: as `parse_code`, and CONFIG_CONFLICT if the code is for others.
    """
    try:
        code = parse_code(read_text(Path(given)) if os.path.isfile(given) else given)
    except ValueError:
        raise _damaged() from None
    if code.relay != relay:
        flags = f" --relay {relay} --host HOST" if relay else ""
        raise conflict(
            f"code {code.id} admits only {code.admitted}; make one with `diloco invite{flags}`"
        )
    return code


def code_id(text: str) -> str:
    """Returns the id of a code, given the id or the code.

    Raises:
        UsageError: CONFIG_INVALID, also for a mistyped id, whose revocation would do nothing.
    """
    found = text.strip().partition(".")[0].lower()
    if not _TEXT.fullmatch(found) or found != _with_check_digits(found[:-2]):
        raise invalid(
            f"{found[:20]!r} is not the id of a code; give the code, or its ten characters before "
            "the dot, which the hub logs whenever a site joins"
        )
    return found


def _with_check_digits(digits: str) -> str:
    return f"{digits}{int(digits, 16) % 251:02x}"


def _known(authority: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> bytes:
    """Returns what the code's holder knows of its certificate, as a dictionary for zlib."""
    public = key.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    key_id = x509.SubjectKeyIdentifier.from_public_key(key.public_key()).digest
    return authority.public_bytes(Encoding.DER) + public + key_id


def _damaged() -> UsageError:
    return invalid(
        "the code is incomplete or mistyped; give the whole word that the hub or `diloco invite` "
        "has printed, or a readable file that holds it"
    )
