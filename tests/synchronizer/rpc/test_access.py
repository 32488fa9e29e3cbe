"""The access table, checked against every method of the protos and over real gRPC."""

import asyncio
import importlib
import logging
import pkgutil
import random
import re
import time
from collections.abc import AsyncIterator, Iterator
from typing import Any

import grpc
import pytest
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from grpc_health.v1 import health_pb2
from torch import nn

import decoupled_diloco.v1
from benchmarks.harness.polling import until
from decoupled_diloco.errors import EXIT_INCOMPATIBLE, DilocoError, Reason
from decoupled_diloco.protocol import PROTOCOL_VERSION
from decoupled_diloco.rpc.channel import add_port, error_from_rpc, open_channel
from decoupled_diloco.security.identity import MEMBERS, Identity, Proof, Role, unauthenticated
from decoupled_diloco.v1 import admin_pb2, buffers_pb2
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from learner_client import Learner
from learner_client.core.retry import is_fatal
from synchronizer_server.rpc.access import PUBLIC, RULES
from synchronizer_server.rpc.guard import Guard, Identify
from synchronizer_server.rpc.limits import PeerBounds, PeerLimits
from synchronizer_server.rpc.refusals import Refusals
from tests.support.messages import mentions
from tests.support.synchronizer.access_kit import CallDetails, as_, by_agent, once, read, seeded
from tests.support.synchronizer.fake_learner import (
    ACCEPTED,
    PATIENCE_S,
    FakeLearner,
    LoopbackLeader,
    make_settings,
    refusal,
    serving,
)

ROLES = [f"{role}/x" for role in sorted(MEMBERS)]


def methods() -> Iterator[MethodDescriptor]:
    """Every method of every service of our protos."""
    for module in pkgutil.iter_modules(decoupled_diloco.v1.__path__):
        if module.name.endswith("_pb2"):
            file = importlib.import_module(f"decoupled_diloco.v1.{module.name}").DESCRIPTOR
            for service in file.services_by_name.values():
                yield from service.methods


def path_of(method: MethodDescriptor) -> str:
    return f"/{method.containing_service.full_name}/{method.name}"


METHODS = {path_of(method): method for method in methods()}


def test_the_table_has_every_method_of_the_protos_and_no_other():
    assert len(METHODS) >= 15
    assert set(RULES) == set(METHODS)
    assert all(rule.roles for rule in RULES.values()), "a method that nobody may call"


def test_only_health_is_public():
    [service] = health_pb2.DESCRIPTOR.services_by_name.values()
    assert f"/{service.full_name}/" == PUBLIC


def test_only_operators_change_a_run_and_only_learners_train():
    changing = {name for name in RULES if "AdminService" in name and "/Get" not in name}
    changing.remove("/decoupled_diloco.v1.AdminService/RecordEvaluation")  # only the curves
    assert {frozenset(RULES[name].roles) for name in changing} == {frozenset({Role.OPERATOR})}
    for name, rule in RULES.items():
        is_reading = any(x in name for x in ("Watch", "/Fetch", "/Get", "Stripe", "Cut", "/Probe"))
        is_reading |= name.endswith("/Enroll")  # It changes nothing in the run.
        if Role.LEARNER in rule.roles and not is_reading:
            sums = {Role.RELAY} if name.endswith("/Push") else set()
            assert rule.roles == {Role.LEARNER} | sums, name
    assert RULES["/decoupled_diloco.v1.ReplicationService/Replicate"].roles == {Role.SYNCHRONIZER}


def test_a_code_can_only_be_exchanged_for_a_certificate():
    allowed = [name for name, rule in RULES.items() if Role.CODE in rule.roles]
    assert allowed == ["/decoupled_diloco.v1.AuthorityService/Enroll"]


def test_a_synchronizer_gets_stripes_of_its_own_streams_and_no_parameters():
    allowed = {
        name.rpartition("/")[2]
        for name, rule in RULES.items()
        if "SynchronizerService" in name and Role.SYNCHRONIZER in rule.roles
    }
    assert allowed == {"OfferStripes", "OpenStripe"}


def naming(method: MethodDescriptor, learner_id: str) -> list[Message]:
    """Returns the messages of a method that carry a learner id."""
    made = []
    kind: Any = GetMessageClass(method.input_type)
    for field in method.input_type.fields:
        # Without an incarnation, a watcher_id is any name of an observer.
        is_watcher = field.name == "watcher_id" and "incarnation" in kind.DESCRIPTOR.fields_by_name
        if field.name == "learner_id" or is_watcher:
            message = kind(**{field.name: learner_id})
            if "incarnation" in method.input_type.fields_by_name:
                message.incarnation.number = 1
            made.append(message)
        elif field.message_type and "learner_id" in field.message_type.fields_by_name:
            made.append(kind(**{field.name: {"learner_id": learner_id}}))
    return made


@pytest.mark.parametrize(
    "name", [name for name, rule in RULES.items() if Role.LEARNER in rule.roles]
)
def test_every_learner_id_is_checked_against_the_sender(name):
    messages = naming(METHODS[name], "somebody")
    assert messages or name.endswith(("GetRun", "Probe", "LendCut", "GetSeedProgress", "Enroll"))
    assert all(RULES[name].learner_id_of(message) == "somebody" for message in messages)


def guard_of(identify: Identify) -> Guard:
    return Guard(identify, PeerLimits(PeerBounds(), time.monotonic), Refusals())


# -- over gRPC -----------------------------------------------------------------------------------


async def answer_to(fleet: LoopbackLeader, caller: str, name: str) -> DilocoError | None:
    """Calls a method with an empty message, and returns its error or None."""
    channel = fleet.channel(caller)
    try:
        async with asyncio.timeout(PATIENCE_S):
            await channel.stream_stream(name)(iter([b""])).read()
    except grpc.aio.AioRpcError as error:
        return error_from_rpc(error)
    else:
        return None
    finally:
        await channel.close()


SERVED = [name for name in RULES if "Replication" not in name and "Authority" not in name]


@pytest.mark.asyncio
@pytest.mark.parametrize("role", list(Role))
async def test_each_role_may_call_only_what_the_table_allows(
    role: Role,
) -> None:
    async with serving(identify=by_agent) as fleet:
        for name in SERVED:
            error = await answer_to(fleet, f"{role}/x", name)
            is_refused = error is not None and error.reason is Reason.PERMISSION_DENIED
            is_read_only = role is Role.VIEWER and name.endswith("/RecordEvaluation")
            assert is_refused == (role not in RULES[name].roles or is_read_only), (name, error)
            if is_refused:
                method = name.rpartition("/")[2]
                assert error.details == {"identity": f"{role}/x"}
                assert f"{role}/x may not call {method}, which is for " in error.message
                assert fleet.refusals.calls[method, "PERMISSION_DENIED"] >= 1


@pytest.mark.asyncio
async def test_unidentified_caller_is_refused() -> None:
    async with serving(identify=by_agent) as fleet:
        for name in SERVED:
            error = await answer_to(fleet, "stranger", name)
            assert error is not None
            assert error.reason is Reason.UNAUTHENTICATED, name
        assert fleet.refusals.calls.total() >= len(SERVED)
        assert not fleet.limits._open["stranger"]


@pytest.mark.asyncio
async def test_health_needs_no_identity() -> None:
    asked = []
    guard = guard_of(asked.append)
    handler = grpc.unary_unary_rpc_method_handler(lambda request, context: b"")

    async def found(_: object) -> object:
        return handler

    assert await guard.intercept_service(found, CallDetails(PUBLIC + "Check", ())) is handler
    assert not asked


@pytest.mark.asyncio
async def test_method_missing_from_the_table_is_denied() -> None:
    server = grpc.aio.server(interceptors=[guard_of(by_agent)])
    handler = grpc.unary_unary_rpc_method_handler(lambda request, context: b"", bytes)
    server.add_generic_rpc_handlers(
        [grpc.method_handlers_generic_handler("decoupled_diloco.v1.New", {"Method": handler})]
    )
    port = add_port(server, "127.0.0.1:0")
    await server.start()
    channel = open_channel(f"127.0.0.1:{port}", "operator/ada")
    error = await refusal(channel.unary_unary("/decoupled_diloco.v1.New/Method")(b""))
    assert error.reason is Reason.PERMISSION_DENIED
    assert mentions(error.message, "Method", "no role")
    await channel.close()
    await server.stop(0)


@pytest.mark.asyncio
async def test_a_learner_takes_part_under_its_own_name() -> None:
    async with serving(settings=make_settings(num_learners=1), identify=by_agent) as fleet:
        a = await seeded(fleet, "learner/a", "a")
        await a.step()
        assert (await a.push(await a.expect("pull"))).outcome == ACCEPTED
        watch = a.fleet.stub.Watch(pb.WatchRequest(watcher_id="a", incarnation=a.incarnation))
        assert (await watch.read()).WhichOneof("kind") == "header"
        watch.cancel()
        await a.fleet.stub.Leave(
            pb.LeaveRequest(learner_id="a", incarnation=a.incarnation), timeout=PATIENCE_S
        )
        assert not fleet.refusals.calls


@pytest.mark.asyncio
async def test_learner_cannot_impersonate_another_by_any_method(
    caplog: pytest.LogCaptureFixture,
) -> None:
    settings = make_settings(num_learners=1, data_mode="leases", data_length=40)
    async with serving(settings=settings, identify=by_agent) as fleet:
        a = await seeded(fleet, "learner/a", "a")
        thief = as_(fleet, "learner/b").stub
        caller = {"learner_id": "a", "incarnation": a.incarnation}

        def said(**kind: Any) -> AsyncIterator[Any]:
            return once((pb.PushRequest if "header" in kind else kind.pop("of"))(**kind))

        calls = {
            "Join": thief.Join(a.join_request(request_id="another process")),
            "Report": read(thief.Report(said(of=pb.ReportRequest, hello=pb.ReportHello(**caller)))),
            "Push": thief.Push(said(header=pb.PushHeader(**caller))),
            "Watch": read(thief.Watch(pb.WatchRequest(watcher_id="a", incarnation=a.incarnation))),
            "Recover": read(
                thief.Recover(said(of=pb.RecoverRequest, hello=pb.RecoverHello(**caller)))
            ),
            "LeaseData": thief.LeaseData(pb.LeaseDataRequest(**caller, request_id="1")),
            "OfferBuffers": thief.OfferBuffers(
                once(buffers_pb2.OfferBuffersRequest(header=caller))
            ),
            "FetchBuffers": read(
                thief.FetchBuffers(buffers_pb2.FetchBuffersRequest(learner_id="a"))
            ),
            "Leave": thief.Leave(pb.LeaveRequest(**caller)),
        }
        for method, call in calls.items():
            error = await refusal(call)
            assert error.reason is Reason.IDENTITY_MISMATCH, method
            assert error.entry.status == "PERMISSION_DENIED"
            assert error.exit_code == EXIT_INCOMPATIBLE
            assert is_fatal(error), "a learner stops, and says why"
            assert re.match(r"IDENTITY_MISMATCH.*'a'.*learner/b", str(error))
            assert fleet.refusals.calls[method, "IDENTITY_MISMATCH"] == 1
            assert f"{method} of learner/b at ipv4:127.0.0.1: IDENTITY_MISMATCH" in caplog.text
        await a.step()
        assert (await a.push(await a.expect("pull"))).outcome == ACCEPTED, "it has noticed nothing"
        assert len(fleet.engine.core.state.roster) == 1


@pytest.mark.asyncio
async def test_later_messages_of_a_stream_are_checked_too() -> None:
    async with serving(identify=by_agent) as fleet:
        a = await seeded(fleet, "learner/a", "a")
        b = FakeLearner(as_(fleet, "learner/b"), "b")
        await b.join()
        await b.open()
        await b.send_report(hello=pb.ReportHello(learner_id="a", incarnation=a.incarnation))
        error = await b.end()
        assert error is not None
        assert error.reason is Reason.IDENTITY_MISMATCH


@pytest.mark.asyncio
@pytest.mark.parametrize("caller", ["viewer/eve", "operator/ada", "learner/b"])
async def test_an_observer_watches_under_any_name_and_never_as_a_learner(caller: str) -> None:
    async with serving(identify=by_agent) as fleet:
        a = await seeded(fleet, "learner/a", "a")
        stub = as_(fleet, caller).stub
        watch = stub.Watch(pb.WatchRequest(watcher_id="evaluator"))
        assert (await watch.read()).WhichOneof("kind") == "header"
        watch.cancel()
        posing = stub.Watch(pb.WatchRequest(watcher_id="a", incarnation=a.incarnation))
        assert (await refusal(read(posing))).reason is Reason.IDENTITY_MISMATCH


@pytest.mark.asyncio
async def test_operators_change_the_run_and_viewers_look_at_it(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO)
    async with serving(identify=by_agent) as fleet:
        await seeded(fleet, "learner/a", "a")
        request = admin_pb2.SetQuorumRequest(request_id="1", quorum=2)
        for caller in ("viewer/eve", "synchronizer/s1", "learner/a"):
            error = await refusal(as_(fleet, caller).admin.SetQuorum(request, timeout=PATIENCE_S))
            assert error.reason is Reason.PERMISSION_DENIED
        assert fleet.engine.core.state.quorum == 1
        operator = as_(fleet, "operator/ada")
        assert (await operator.admin.SetQuorum(request, timeout=PATIENCE_S)).quorum == 2
        assert "SetQuorum by operator/ada at ipv4:127.0.0.1" in caplog.text, "it is known who did"
        for caller in ("viewer/eve", "operator/ada", "synchronizer/s1"):
            assert (await as_(fleet, caller).status()).quorum == 2
        for caller in ROLES:
            run = admin_pb2.GetRunRequest(protocol_version=PROTOCOL_VERSION)
            assert (await as_(fleet, caller).admin.GetRun(run, timeout=PATIENCE_S)).seeded


class Calling:
    """A call by learner b from some host."""

    def __init__(self, host: str) -> None:
        self._host = host

    def peer(self) -> str:
        return f"ipv4:{self._host}:{random.randint(1024, 65535)}"

    def invocation_metadata(self) -> tuple[tuple[str, str], ...]:
        return (("user-agent", "decoupled-diloco-learner/b"),)

    def add_done_callback(self, callback: object) -> None:
        pass


@pytest.mark.asyncio
async def test_learner_address_is_logged_when_it_changes(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO)
    async with serving(identify=by_agent) as fleet:
        a = FakeLearner(as_(fleet, "learner/a"), "a")
        for _ in range(3):
            await a.join()
        assert caplog.text.count("Join by learner/a at ipv4:127.0.0.1") == 1
    guard, join = guard_of(by_agent), "/decoupled_diloco.v1.SynchronizerService/Join"
    for host in ("10.0.0.1", "10.0.0.1", "10.6.6.6"):
        await guard._admit("Join", RULES[join], Calling(host), lasts=False)
    assert mentions(caplog.text, "Join", "learner/b", "ipv4:10.6.6.6", "ipv4:10.0.0.1")
    assert caplog.text.count("learner/b") == 2


@pytest.mark.asyncio
async def test_undecodable_request_is_malformed_for_any_caller() -> None:
    async with serving(identify=by_agent) as fleet:
        channel = fleet.channel("learner/a")
        for method in ("Join", "Leave", "Watch"):
            call = channel.stream_stream(f"/decoupled_diloco.v1.SynchronizerService/{method}")
            assert (await refusal(read(call(iter([b"\xff" * 99]))))).reason is Reason.MALFORMED
            assert "without a message" in (await refusal(read(call(iter([]))))).message
        await channel.close()


@pytest.mark.asyncio
async def test_request_of_a_refused_caller_is_not_read() -> None:
    async with serving(identify=by_agent) as fleet:
        for caller, reason in (
            ("viewer/eve", Reason.PERMISSION_DENIED),
            ("stranger", Reason.UNAUTHENTICATED),
        ):
            channel = fleet.channel(caller)
            call = channel.unary_unary("/decoupled_diloco.v1.SynchronizerService/Join")
            assert (await refusal(call(b"\xff" * 99))).reason is reason
            await channel.close()


def model() -> nn.Module:
    return nn.Sequential(nn.Embedding(8, 4), nn.Linear(4, 4), nn.Linear(4, 4))


@pytest.mark.asyncio
async def test_a_learner_with_the_certificate_of_another_stops_and_says_why() -> None:
    other = Identity(Role.LEARNER, "other", Proof.CERTIFICATE)
    async with serving(identify=lambda _: other) as fleet:
        with pytest.raises(DilocoError, match=r"^IDENTITY_MISMATCH.*'a'.*learner/other") as caught:
            async with Learner(
                model(), learner_id="a", address=fleet.address, join_timeout_s=PATIENCE_S
            ):
                pass
        assert caught.value.reason is Reason.IDENTITY_MISMATCH
        assert fleet.refusals.calls["Join", "IDENTITY_MISMATCH"] == 1, "it did not ask again"


@pytest.mark.asyncio
async def test_learner_without_credentials_waits_and_logs_why() -> None:
    known: list[Identity] = []

    def identify(_: object) -> Identity:
        if not known:
            raise unauthenticated("no certificate came with the connection")
        return known[0]

    settings = make_settings(num_learners=1)
    async with serving(settings=settings, identify=identify) as fleet:
        learner = Learner(model(), learner_id="a", address=fleet.address, join_timeout_s=PATIENCE_S)
        entering = asyncio.ensure_future(learner.__aenter__())
        await until(lambda: learner.status.reason == Reason.UNAUTHENTICATED)
        assert "no certificate" in learner.status.detail
        known.append(Identity(Role.LEARNER, "a", Proof.CERTIFICATE))
        await asyncio.wait_for(entering, PATIENCE_S)
        assert learner.status.online
        await learner.__aexit__(None, None, None)


@pytest.mark.asyncio
async def test_plaintext_caller_may_use_every_method() -> None:
    async with serving() as fleet:
        await fleet.seeded("a", "b")
        assert (await fleet.status()).state == "running"
        request = admin_pb2.SetQuorumRequest(request_id="1", quorum=2)
        assert (await fleet.admin.SetQuorum(request, timeout=PATIENCE_S)).quorum == 2
        assert not fleet.refusals.calls
