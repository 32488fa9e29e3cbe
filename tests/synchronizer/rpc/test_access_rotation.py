"""Certificates, keys and authorities of both ends change under learners that push in a loop."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from cryptography import x509
from torch import nn

from decoupled_diloco.errors import Reason
from decoupled_diloco.security.identity import Identity, Role
from learner_client import Learner
from learner_client.monitoring.journal import LearnerJournal
from synchronizer_server.rpc.guard import identify_by
from tests.support.synchronizer.fake_learner import LoopbackLeader, make_settings, serving
from tests.support.tls_files import Authority

pytestmark = pytest.mark.asyncio

NAMES = ("a", "b", "c")
PATIENCE_S = 120.0
WITHOUT_REPORT = {Reason.LEARNER_GONE, Reason.NOT_ASKED, Reason.TOO_LATE}
"""Answers to a push that is under way when Report ends; its work comes with a later round."""
WITHOUT_WATCH = {Reason.ALREADY_MERGED, Reason.STALE_BASE}
"""Answers to a learner whose Report is open again before its Watch has brought what it missed."""


class Certificates:
    """The certificates of a fleet that moves to a new authority. All peers trust one bundle."""

    def __init__(self, root: Path) -> None:
        self.old, self.new = Authority(root, "old"), Authority(root, "new")
        self.server = self.old.server()
        self.learners = {name: self.old.security(Role.LEARNER, name) for name in NAMES}

    def issue(self, authority: Authority, *, days: float = 5.0) -> None:
        """Replaces every certificate and key, one file after the other."""
        for role, name in (
            (Role.SYNCHRONIZER, "synchronizer-0"),
            *((Role.LEARNER, x) for x in NAMES),
        ):
            self.old.write(authority.pair(role, name, days=days), f"{role}-{name}")

    def trust(self, *authorities: bytes) -> None:
        """Replaces the bundle."""
        new = self.old.ca.with_suffix(".new")
        new.write_bytes(b"".join(authorities))
        new.replace(self.old.ca)


class Shown:
    """Records each caller and the issuer of its certificate."""

    def __init__(self) -> None:
        self.issuers: list[str] = []
        self._identify = identify_by(None)

    def __call__(self, context: Any) -> Identity | None:
        (pem,) = context.auth_context()["x509_pem_cert"]
        issuer = x509.load_pem_x509_certificate(pem).issuer
        self.issuers.append(issuer.rfc4514_string().removeprefix("CN="))
        return self._identify(context)


def model() -> nn.Module:
    torch.manual_seed(5)
    return nn.Sequential(nn.Embedding(8, 4), *(nn.Linear(4, 4) for _ in range(3)))


@contextlib.asynccontextmanager
async def training(
    fleet: LoopbackLeader, certificates: Certificates, changes: list[Any]
) -> AsyncIterator[list[Learner]]:
    """Three learners that step all the time."""
    async with contextlib.AsyncExitStack() as stack:
        entering = [
            stack.enter_async_context(
                Learner(
                    model(), learner_id=name, address=fleet.address, join_timeout_s=PATIENCE_S,
                    security=security, journal=Mock(LearnerJournal, on_change=changes.append),
                )
            )
            for name, security in certificates.learners.items()
        ]  # fmt: skip
        learners = list(await asyncio.gather(*entering))

        async def steps() -> None:
            while True:
                for learner in learners:
                    learner.step(num_tokens=4)
                await asyncio.sleep(0.02)

        loop = asyncio.ensure_future(steps())
        try:
            yield learners
        finally:
            loop.cancel()
            await asyncio.gather(loop, return_exceptions=True)


def accepted(learners: list[Learner]) -> list[int]:
    return [learner.status.pushes.get("ACCEPTED", 0) for learner in learners]


async def assert_progress(fleet: LoopbackLeader, learners: list[Learner]) -> None:
    """Checks that rounds are published and that every learner contributes to them."""
    step, pushes = fleet.committed, accepted(learners)
    async with asyncio.timeout(PATIENCE_S):
        while fleet.committed < step + 4 or any(
            now < before + 3 for now, before in zip(accepted(learners), pushes, strict=True)
        ):
            assert fleet.engine.failure is None
            await asyncio.sleep(0.02)


def stages(certificates: Certificates) -> dict[str, Callable[[], None]]:
    """Returns the steps of a rotation, in the order of docs/security.md."""
    old, new = certificates.old, certificates.new
    of_old, of_new = old.ca.read_bytes(), new.ca.read_bytes()
    return {
        "renewed": lambda: certificates.issue(old),
        "renewed again": lambda: certificates.issue(old),
        "another authority is trusted, too": lambda: certificates.trust(of_old, of_new),
        "it issues": lambda: certificates.issue(new, days=20.0),
        "the old one is not trusted any more": lambda: certificates.trust(of_new),
        "renewed by the new one": lambda: certificates.issue(new, days=20.0),
    }


@pytest.mark.integration
async def test_everything_changes_under_load_and_no_push_or_round_is_lost(tmp_path: Path) -> None:
    certificates, shown, changes = Certificates(tmp_path), Shown(), []
    async with (
        serving(
            settings=make_settings(num_learners=3, codec_up="fp32", codec_down="fp32"),
            security=certificates.server,
            identify=shown,
        ) as fleet,
        training(fleet, certificates, changes) as learners,
    ):
        await assert_progress(fleet, learners)
        incarnations = {x: fleet.engine.core.state.roster.find(x).incarnation for x in NAMES}
        changes.clear()
        for change in stages(certificates).values():
            change()
            await assert_progress(fleet, learners)
        assert shown.issuers[-1] == "new"
        for learner in learners:
            assert set(learner.status.pushes) == {"ACCEPTED"}, "none was refused, dropped or cut"
        assert not [x for x in changes if not x.online], "nobody was cut off"
        assert not fleet.refusals.calls

        # What is still open from before ends with the certificate with which it was opened.
        fleet.guard.now = lambda: datetime.now(UTC) + timedelta(days=6)
        await assert_progress(fleet, learners)
        await assert_progress(fleet, learners)
        # Whichever of its streams is refused first, a learner opens all of them anew.
        refused = fleet.refusals.calls
        assert refused.total() >= len(NAMES)
        assert max(refused.values()) <= len(NAMES), "of each kind once at most"
        assert {reason for _, reason in fleet.refusals.calls} == {"CERTIFICATE_EXPIRED"}
        for learner in learners:
            lost = set(learner.status.pushes) - {"ACCEPTED"}
            assert lost <= WITHOUT_REPORT | WITHOUT_WATCH, lost
            assert learner.status.online
        roster = fleet.engine.core.state.roster
        assert {x: roster.find(x).incarnation for x in NAMES} == incarnations, "the same lives"
        before = fleet.committed
        await assert_progress(fleet, learners)
        assert fleet.committed > before
