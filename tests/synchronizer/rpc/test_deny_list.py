"""A stolen certificate is of no use once its name is denied, also to streams that are open."""

import logging
from pathlib import Path

import pytest

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.security.identity import Identity, Proof, Role
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from synchronizer_server.rpc.deny_list import DenyList, deny_list_of
from tests.support.synchronizer.access_kit import as_, by_agent, drained, read, seeded
from tests.support.synchronizer.fake_learner import (
    ACCEPTED,
    PATIENCE_S,
    FakeLearner,
    make_settings,
    refusal,
    serving,
)

STOLEN = Identity(Role.LEARNER, "a", Proof.CERTIFICATE)
OTHER = Identity(Role.VIEWER, "a", Proof.CERTIFICATE)


def is_denied(listed: DenyList, identity: Identity = STOLEN) -> bool:
    try:
        listed.check(identity)
    except DilocoError as error:
        return error.reason is Reason.PERMISSION_DENIED and str(identity) in error.message
    return False


def test_deny_list_applies_per_role_once_the_file_changes(tmp_path: Path) -> None:
    path = tmp_path / "denied"
    path.write_text("# nobody yet\n\n")
    listed = DenyList(path)
    assert not is_denied(listed)
    path.write_text("learner/a\noperator/mallory\n")
    assert is_denied(listed)
    assert not is_denied(listed, OTHER)
    path.write_text("operator/mallory  # and nobody else\n")
    assert not is_denied(listed)


def test_a_list_beside_the_certificate_applies_without_a_restart(tmp_path: Path) -> None:
    check = deny_list_of(None, tmp_path / "tls.crt")
    check(STOLEN)
    (tmp_path / "denied").write_text("learner/a\n")
    with pytest.raises(DilocoError, match="denied by an operator"):
        check(STOLEN)
    check(OTHER)


@pytest.mark.parametrize("damage", ["gone", "nonsense", "bytes", "huge"])
def test_damaged_file_keeps_the_previous_list_and_is_logged_once(
    tmp_path: Path, damage: str, caplog: pytest.LogCaptureFixture
) -> None:
    path = tmp_path / "denied"
    path.write_text("learner/a\n")
    listed = DenyList(path)
    if damage == "gone":
        path.unlink()
    elif damage == "nonsense":
        path.write_text("learner/b\nlearner a\n")
    elif damage == "bytes":
        path.write_bytes(b"\xff\xfe")
    else:
        path.write_text("learner/b\n" * 200_000)
    for _ in range(3):
        assert is_denied(listed)
    assert [x.levelno for x in caplog.records] == [logging.WARNING]
    assert str(path) in caplog.text
    path.unlink(missing_ok=True)
    path.write_text("viewer/a\n")
    assert not is_denied(listed)
    assert is_denied(listed, OTHER)


@pytest.mark.parametrize("text", [None, "mallory", "learner/", "root/x"])
def test_invalid_deny_list_prevents_the_start(tmp_path: Path, text: str | None) -> None:
    path = tmp_path / "denied"
    if text is not None:
        path.write_text(text)
    with pytest.raises(UsageError, match=str(path)) as caught:
        DenyList(path)
    assert caught.value.reason is Reason.CONFIG_INVALID


@pytest.mark.asyncio
async def test_streams_that_are_open_end_and_no_call_is_answered(tmp_path: Path) -> None:
    path = tmp_path / "denied"
    path.write_text("")
    denied = DenyList(path).check
    settings = make_settings(num_learners=2, startup_wait_s=0.1)
    async with serving(settings=settings, identify=by_agent, denied=denied) as fleet:
        a = await seeded(fleet, "learner/a", "a")
        b = FakeLearner(as_(fleet, "learner/b"), "b")
        await b.join()
        await b.open()
        watch = a.fleet.stub.Watch(pb.WatchRequest(watcher_id="a", incarnation=a.incarnation))
        while (await watch.read()).WhichOneof("kind") != "caught_up":
            pass
        path.write_text("learner/a\n")
        await a.step()
        told = await a.end()
        assert told is not None
        assert told.reason is Reason.PERMISSION_DENIED
        for call in (
            a.fleet.stub.Join(a.join_request(), timeout=PATIENCE_S),
            read(a.fleet.stub.Watch(pb.WatchRequest(watcher_id="x"))),
        ):
            assert (await refusal(call)).reason is Reason.PERMISSION_DENIED
        await b.step()
        assert (await b.push(await b.expect("pull"))).outcome == ACCEPTED, "others go on"
        error = await refusal(drained(watch))
        assert error.reason is Reason.PERMISSION_DENIED, "it is sent no more"
