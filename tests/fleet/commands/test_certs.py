"""`diloco certs`: issuing, keeping and file permissions."""

import datetime
import hashlib
import json
import os
import ssl
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.security.certificates import (
    KeyPair,
    check_pair,
    load_certificate,
    why_refused,
)
from decoupled_diloco.security.identity import Identity, Proof, Role
from decoupled_diloco.security.tokens import KnownTokens, read_token
from diloco_fleet.admin.certificates import CertificateFolder, Existing, Principal
from diloco_fleet.commands.certs import command
from synchronizer_server.rpc.deny_list import DenyList

NOW = datetime.datetime(2026, 1, 1, tzinfo=datetime.UTC)
LEARNER = Principal(Role.LEARNER, "learner-0")
LEADER = Principal(Role.SYNCHRONIZER, "synchronizer-0")


def folder_at(root: Path, existing: Existing = Existing.REFUSE, *, days: float = 0.0):
    return CertificateFolder(root, existing, NOW + datetime.timedelta(days=days))


@pytest.fixture
def issued(tmp_path: Path) -> Path:
    folder = folder_at(tmp_path)
    assert folder.make_authority("test", days=365.0)
    assert folder.issue(LEARNER, (), days=30.0)
    assert folder.issue(LEADER, ("leader.example.org", "10.0.0.7"), days=30.0)
    return tmp_path


def certs(*arguments: str) -> Result:
    return CliRunner().invoke(command, arguments)


def read(path: Path):
    return load_certificate(path.read_bytes(), "it")


def test_a_learners_certificate_names_it_and_is_for_clients_only(issued: Path) -> None:
    learner = read(issued / "learner/learner-0/tls.crt")
    assert learner.uris == ("spiffe://diloco/learner/learner-0",)
    assert learner.hosts == ()
    assert learner.for_clients
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(
        issued / "learner/learner-0/tls.crt", issued / "learner/learner-0/tls.key"
    )
    usages = learner.parsed.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    assert list(usages) == [ExtendedKeyUsageOID.CLIENT_AUTH]


def test_a_synchronizers_certificate_names_every_host_by_which_it_is_dialled(issued: Path) -> None:
    leader = read(issued / "synchronizer/synchronizer-0/tls.crt")
    assert leader.uris == ("spiffe://diloco/synchronizer/synchronizer-0",)
    assert set(leader.hosts) == {
        "synchronizer-0", "leader.example.org", "10.0.0.7", "localhost", "127.0.0.1", "::1"
    }  # fmt: skip
    assert leader.for_clients, "it dials the other synchronizers"


def test_only_the_owner_reads_keys_and_tokens(issued: Path) -> None:
    assert folder_at(issued).make_token(LEARNER) is not None
    private = [*issued.rglob("*.key"), *issued.rglob("token")]
    assert len(private) == 4
    assert {path.stat().st_mode & 0o777 for path in private} == {0o600}


def test_nothing_is_overwritten_without_being_asked(issued: Path) -> None:
    before = {path: path.read_bytes() for path in issued.rglob("*") if path.is_file()}
    folder = folder_at(issued)
    for attempt in (
        lambda: folder.make_authority("other", days=1.0),
        lambda: folder.issue(LEARNER, (), days=1.0),
    ):
        with pytest.raises(UsageError, match="--overwrite") as caught:
            attempt()
        assert caught.value.reason is Reason.CONFIG_CONFLICT
    assert {path: path.read_bytes() for path in issued.rglob("*") if path.is_file()} == before


def test_keep_leaves_what_is_good_and_replaces_the_rest(issued: Path) -> None:
    cert = issued / "learner/learner-0/tls.crt"
    before = cert.read_bytes()
    assert not folder_at(issued, Existing.KEEP, days=19.0).issue(LEARNER, (), days=30.0)
    assert cert.read_bytes() == before
    assert folder_at(issued, Existing.KEEP, days=21.0).issue(LEARNER, (), days=30.0)
    assert cert.read_bytes() != before
    assert folder_at(issued, Existing.KEEP).issue(LEADER, ("new.example.org",), days=30.0)
    assert folder_at(issued, Existing.OVERWRITE).make_authority("other", days=365.0)
    assert folder_at(issued, Existing.KEEP).issue(LEARNER, (), days=30.0), "another authority's"


def test_half_written_key_pair_is_reissued(issued: Path, tmp_path: Path) -> None:
    folder = issued / "learner/learner-0"
    other = folder_at(tmp_path / "other")
    other.make_authority("other", days=365.0)
    other.issue(LEARNER, (), days=30.0)
    (folder / "tls.key").write_bytes((tmp_path / "other/learner/learner-0/tls.key").read_bytes())
    (folder / ".tls.crt.new").write_text("half of")
    assert folder_at(issued, Existing.KEEP).issue(LEARNER, (), days=30.0)
    pair = KeyPair((folder / "tls.crt").read_bytes(), (folder / "tls.key").read_bytes())
    check_pair(pair, "tls_cert", "tls_key")
    (issued / "authority/ca.crt").unlink()
    assert folder_at(issued, Existing.KEEP).make_authority("test", days=365.0)


def test_an_authority_whose_key_was_put_away_is_not_replaced(issued: Path) -> None:
    (issued / "authority/ca.key").unlink()
    before = (issued / "authority/ca.crt").read_bytes()
    for existing in (Existing.KEEP, Existing.REFUSE):
        with pytest.raises(UsageError, match="--overwrite") as caught:
            folder_at(issued, existing).make_authority("other", days=365.0)
        assert caught.value.reason is Reason.CONFIG_CONFLICT
    assert (issued / "authority/ca.crt").read_bytes() == before
    assert folder_at(issued, Existing.OVERWRITE).make_authority("other", days=365.0)


def test_concurrent_issuers_leave_matching_key_pairs(issued: Path) -> None:
    def issue() -> None:
        folder_at(issued, Existing.OVERWRITE).issue(LEARNER, (), days=30.0)

    with ThreadPoolExecutor(8) as pool:
        for done in [pool.submit(issue) for _ in range(40)]:
            done.result()
    folder = issued / "learner/learner-0"
    pair = KeyPair((folder / "tls.crt").read_bytes(), (folder / "tls.key").read_bytes())
    check_pair(pair, "tls_cert", "tls_key")
    assert not list(folder.glob(".*"))


def test_only_the_owner_can_write_to_folders_whatever_the_umask(tmp_path: Path) -> None:
    before = os.umask(0)
    try:
        folder = folder_at(tmp_path / "deep/certs")
        folder.make_authority("test", days=365.0)
        folder.issue(LEARNER, (), days=30.0)
        folder.make_token(LEARNER)
    finally:
        os.umask(before)
    made = list((tmp_path / "deep").rglob("*"))
    assert len(made) >= 9
    assert not [path for path in made if path.stat().st_mode & 0o022]


def test_no_certificate_outlives_its_authority(issued: Path) -> None:
    folder = folder_at(issued, Existing.OVERWRITE, days=300.0)
    folder.issue(LEARNER, (), days=1000.0)
    authority = read(issued / "authority/ca.crt")
    assert folder.not_after(LEARNER) <= authority.not_after


def test_expired_authority_signs_nothing(issued: Path) -> None:
    folder = folder_at(issued, Existing.OVERWRITE, days=366.0)
    with pytest.raises(UsageError, match=r"expired on 2027-01-01 00:00 UTC.*--overwrite") as caught:
        folder.issue(LEARNER, (), days=30.0)
    assert caught.value.reason is Reason.CONFIG_INVALID


def test_invalid_certificates_get_distinct_errors(issued: Path, tmp_path: Path) -> None:
    authority = (issued / "authority/ca.crt").read_bytes()
    cert = (issued / "learner/learner-0/tls.crt").read_bytes()

    def why(pem: bytes, days: float, trusted: bytes = authority) -> str:
        return why_refused(pem, trusted, now=NOW + datetime.timedelta(days=days)) or ""

    assert why(cert, 1.0) == ""
    assert "expired on 2026-01-31 00:00 UTC" in why(cert, 31.0)
    assert "not valid until" in why(cert, -1.0)
    other = folder_at(tmp_path / "other")
    other.make_authority("other", days=365.0)
    assert "not an authority in tls_ca" in why(
        cert, 1.0, (tmp_path / "other/authority/ca.crt").read_bytes()
    )


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (("issue", "learner/a"), Reason.RUN_NOT_FOUND),
        (("issue", "learner"), Reason.CONFIG_INVALID),
        (("issue", "code/a"), Reason.CONFIG_INVALID),
        (("issue", "root/a"), Reason.CONFIG_INVALID),
        (("issue", "learner/../operator"), Reason.CONFIG_INVALID),
        (("token", "learner/a b"), Reason.CONFIG_INVALID),
        (("init", "--keep", "--overwrite"), Reason.CONFIG_CONFLICT),
        (("init", "--name", ""), Reason.CONFIG_INVALID),
        (("issue", "learner/a", "--days", "nan"), None),
        (("init", "--days", "0"), None),
        (("init", "--days", "inf"), None),
    ],
)
def test_invalid_input_is_refused(tmp_path, arguments, reason) -> None:
    result = certs(*arguments, "--dir", str(tmp_path / "certs"))
    if reason is None:
        assert result.exit_code == 2
        assert "--days" in result.output
    else:
        assert isinstance(result.exception, UsageError)
        assert result.exception.reason is reason
    assert not (tmp_path / "certs").exists()


@pytest.mark.parametrize("host", ["a b", "host:50051", "https://host", "", "a..b", "ä"])
def test_invalid_host_is_refused(issued: Path, host: str) -> None:
    with pytest.raises(UsageError) as caught:
        folder_at(issued, Existing.OVERWRITE).issue(LEADER, (host,), days=1.0)
    assert caught.value.reason is Reason.CONFIG_INVALID


def test_client_roles_cannot_have_hosts(issued: Path) -> None:
    with pytest.raises(UsageError, match="role learner is client-only"):
        folder_at(issued, Existing.OVERWRITE).issue(LEARNER, ("host",), days=1.0)


def test_the_commands_make_a_fleet_and_can_be_run_again(tmp_path: Path) -> None:
    where = ("--dir", str(tmp_path / "certs"), "--keep")
    names = ("synchronizer/leader", "learner/a", "viewer/evaluator", "operator/ada")
    for word in ("issued", "kept"):
        done = certs("issue", "--init", *names, *where)
        assert done.exit_code == 0, done.output
        assert done.output.count(word) == len(names)


def test_a_printed_line_lets_its_token_in_and_no_other(tmp_path: Path) -> None:
    root = tmp_path / "certs"
    table = tmp_path / "tokens"
    table.write_text(certs("token", "learner/a", "viewer/b", "--dir", str(root)).output)
    known = KnownTokens(table)
    path = root / "learner/a/token"
    token = read_token(path.read_bytes(), path)
    assert known.owner(token) == (Role.LEARNER, "a")
    assert known.owner(token[:-1]) is None
    assert token not in table.read_text()
    # Another table counts from the next call on; one that makes no sense does not.
    table.write_text("learner/a nonsense\n")
    assert known.owner(token) == (Role.LEARNER, "a")
    table.write_text("# nobody\n")
    assert known.owner(token) is None


@pytest.mark.parametrize(
    "line",
    ["learner/a", "learner/a sha256:00", "learner/a md5:" + "0" * 64, "x/a sha256:" + "0" * 64,
     "learner/a sha256:" + "0" * 64 + "\nviewer/b sha256:" + "0" * 64],
)  # fmt: skip
def test_malformed_token_table_is_refused_with_its_line(tmp_path: Path, line: str) -> None:
    table = tmp_path / "tokens"
    table.write_text("# tokens\n" + line)
    with pytest.raises(UsageError, match=r"line [23]") as caught:
        KnownTokens(table)
    assert caught.value.reason is Reason.CONFIG_INVALID


@pytest.mark.parametrize("content", [b"", b"short", b"x" * 600, b"a b" * 20, b"\xff" * 40])
def test_token_file_without_a_token_is_refused(content: bytes) -> None:
    with pytest.raises(UsageError, match="certs token"):
        read_token(content, Path("token"))


def test_one_command_issues_all_that_a_fleet_needs_and_renews_it(tmp_path: Path) -> None:
    flags = ("fleet", "--dir", str(tmp_path), "--learners", "a=2", "--learners", "b=1")
    done = certs(*flags, "--host", "hub.example.org")
    assert done.exit_code == 0, done.output
    issued = {str(x.parent.relative_to(tmp_path)): x for x in tmp_path.rglob("tls.crt")}
    assert set(issued) == {
        "synchronizer/synchronizer", "synchronizer/standby", "learner/a-0", "learner/a-1",
        "learner/b-0", "viewer/evaluator", "operator/operator", "redis",
    }  # fmt: skip
    assert "hub.example.org" in read(issued["synchronizer/standby"]).hosts
    redis = read(issued["redis"])
    assert redis.uris == (), "it is nobody to the synchronizers"
    assert {"redis", "localhost"} <= set(redis.hosts)
    password = (tmp_path / "synchronizer/redis-password").read_bytes()
    digest = (tmp_path / "redis/password.sha256").read_text()
    assert digest == hashlib.sha256(password).hexdigest()
    modes = {x: (tmp_path / x).stat().st_mode & 0o777 for x in SECRETS}
    assert modes == SECRETS
    denied = tmp_path / "synchronizer/denied"
    check = DenyList(denied).check
    stolen = Identity(role=Role.LEARNER, name="a-0", proof=Proof.CERTIFICATE)
    check(stolen)
    denied.write_text("learner/a-0\n")  # stays, whatever is renewed
    before = {x: x.read_bytes() for x in tmp_path.rglob("*") if x.is_file()}
    again = certs(*flags, "--learners", "b=2", "--host", "hub.example.org")
    assert again.output.startswith("issued learner/b-1; 8 kept"), again.output
    assert {x: x.read_bytes() for x in before} == before
    assert certs(*flags, "--renew").exit_code == 0
    kept = {str(x.relative_to(tmp_path)) for x in before if x.read_bytes() == before[x]}
    assert {x for x in kept if not x.endswith("/ca.crt")} == {
        "authority/ca.key", "synchronizer/denied",
    }  # fmt: skip
    assert "authority/ca.crt" in kept


SECRETS = {
    "redis/tls.key": 0o640, "synchronizer/redis-password": 0o600, "learner/a-0/tls.key": 0o600,
}  # fmt: skip


@pytest.mark.parametrize("learners", ["a", "=2", "a=-1", "a=x", "a=10001", "a/b=1"])
def test_invalid_learners_option_is_refused(learners: str, tmp_path: Path) -> None:
    done = certs("fleet", "--dir", str(tmp_path), "--learners", learners)
    assert isinstance(done.exception, UsageError)
    assert done.exception.reason is Reason.CONFIG_INVALID
    assert not (tmp_path / "authority").exists()


def test_more_relays_get_a_new_certificate_that_names_no_host_of_the_hub(tmp_path: Path) -> None:
    flags = ("fleet", f"--dir={tmp_path}", "--host=hub.example.org")
    certs(*flags, "--relays=east=1")
    assert certs(*flags, "--relays=east=2").output.startswith("issued relay/east; ")
    relay = read(tmp_path / "relay/east/tls.crt")
    assert relay.uris == ("spiffe://diloco/relay/east",)
    assert {"relay-east", "relay-east-0", "relay-east-1"} <= set(relay.hosts)
    assert "hub.example.org" not in relay.hosts


@pytest.mark.parametrize("relays", ["east", "=1", "east=-1", "east=257", "../a=1", "a b=1"])
def test_invalid_relays_option_is_refused(relays: str, tmp_path: Path) -> None:
    done = certs("fleet", f"--dir={tmp_path}", f"--relays={relays}")
    assert isinstance(done.exception, UsageError)
    assert done.exception.reason is Reason.CONFIG_INVALID
    assert not (tmp_path / "authority").exists()


def test_a_password_of_redis_whose_renewal_was_killed_halfway_is_made_anew(issued: Path) -> None:
    password = issued / "synchronizer/redis-password"
    folder_at(issued).issue_redis(days=30.0)
    old = password.read_bytes()
    folder_at(issued, Existing.OVERWRITE).issue_redis(days=30.0)
    password.write_bytes(old)
    assert folder_at(issued, Existing.KEEP).issue_redis(days=30.0)
    digest = (issued / "redis/password.sha256").read_text()
    assert digest == hashlib.sha256(password.read_bytes()).hexdigest()


def test_the_authority_is_changed_in_the_three_documented_steps(issued: Path) -> None:
    folder_at(issued / "new").make_authority("test", days=365.0)
    old, new = (
        KeyPair((x / "authority/ca.crt").read_bytes(), (x / "authority/ca.key").read_bytes())
        for x in (issued, issued / "new")
    )
    for signer, other in ((old, new.cert), (new, old.cert), (new, b"")):
        (issued / "authority/ca.crt").write_bytes(signer.cert + other)
        (issued / "authority/ca.key").write_bytes(signer.key)
        assert folder_at(issued, Existing.KEEP).issue(LEARNER, (), days=30.0)
        assert (issued / str(LEARNER) / "ca.crt").read_bytes() == signer.cert + other
        shown = x509.load_pem_x509_certificate((issued / str(LEARNER) / "tls.crt").read_bytes())
        shown.verify_directly_issued_by(x509.load_pem_x509_certificate(signer.cert))


def test_secrets_are_refused_for_missing_certificates_and_beyond_the_size_limit(tmp_path) -> None:
    folder = f"--dir={tmp_path}"
    certs("fleet", folder, "--learners=a=1", "--learners=a-b=1")
    [secret] = json.loads(certs("secrets", folder, "--learners=a").stdout)["items"]
    assert sorted(secret["data"]) == ["a-0.crt", "a-0.key", "ca.crt"]
    (tmp_path / "learner/a-0/tls.crt").write_bytes(bytes(2**20))
    for flags, remedy in (
        ((), "--synchronizer synchronizer-0"),
        (("--learners=b",), "--learners b=N"),
        (("--learners=a",), "several datacenter names"),
    ):
        with pytest.raises(UsageError, match=remedy):
            CliRunner().invoke(command, ["secrets", folder, *flags], catch_exceptions=False)


def test_a_certificate_lasts_as_long_as_its_authority_and_keeps_its_run(tmp_path) -> None:
    def issued(*options: str):
        assert (
            certs("issue", "learner/a", "--init", "--dir", str(tmp_path), *options).exit_code == 0
        )
        return load_certificate((tmp_path / "learner/a/tls.crt").read_bytes(), "tls.crt")

    first = issued()
    authority = load_certificate((tmp_path / "authority/ca.crt").read_bytes(), "ca.crt")
    assert (first.not_after, first.scope.run) == (authority.not_after, "")
    assert issued("--keep", "--run-id", "mine").scope.run == "mine"
    (tmp_path / "learner/a/tls.key").unlink()
    assert issued("--keep").scope.run == "mine"
