"""A renewed certificate names the hosts of the old one, unless the operator replaces them."""

import pytest
from click.testing import CliRunner

from decoupled_diloco.security.certificates import load_certificate
from diloco_fleet.commands.certs import command

FLEET = ("fleet", "--synchronizer=hub", "--learners=east=1")
GIVEN = {"hub.example.org", "10.0.0.7"}


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (("issue", "--keep", "synchronizer/hub", "learner/east-0"), GIVEN),
        (("issue", "--keep", "synchronizer/hub", "--host=new"), {*GIVEN, "new"}),
        (("issue", "--overwrite", "synchronizer/hub", "--host=new"), {"new"}),
        (FLEET, GIVEN),
        ((*FLEET, "--renew"), GIVEN),
        ((*FLEET, "--renew", "--host=new"), {"new"}),
    ],
)
def test_hosts_after_a_renewal(words, expected, tmp_path):
    def certs(*words):
        CliRunner().invoke(command, [*words, f"--dir={tmp_path}"], catch_exceptions=False)

    def read(owner):
        return load_certificate((tmp_path / owner / "tls.crt").read_bytes(), owner)

    certs(*FLEET, "--redis-host=cache", *(f"--host={x}" for x in GIVEN))
    before = read("synchronizer/hub")
    for trusted in ("synchronizer/hub", "redis"):  # As after a change of the authority.
        (tmp_path / trusted / "ca.crt").unlink()
    certs(*words)
    after = read("synchronizer/hub")
    assert after.parsed != before.parsed
    assert set(after.hosts) == {"hub", "localhost", "127.0.0.1", "::1", *expected}
    assert "cache" in read("redis").hosts
