"""A caller's identity comes only from its certificate or its token."""

import datetime

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtensionOID, NameOID

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.security.identity import (
    Identity,
    Proof,
    Role,
    bearer,
    bearer_token,
    identify,
    named_by,
    parse_principal,
    require_learner,
    spiffe_id,
)

TLS = {"transport_security_type": [b"ssl"]}
TOKENS = {"secret-0": (Role.LEARNER, "learner-0"), "secret-op": (Role.OPERATOR, "ada")}


class Book:
    def owner(self, token):
        return TOKENS.get(token)


NOW = datetime.datetime(2026, 1, 1, tzinfo=datetime.UTC)
KEY = ec.generate_private_key(ec.SECP256R1())
URI, DNS = 6, 2


def certificate(*uris, dns=()):
    """Returns gRPC's auth context for a certificate with exactly these encoded names."""
    names = [(URI, uri.encode()) for uri in uris] + [(DNS, name.encode()) for name in dns]
    return of(names)


def of(names):
    der = b"".join(element(0x80 | tag, octets) for tag, octets in names)
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "spiffe://diloco/operator/cn")])
    builder = (
        x509.CertificateBuilder(subject, subject, KEY.public_key(), x509.random_serial_number())
        .not_valid_before(NOW)
        .not_valid_after(NOW + datetime.timedelta(days=1))
    )
    if names:
        oid = ExtensionOID.SUBJECT_ALTERNATIVE_NAME
        builder = builder.add_extension(
            x509.UnrecognizedExtension(oid, element(0x30, der)), critical=False
        )
    pem = builder.sign(KEY, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)
    cut = [octets.partition(b"\0")[0] for tag, octets in names if tag == URI]
    return {
        **TLS,
        "x509_pem_cert": [pem],
        "x509_common_name": [b"spiffe://diloco/operator/cn"],
        "x509_subject_alternative_name": [octets for _, octets in names],
        "peer_uri": cut,
    }


def element(tag, content):
    """DER."""
    size = len(content)
    octets = size.to_bytes((size.bit_length() + 7) // 8)
    length = bytes([size]) if size < 128 else bytes([0x80 | len(octets)]) + octets
    return bytes([tag]) + length + content


def refused(auth_context, metadata=(), tokens=None):
    with pytest.raises(DilocoError) as caught:
        identify(auth_context, metadata, tokens)
    assert caught.value.reason is Reason.UNAUTHENTICATED
    assert caught.value.entry.status == "UNAUTHENTICATED"
    return caught.value.message


@pytest.mark.parametrize("role", list(Role))
@pytest.mark.parametrize("name", ["learner-0", "dc-a.3", "_x", "A" * 128, "..a", "1"])
def test_a_certificate_names_role_and_name(role, name):
    uri = spiffe_id(role, name)
    assert uri == f"spiffe://diloco/{role.value}/{name}"
    assert named_by([uri]) == (role, name)
    assert identify(certificate(uri), ()) == Identity(role, name, Proof.CERTIFICATE)


@pytest.mark.parametrize(
    "name", ["", ".", "..", "a/b", "a b", "ä", "a%2Fb", "a\n", "A" * 129, "a:b", "٣"]
)
def test_a_name_that_no_certificate_can_hold_is_refused_and_never_read(name):
    with pytest.raises(UsageError) as caught:
        spiffe_id(Role.LEARNER, name)
    assert caught.value.reason is Reason.CONFIG_INVALID
    assert named_by([f"spiffe://diloco/learner/{name}"]) is None
    assert parse_principal(f"learner/{name}") is None


@pytest.mark.parametrize(
    "uri",
    [
        "spiffe://other/learner/learner-0",
        "spiffe://diloco.evil/learner/learner-0",
        "SPIFFE://diloco/learner/learner-0",
        "https://diloco/learner/learner-0",
        "spiffe://diloco/learner",
        "spiffe://diloco/root/learner-0",
        "spiffe://diloco/learner/learner-0/",
        "spiffe://diloco//learner-0",
        "spiffe://diloco/LEARNER/learner-0",
        "learner/learner-0",
        "",
    ],
)
def test_foreign_uri_is_not_an_identity(uri):
    assert named_by([uri]) is None
    assert "diloco certs issue" in refused(certificate(uri))


def test_two_identities_in_one_certificate_are_none():
    both = certificate("spiffe://diloco/learner/learner-0", "spiffe://diloco/operator/ada")
    refused(both)


def test_only_uris_count_and_not_what_looks_like_one():
    refused(certificate(dns=["spiffe://diloco/operator/ada"]))


def test_undecodable_uri_is_not_an_identity():
    refused(of([(URI, b"spiffe://diloco/learner/\xff")]))


@pytest.mark.parametrize("rest", [b"\0operator", b"\0", b"\0/../operator/ada"])
def test_a_uri_does_not_end_at_its_first_nul(rest):
    refused(of([(URI, b"spiffe://diloco/viewer/eve" + rest)]))


def test_plaintext_shows_nothing_whatever_it_carries():
    assert identify({}, [bearer("secret-0")], Book()) is None
    assert identify({"transport_security_type": [b"insecure"]}, (), Book()) is None


def test_a_call_over_tls_that_shows_nothing_is_refused():
    assert "--tls-cert" in refused(TLS)
    assert "--token-file" in refused(TLS, (), Book())


def test_a_token_names_its_owner_where_tokens_are_taken():
    metadata = [("user-agent", "x"), bearer("secret-0")]
    assert identify(TLS, metadata, Book()) == Identity(Role.LEARNER, "learner-0", Proof.TOKEN)
    refused(TLS, metadata)


@pytest.mark.parametrize(
    "metadata",
    [
        [bearer("unknown")],
        [bearer("")],
        [("authorization", "secret-0")],
        [("authorization", "Basic secret-0")],
        [("authorization", b"Bearer secret-0")],
        [bearer("secret-0"), bearer("secret-op")],
    ],
)
def test_invalid_token_is_refused_without_echoing_it(metadata):
    assert "secret" not in refused(TLS, metadata, Book())


def test_token_and_certificate_of_different_peers_are_refused():
    mine = certificate("spiffe://diloco/learner/learner-1")
    assert "learner/learner-1" in refused(mine, [bearer("secret-0")], Book())
    own = certificate("spiffe://diloco/learner/learner-0")
    assert identify(own, [bearer("secret-0")], Book()) == Identity(
        Role.LEARNER, "learner-0", Proof.CERTIFICATE
    )


def test_no_token_is_no_error_by_itself():
    assert bearer_token([("user-agent", "x")]) is None


def test_learner_may_use_only_its_own_id():
    own = Identity(Role.LEARNER, "learner-0", Proof.TOKEN)
    require_learner(own, "learner-0")
    require_learner(None, "learner-0")
    for identity, claimed in (
        (own, "learner-1"),
        (Identity(Role.OPERATOR, "learner-0", Proof.TOKEN), "learner-0"),
    ):
        with pytest.raises(DilocoError, match=str(identity)) as caught:
            require_learner(identity, claimed)
        assert caught.value.reason is Reason.IDENTITY_MISMATCH
        assert caught.value.entry.status == "PERMISSION_DENIED"
        assert not caught.value.entry.retry


def test_identity_expires_with_its_certificate_and_survives_renewal():
    shown = identify(certificate("spiffe://diloco/learner/a"), ())
    assert shown.not_after == NOW + datetime.timedelta(days=1)
    assert shown == Identity(Role.LEARNER, "a", Proof.CERTIFICATE)
    require_learner(shown, "a")
    shown.check_time(shown.not_after)
    with pytest.raises(DilocoError, match="expired on 2026-01-02 00:00:00 UTC") as caught:
        shown.check_time(shown.not_after + datetime.timedelta(seconds=1))
    assert caught.value.reason is Reason.CERTIFICATE_EXPIRED
    assert caught.value.entry.retry, "it may come back with another one"
    Identity(Role.LEARNER, "a", Proof.TOKEN).check_time(NOW)
