"""A learner and its synchronizer over TLS, with real certificates on the loopback interface."""

import asyncio
import contextlib
import functools
import logging
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import grpc
import pytest
import torch
from torch import nn

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.protocol import PROTOCOL_VERSION
from decoupled_diloco.security.credentials import PLAINTEXT, Security
from decoupled_diloco.security.identity import Role
from decoupled_diloco.v1 import admin_pb2
from learner_client import Learner, State, wait_for_settings
from learner_client.monitoring.journal import LearnerJournal
from learner_client.transport.grpc import GrpcTransport
from tests.support.learner.served_synchronizer import Served, served
from tests.support.tls_files import Authority, put

NAME = "learner-0"
PATIENCE_S = 60.0
"""A handshake is tried again after a pause that grows to a few seconds."""


class Careless(Security):
    """Serves with any certificate, which a real synchronizer would refuse to do."""

    @classmethod
    def of(cls, authority: Authority) -> Careless:
        cert, key = authority.write(authority.pair(Role.LEARNER, "learner-1"), "careless")
        return cls(cert=cert, key=key, ca=authority.ca)

    def server_credentials(self, *, by_token: bool = False) -> grpc.ServerCredentials | None:
        assert self.material is not None
        assert self.material.pair is not None
        cert, key = self.material.pair
        return grpc.ssl_server_credentials(
            [(key, cert)], self.material.authorities, require_client_auth=not by_token
        )


def make_model() -> nn.Module:
    torch.manual_seed(3)
    return nn.Sequential(*(nn.Linear(8, 8) for _ in range(3)))


def wires(running: Served, kind: str) -> list[str]:
    """Connections over which one kind of call came, the first first."""
    found = [wire.split(" ", 1) for wire in running.service.wires]
    return [peer for name, peer in found if name == kind]


def pull(running: Served, learner: Learner, global_step: int) -> None:
    """One outer gradient is asked for, and comes."""
    num_pushes = len(running.service.pushes)
    # The first one may apply an update, after which there is nothing to send yet.
    learner.step(num_tokens=4)
    learner.step(num_tokens=4)
    done = learner.status.local_step
    running.wait(lambda: any(step.clock.own_step == done for step in running.service.steps))
    running.do(lambda: running.service.pull(NAME, global_step, global_step % 3))
    running.wait(lambda: len(running.service.pushes) > num_pushes)


def test_a_learner_trains_over_tls_on_two_connections(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    with served(authority.server()) as running:
        security = authority.learner()
        assert wait_for_settings(running.address, timeout_s=20, security=security)
        with Learner(
            make_model(), address=running.address, learner_id=NAME, security=security
        ) as learner:
            pull(running, learner, 1)
        assert set(wires(running, "push")) == set(wires(running, "watch"))
        assert not set(wires(running, "report")) & set(wires(running, "watch"))


def other(root: Path) -> Authority:
    return Authority(root, "other")


REFUSALS = {
    "the server is of another authority": (
        lambda a, root: (a.server(), a.learner(trusts=other(root))),
        "unable to get local issuer",
    ),
    "the client is of another authority": (
        lambda a, root: (a.server(), other(root).learner(trusts=a)),
        "not an authority in tls_ca",
    ),
    "the server's certificate has expired": (
        lambda a, _: (a.server(is_expired=True), a.learner()),
        "certificate has expired",
    ),
    "the client's certificate has expired": (
        lambda a, _: (a.server(), a.learner(is_expired=True)),
        "it expired on",
    ),
    "the server's certificate names another host": (
        lambda a, _: (a.server(hosts=("elsewhere.example.org",)), a.learner()),
        "IP address mismatch",
    ),
    "a learner passes itself off as a synchronizer": (
        lambda a, _: (Careless.of(a), a.learner()),
        "unsuitable certificate purpose",
    ),
    "the client has no certificate": (
        lambda a, root: (a.server(), Security(ca=a.ca, token_file=token(root))),
        "asks for a certificate",
    ),
    "plaintext to TLS": (
        lambda a, _: (a.server(), PLAINTEXT),
        "uses TLS",
    ),
    "TLS to plaintext": (lambda a, _: (PLAINTEXT, a.learner()), "it uses plaintext"),
}


def token(root: Path) -> Path:
    path = root / "token"
    path.write_text("x" * 40)
    return path


async def refusal(address: str, security: Security, words: str) -> DilocoError:
    """Expects this explanation of the failure. Under load it may take several attempts."""
    transport = GrpcTransport(address, security)
    request = admin_pb2.GetRunRequest(protocol_version=PROTOCOL_VERSION)
    try:
        async with asyncio.timeout(120.0):
            while True:
                with pytest.raises(DilocoError) as caught:
                    await transport.get_run(request)
                if words in caught.value.message:
                    return caught.value
                await asyncio.sleep(0.2)
    finally:
        await transport.aclose()


@pytest.mark.parametrize("case", REFUSALS)
def test_mismatched_tls_setups_are_refused_with_their_cause(case: str, tmp_path: Path) -> None:
    make, words = REFUSALS[case]
    server, client = make(Authority(tmp_path), tmp_path)
    with served(server) as running:
        error = asyncio.run(refusal(running.address, client, words))
        assert error.reason is Reason.TLS_FAILED, error
        assert error.entry.retry, "certificates may change"
        assert running.address in error.message
        assert running.service.asked == 0, "nothing was answered"


def is_refused(learner: Learner, words: str) -> bool:
    """By one look: the attempt before, or the next, may have ended otherwise."""
    status = learner.status
    return status.reason == Reason.TLS_FAILED and words in status.detail


def test_a_learner_reports_that_all_synchronizers_reject_its_certificate(tmp_path: Path) -> None:
    """With several addresses, the error is still the TLS failure and not "no leader"."""
    authority = Authority(tmp_path)
    stranger = other(tmp_path).learner(trusts=authority)
    with served(authority.server()) as first, served(authority.server()) as second:
        learner = Learner(
            make_model(),
            address=f"{first.address},{second.address}",
            learner_id=NAME,
            security=stranger,
            join_timeout_s=None,
        )
        with ThreadPoolExecutor(1) as pool:
            entering = pool.submit(learner.__enter__)
            try:
                first.wait(lambda: is_refused(learner, "not an authority in tls_ca"), PATIENCE_S)
            finally:
                learner.close()
                with contextlib.suppress(DilocoError):
                    entering.result(PATIENCE_S)


def test_a_training_learner_reports_a_tls_failure_and_keeps_training(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The synchronizer restarts with certificates from an unknown authority."""
    caplog.set_level(logging.INFO)
    authority = Authority(tmp_path)
    good = authority.server()
    with (
        served(good) as running,
        Learner(
            make_model(),
            address=running.address,
            learner_id=NAME,
            security=authority.learner(),
        ) as learner,
    ):
        running.away()
        running.security = other(tmp_path).server(trusts=authority)
        running.back()
        running.wait(lambda: is_refused(learner, "unable to get local issuer"), PATIENCE_S)
        learner.step(num_tokens=1)
        assert learner.status.state is State.TRAINING
        running.wait(lambda: [x for x in caplog.messages if "unable to get local issuer" in x])
        said = [x for x in caplog.messages if "unable to get local issuer" in x]
        assert len(said) == 1, said
        running.away()
        running.security = good
        running.back()
        running.wait_until_reconnected(learner, PATIENCE_S)
        learner.step(num_tokens=1)
        running.wait(lambda: 2 in [x.clock.own_step for x in running.service.steps])


def test_certificates_change_under_load_and_nothing_is_dropped(tmp_path: Path) -> None:
    """Both ends rotate repeatedly, and the first connection's streams stay open."""
    changes = []
    authority = Authority(tmp_path)
    with (
        served(authority.server(), heartbeat_interval_s=0.05) as running,
        Learner(
            make_model(),
            address=running.address,
            learner_id=NAME,
            security=authority.learner(),
            journal=Mock(LearnerJournal, on_change=changes.append),
        ) as learner,
    ):
        service = running.service
        for number in range(1, 7):
            if number in (3, 5):
                authority.learner()
                authority.server()
            pull(running, learner, number)
            fragment = number % 3
            vector = torch.randn(service.layout.fragments[fragment].num_elements)
            running.do(functools.partial(service.publish, fragment, number, vector))
            running.wait(lambda n=number: learner.status.num_updates == 3 + n)
        assert len(service.pushes) == 6, "each was asked for once, and came"
        assert not [change for change in changes if not change.online and change.reason]
        assert len(service.watches) == 1
        assert len(wires(running, "report")) == 1
        watched, pushed = wires(running, "watch"), wires(running, "push")
        assert pushed[:2] == watched * 2
        assert len(set(pushed)) == 3, "one more connection for each set of certificates"
        # Channels without calls in flight are closed. The first and the newest remain.
        bulk = learner._session._search.transport._calls._bulk
        running.wait(lambda: len(bulk._left) == 1)


def test_a_new_authority_is_taken_up_without_a_restart(tmp_path: Path) -> None:
    """The learner's files change, then the synchronizer trusts the new authority alone."""
    old, new = Authority(tmp_path, "old"), Authority(tmp_path, "new")
    security = old.learner()
    with (
        served(old.server()) as running,
        Learner(
            make_model(), address=running.address, learner_id=NAME, security=security
        ) as learner,
    ):
        running.away()
        running.security = new.server()
        running.back()
        running.wait(lambda: learner.status.reason == Reason.TLS_FAILED, PATIENCE_S)
        old.ca.write_bytes(old.ca.read_bytes() + new.ca.read_bytes())
        old.write(new.pair(Role.LEARNER, NAME), f"learner-{NAME}")
        running.wait_until_reconnected(learner, PATIENCE_S)
        pull(running, learner, 1)


def test_a_pair_that_does_not_fit_is_waited_out(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Files are replaced one after the other: in between the ones from before count."""
    authority = Authority(tmp_path)
    security = authority.learner()
    before = security.channel_credentials()
    pair = authority.pair(Role.LEARNER, NAME)
    put(security.key, pair.key)
    assert security.channel_credentials() is before
    assert security.channel_credentials() is before
    security.cert.unlink()
    assert security.channel_credentials() is before
    assert [x for x in caplog.messages if "does not belong to" in x]
    put(security.cert, pair.cert)
    assert security.channel_credentials() is not before
    assert security.material.pair == pair
