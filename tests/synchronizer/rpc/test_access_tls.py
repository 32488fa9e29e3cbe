"""The access that real certificates and tokens grant, over TLS on loopback."""

from pathlib import Path
from typing import Any

import pytest

from decoupled_diloco.errors import Reason
from decoupled_diloco.security.credentials import Security
from decoupled_diloco.security.identity import Role
from decoupled_diloco.security.tokens import KnownTokens
from decoupled_diloco.v1 import admin_pb2
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from synchronizer_server.rpc.guard import identify_by
from tests.support.synchronizer.access_kit import as_, once, read, seeded
from tests.support.synchronizer.fake_learner import (
    ACCEPTED,
    PATIENCE_S,
    FakeLearner,
    LoopbackLeader,
    make_settings,
    refusal,
    serving,
)
from tests.support.tls_files import Authority, Tokens

pytestmark = pytest.mark.asyncio


def admin_calls(admin: Any) -> dict[str, Any]:
    """Every method that changes a run."""
    return {
        "SetQuorum": admin.SetQuorum(admin_pb2.SetQuorumRequest(request_id="1", quorum=2)),
        "DrainLearner": admin.DrainLearner(
            admin_pb2.DrainLearnerRequest(request_id="1", learner_id="a")
        ),
        "TakeSnapshot": admin.TakeSnapshot(admin_pb2.TakeSnapshotRequest(request_id="1")),
        "RollBackFragment": admin.RollBackFragment(
            admin_pb2.RollBackFragmentRequest(request_id="1", fragment=1, reason="x")
        ),
        "Promote": admin.Promote(admin_pb2.PromoteRequest(request_id="1", lost_hub=True)),
    }


async def is_refused_everything_but_its_own(
    fleet: LoopbackLeader, a: FakeLearner, other: Security
) -> None:
    """Checks that learner b can neither change the run nor impersonate learner a."""
    thief = as_(fleet, "test", other)
    for method, call in admin_calls(thief.admin).items():
        error = await refusal(call)
        assert (error.reason, error.entry.status) == (
            Reason.PERMISSION_DENIED,
            "PERMISSION_DENIED",
        ), method
    caller = {"learner_id": "a", "incarnation": a.incarnation}
    for call in (
        thief.stub.Join(a.join_request(request_id="stolen")),
        read(thief.stub.Report(once(pb.ReportRequest(hello=pb.ReportHello(**caller))))),
        thief.stub.Push(once(pb.PushRequest(header=pb.PushHeader(**caller)))),
        thief.stub.Leave(pb.LeaveRequest(**caller)),
    ):
        error = await refusal(call)
        assert error.reason is Reason.IDENTITY_MISMATCH
        assert error.entry.status == "PERMISSION_DENIED"
    assert fleet.engine.core.state.quorum == 1
    await a.step()
    assert (await a.push(await a.expect("pull"))).outcome == ACCEPTED


async def test_a_learner_s_certificate_is_for_one_learner_and_for_no_operator(
    tmp_path: Path,
) -> None:
    authority = Authority(tmp_path)
    async with serving(
        settings=make_settings(num_learners=1),
        security=authority.server(),
    ) as fleet:
        a = await seeded(fleet, "test", "a", authority.security(Role.LEARNER, "a"))
        await is_refused_everything_but_its_own(fleet, a, authority.security(Role.LEARNER, "b"))
        operator = as_(fleet, "test", authority.security(Role.OPERATOR, "ada"))
        request = admin_pb2.SetQuorumRequest(request_id="2", quorum=1)
        assert (await operator.admin.SetQuorum(request, timeout=PATIENCE_S)).quorum == 1
        viewer = as_(fleet, "test", authority.security(Role.VIEWER, "eve"))
        await fleet.committed_is(1)
        assert (await viewer.status()).global_step == 1
        watch = viewer.stub.Watch(pb.WatchRequest(watcher_id="evaluator"))
        assert (await watch.read()).WhichOneof("kind") == "header"
        watch.cancel()


async def test_token_authorizes_only_its_owner(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    tokens = Tokens(tmp_path, authority.ca)
    async with serving(
        settings=make_settings(num_learners=1),
        security=authority.server(),
        by_token=True,
        identify=identify_by(KnownTokens(tokens.known)),
    ) as fleet:
        a = await seeded(fleet, "test", "a", tokens.security(Role.LEARNER, "a"))
        stolen = tokens.security(Role.LEARNER, "b")
        await is_refused_everything_but_its_own(fleet, a, stolen)
        guessed = tokens.security(Role.OPERATOR, "ada", known=False)
        for call in admin_calls(as_(fleet, "test", guessed).admin).values():
            error = await refusal(call)
            assert (error.reason, error.entry.status) == (
                Reason.UNAUTHENTICATED,
                "UNAUTHENTICATED",
            )
        tokens.known.write_text("")
        error = await refusal(a.fleet.stub.Join(a.join_request()))
        assert error.reason is Reason.UNAUTHENTICATED, "a token that was removed is worth nothing"
