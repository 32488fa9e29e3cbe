"""The text of a code: what survives pasting, and what is refused."""

import math
import shlex
from datetime import UTC, datetime

import pytest

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.security.certificates import check_pair, load_certificate, new_authority
from decoupled_diloco.security.codes import code_id, new_code, parse_code, read_code
from tests.support.messages import raises

NOW = datetime.now(UTC)
AUTHORITY = new_authority("Decoupled DiLoCo", now=NOW, days=10)
CODE = new_code(AUTHORITY, "run", ["203.0.113.5:50051"], now=NOW, days=math.inf)
TEXT = str(CODE)


def test_a_code_is_one_short_word_that_needs_no_quotes():
    assert shlex.quote(TEXT) == TEXT
    assert len(TEXT) < 600
    assert TEXT[20:40] not in repr(CODE)


def test_a_code_holds_a_client_certificate_that_ends_with_its_authority():
    authority = load_certificate(AUTHORITY.cert, "ca.crt")
    certificate = check_pair(parse_code(TEXT).unpack(authority.parsed), "cert", "key")
    assert certificate.uris == (f"spiffe://diloco/code/{CODE.id}",)
    assert not certificate.for_servers
    assert certificate.not_after == authority.not_after


def test_a_code_may_be_broken_into_lines_or_lie_in_a_file(tmp_path):
    broken = f" {TEXT[:80]}\r\n{TEXT[80:]}\n"
    assert read_code(broken) == CODE
    for name in ("code", f"{CODE.id}.txt"):
        (tmp_path / name).write_text(broken, encoding="utf-8-sig")
        assert read_code(str(tmp_path / name)) == CODE


def test_no_cut_or_changed_character_gives_another_code():
    cut = [TEXT[:end] for end in range(len(TEXT))]
    changed = [TEXT[:at] + "ab"[TEXT[at] == "a"] + TEXT[at + 1 :] for at in range(len(TEXT))]
    for text in (*cut, *changed, "CODE", "python", "\0", "x" * 5000):
        try:
            assert read_code(text) == CODE, "only padding bits may change"
        except UsageError as error:
            assert "mistyped" in error.message  # noqa: PT017
            assert TEXT[20:40] not in error.message  # noqa: PT017


def test_a_mistyped_id_cannot_be_revoked():
    assert code_id(TEXT) == code_id(f" {CODE.id.upper()} ") == CODE.id
    for at, digit in enumerate(CODE.id):
        with raises(Reason.CONFIG_INVALID, "not the id"):
            code_id(CODE.id[:at] + "01"[digit == "0"] + CODE.id[at + 1 :])


def test_the_codes_of_learners_and_relays_are_not_interchangeable():
    relay = new_code(AUTHORITY, "run", ["hub:1"], now=NOW, days=1, relay="a", hosts=["relay-a"])
    assert read_code(str(relay), relay="a") == relay
    with raises(Reason.CONFIG_CONFLICT, "relay of site a"):
        read_code(str(relay))
    with raises(Reason.CONFIG_CONFLICT, "learners", "--relay a"):
        read_code(TEXT, relay="a")


@pytest.mark.parametrize("fields", [{"relay": "a"}, {"hosts": ["hub"]}])
def test_only_a_relays_code_has_hosts(fields):
    with raises(Reason.CONFIG_CONFLICT, "--relay", "--host"):
        new_code(AUTHORITY, "run", ["hub:1"], now=NOW, days=1, **fields)
