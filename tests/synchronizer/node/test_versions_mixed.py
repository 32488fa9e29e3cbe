"""A synchronizer with peers of the previous version, and of incompatible versions."""

import dataclasses
import json
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from decoupled_diloco.compat.wire import too_old, with_flags
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.protocol import (
    PROTOCOL_VERSION,
    ProtocolRange,
    ours,
)
from decoupled_diloco.v1 import admin_pb2
from synchronizer_server.replication.messages import check_settings, run_message
from synchronizer_server.store import record_json
from synchronizer_server.store.disk import DiskStore
from synchronizer_server.store.envelope import (
    Durability,
    decode_manifest,
    decode_record,
    decode_run,
    encode_manifest,
    encode_record,
    encode_run,
)
from synchronizer_server.store.record_json import RECORD_FORMAT
from tests.support.messages import mentions
from tests.support.synchronizer.fake_learner import FakeLearner, refusal, serving
from tests.support.synchronizer.replication_kit import (
    DESCRIPTION,
    SETTINGS,
    Lineage,
    Scripted,
    Standby,
    claim_of,
    hello,
    leading,
    raw_stream,
    serve,
    store_with,
    stream_of,
)

RELEASED = Path(__file__).parents[1] / "released"
BEFORE = RELEASED / "protocol-1"
FURTHER = PROTOCOL_VERSION + 2


# -- learners and other clients --------------------------------------------------------------------


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("oldest", "newest", "spoken"),
    [
        (ours().oldest, 0, ours().oldest),
        (ours().oldest, PROTOCOL_VERSION, PROTOCOL_VERSION),
        (PROTOCOL_VERSION, 0, PROTOCOL_VERSION),
        (PROTOCOL_VERSION, PROTOCOL_VERSION + 1, PROTOCOL_VERSION),
    ],
)
async def test_the_answer_names_the_negotiated_version(
    oldest: int, newest: int, spoken: int
) -> None:
    async with serving() as fleet:
        learner = FakeLearner(fleet, "a")
        said = {"protocol_version": oldest, "newest_protocol_version": newest}
        assert (await learner.join(**said)).protocol_version == spoken
        run = await fleet.admin.GetRun(admin_pb2.GetRunRequest(**said))
        assert run.protocol_version == spoken
        status = await fleet.status()
        assert [x.protocol_version for x in status.learners] == [spoken]
        assert status.newest_protocol_version == PROTOCOL_VERSION


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("oldest", "newest", "first"), [(FURTHER, FURTHER + 1, "synchronizer"), (0, 0, "learner")]
)
async def test_an_incompatible_client_is_refused_with_both_ranges(
    oldest: int, newest: int, first: str
) -> None:
    async with serving() as fleet:
        said = {"protocol_version": oldest, "newest_protocol_version": newest}
        error = await refusal(FakeLearner(fleet, "a").join(**said))
        asked = await refusal(fleet.admin.GetRun(admin_pb2.GetRunRequest(**said)))
        for told, who in ((error, first), (asked, first.replace("learner", "caller"))):
            assert told.reason is Reason.PROTOCOL_MISMATCH
            assert f"the synchronizer {ours()}" in told.message
            assert str(ProtocolRange(oldest, newest)) in told.message
            assert f"upgrade the {who} first" in told.message
        assert not list(fleet.engine.core.state.roster)


@pytest.mark.asyncio
async def test_a_learner_of_an_earlier_version_is_reported(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with serving() as fleet:
        with caplog.at_level(logging.INFO, logger="synchronizer_server"):
            await FakeLearner(fleet, "older").join(protocol_version=ours().oldest)
            await FakeLearner(fleet, "alike").join()
    told = [x.getMessage() for x in caplog.records if "earlier release" in x.getMessage()]
    assert [text.split()[0] for text in told] == ["older"]


@pytest.mark.asyncio
@pytest.mark.parametrize("release", ["", "0.7.0", "0.8.0", "unknown"])
async def test_of_the_learners_of_protocol_2_only_release_0_8_may_join(release: str) -> None:
    async with serving() as fleet:
        said = {"protocol_version": 1, "newest_protocol_version": 2, "release": release}
        joining = FakeLearner(fleet, "a").join(**said)
        if release in ("", "0.7.0"):
            assert (await refusal(joining)).message == too_old("the learner").message
        else:
            assert (await joining).protocol_version == 2


@pytest.mark.asyncio
async def test_of_the_callers_of_protocol_2_only_release_0_8_is_told_the_run() -> None:
    async with serving() as fleet:
        request = admin_pb2.GetRunRequest(protocol_version=1, newest_protocol_version=2)
        assert (await refusal(fleet.admin.GetRun(request))).message == too_old("the caller").message
        request.waiting_learner_id = ""
        assert (await fleet.admin.GetRun(request)).protocol_version == 2


# -- leader and standby ----------------------------------------------------------------------------


@pytest.mark.asyncio
async def test_a_standby_too_far_apart_is_refused_before_anything_is_sent() -> None:
    said = hello(protocol_version=FURTHER, newest_protocol_version=FURTHER + 1)
    async with leading(Lineage()) as led, raw_stream(led.address, said) as call:
        error = await refusal(call.read())
        assert error.reason is Reason.PROTOCOL_MISMATCH
        assert f"standby standby-1 speaks protocol {FURTHER} to {FURTHER + 1}" in error.message
        assert "upgrade the leader first" in error.message
        assert led.heard.log == []


@pytest.mark.asyncio
async def test_of_the_standbys_of_protocol_2_only_release_0_8_is_served() -> None:
    said = hello(protocol_version=1, newest_protocol_version=2)
    async with leading(Lineage()) as led:
        async with raw_stream(led.address, said) as call:
            assert (await refusal(call.read())).message == too_old("standby standby-1").message
        with_flags(said.hello)
        async with raw_stream(led.address, said) as call:
            assert (await call.read()).run.protocol_version == 2


@pytest.mark.asyncio
async def test_a_leader_too_far_apart_is_not_followed() -> None:
    leader, standby = Scripted([], speaks=(FURTHER, FURTHER + 1)), Standby()
    async with serve(leader) as address:
        error = await standby.follow_once(address)
    standby.runner.close()
    assert error.reason is Reason.PROTOCOL_MISMATCH
    assert "upgrade the standby first" in error.message
    assert leader.hellos == [], "nothing is signed for it"


# -- settings --------------------------------------------------------------------------------------


NEWER = ProtocolRange(PROTOCOL_VERSION, PROTOCOL_VERSION + 1)
ALIKE = ours()
OLDER = ProtocolRange(ours().oldest, ours().oldest)


@pytest.mark.parametrize(
    ("leader", "changes", "is_taken"),
    [
        (NEWER, {"shape": "round"}, True),  # comes with its version
        (ALIKE, {"shape": "round"}, False),
        (OLDER, {"shape": "round"}, False),
        (NEWER, {"quorum": "3"}, False),
        (OLDER, {"quorum": "3"}, False),
        (OLDER, {"grace_gamma": None}, True),  # it stands here as if unset
        (OLDER, {"norm_bound_factor": None}, False),  # it is set here
    ],
)
def test_settings_of_a_neighbouring_version(
    leader: ProtocolRange, changes: dict[str, str | None], is_taken: bool
) -> None:
    settings = dataclasses.replace(SETTINGS, norm_bound_factor=60.0)
    run = run_message(claim_of(1), DESCRIPTION, settings, proof=b"").run
    theirs = json.loads(run.settings_json) | changes
    text = json.dumps({name: value for name, value in theirs.items() if value is not None})
    if is_taken:
        check_settings(text, settings, leader)
        return
    with pytest.raises(DilocoError, match=next(iter(changes))) as caught:
        check_settings(text, settings, leader)
    assert caught.value.reason is Reason.CONFIG_CONFLICT


# -- stores ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "decode", "encode"),
    [
        ("run.json", decode_run, lambda held: encode_run(*held)),
        ("manifest.json", decode_manifest, encode_manifest),
    ],
)
def test_files_of_the_first_release_are_read_and_written_byte_for_byte(
    name: str, decode: Callable[[bytes], Any], encode: Callable[[Any], bytes]
) -> None:
    """Either version can then resume from the other's files, as in a failover during an upgrade."""
    data = (BEFORE / name).read_bytes()
    assert encode(decode(data)) == data


def test_record_of_the_first_release_loses_nothing_in_todays_format() -> None:
    data = (BEFORE / "record.json").read_bytes()
    envelope = decode_record(data)
    assert [files.sha256 for files in envelope.named_files] == [
        x["sha256"] for x in json.loads(data)["files"]
    ]
    assert decode_record(encode_record(envelope)) == envelope


@pytest.mark.parametrize("durability", ["disk", "async"])
def test_a_store_of_a_later_format_is_not_taken_for_a_damaged_one(
    durability: Durability, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Damage at the end may be passed over; rounds of a newer version may not."""
    lineage = Lineage()
    store = store_with(lineage, DiskStore(tmp_path, SETTINGS.run_id, durability=durability))
    store.begin_term(2, lineage.take_over(2).record)
    monkeypatch.setattr(record_json, "RECORD_FORMAT", RECORD_FORMAT + 1)
    newer = lineage.round()
    store.commit(newer.record, newer.fragments)
    store.close()
    monkeypatch.undo()
    with pytest.raises(DilocoError) as caught:
        DiskStore(tmp_path, SETTINGS.run_id, durability=durability).load()
    assert caught.value.reason is Reason.STORE_TOO_NEW
    assert str(tmp_path) in caught.value.message
    assert f"record.format is {RECORD_FORMAT + 1}" in caught.value.message


@pytest.mark.asyncio
async def test_a_standby_is_upgraded_before_a_leader_that_writes_a_later_format() -> None:
    lineage = Lineage()
    messages = stream_of(lineage)
    (announced,) = [x.record for x in messages if x.WhichOneof("kind") == "record"]
    later = json.loads(announced.record_json) | {"format": RECORD_FORMAT + 1}
    announced.record_json = json.dumps(later)
    standby = Standby()
    async with serve(Scripted(messages)) as address:
        error = await standby.follow_once(address)
    standby.runner.close()
    assert error.reason is Reason.PROTOCOL_MISMATCH
    assert mentions(error.message, "standby first", "leader last")
    assert standby.follower.record is None
