"""A site works with the tokens that `diloco certs` makes, as docs/security.md describes."""

import pytest
from click.testing import CliRunner

from diloco_fleet.commands.certs import command
from tests.support.synchronizer.relay_kit import site_fleet

pytestmark = [pytest.mark.asyncio, pytest.mark.integration]


async def test_a_relay_presents_a_token_and_checks_those_of_its_learners(tmp_path):
    def certs(*words):
        return CliRunner().invoke(command, [*words, f"--dir={tmp_path}"], catch_exceptions=False)

    servers = ("synchronizer/hub", "relay/east")
    certs("issue", "--init", *servers)
    known = tmp_path / "known-tokens"
    known.write_text(
        certs("token", *servers, "learner/hub", "learner/east-0", "learner/east-1").stdout
    )

    def files(principal):
        own = tmp_path / principal
        client = {"tls_ca": tmp_path / "authority/ca.crt", "token_file": own / "token"}
        server = {"tls_cert": own / "tls.crt", "tls_key": own / "tls.key", "known_tokens": known}
        return client | server if principal in servers else client

    async with site_fleet(tmp_path / "store", tls=files) as fleet:
        await fleet.rounds(2)
        assert fleet.site.num_sums == 2
