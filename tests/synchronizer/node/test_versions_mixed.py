"""A synchronizer with peers of the previous version, and of incompatible versions."""

from __future__ import annotations

import dataclasses
import json
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.protocol import (
    PROTOCOL_VERSION,
    UNNEGOTIATED,
    ProtocolRange,
    ours,
    protocol_range,
)
from decoupled_diloco.v1 import admin_pb2
from decoupled_diloco.values.versions import DigestKind
from synchronizer_server.replication.messages import check_settings, run_message
from synchronizer_server.store import DiskStore, record_json
from synchronizer_server.store.envelope import (
    Durability,
    decode_manifest,
    decode_record,
    decode_run,
    encode_manifest,
    encode_record,
    encode_run,
)
from synchronizer_server.store.record_json import RECORD_FORMAT, record_from_json
from tests.support.messages import mentions
from tests.support.synchronizer.fake_learner import FakeLearner, make_settings, refusal, serving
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
BEFORE = RELEASED / f"protocol-{ours().oldest}"
FURTHER = PROTOCOL_VERSION + 2
CLASSIC = make_settings(recipe="classic", num_fragments=3)
"""A standby of the previous version can follow no other recipe."""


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


# -- leader and standby ----------------------------------------------------------------------------


@pytest.mark.asyncio
async def test_a_standby_follows_a_leader_that_sends_no_version() -> None:
    lineage = Lineage()
    lineage.round()
    messages = stream_of(lineage)
    messages[0].run.ClearField("protocol_version")
    leader, standby = Scripted(messages, speaks=(0, 0)), Standby()
    async with serve(leader) as address, standby.following(address):
        await standby.has(lineage)
    (said,) = leader.hellos
    assert protocol_range(said.protocol_version, said.newest_protocol_version) == ours()


@pytest.mark.asyncio
async def test_a_leader_serves_a_standby_that_sends_no_version() -> None:
    lineage = Lineage()
    async with leading(lineage, settings=CLASSIC) as led, raw_stream(led.address, hello()) as call:
        run = (await call.read()).run
        assert run.protocol_version == UNNEGOTIATED
        assert json.loads(run.settings_json) == known_before(json.loads(run.settings_json))
        record = (await call.read()).record
        versions = tuple(
            dataclasses.replace(version, digest=lineage.states[p].digest(DigestKind.SHA256))
            for p, version in enumerate(lineage.record.versions)
        )
        expected = dataclasses.replace(lineage.record, versions=versions)
        assert record_from_json(record.record_json) == expected
        assert led.leader is not None
        assert led.leader.protocols == {"standby-1": UNNEGOTIATED}


@pytest.mark.asyncio
@pytest.mark.parametrize(("protocol", "digest_bytes"), [(1, 32), (2, 16)])
async def test_a_standby_gets_the_digest_that_it_knows(protocol: int, digest_bytes: int) -> None:
    said = hello(protocol_version=protocol)
    async with leading(Lineage()) as led, raw_stream(led.address, said) as call:
        while not (message := await call.read()).HasField("tensor"):
            pass
        assert len(message.tensor.encoding.digest) == digest_bytes


def known_before(settings: dict[str, str]) -> dict[str, str]:
    """Those that the version before knows: it takes all of them, and no others."""
    names = json.loads((BEFORE / "settings.json").read_text())
    return {name: settings.get(name, "missing") for name in names}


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
        (NEWER, {"grace_gamma": None}, False),  # a newer one knows what is known here
        (ALIKE, {"grace_gamma": None}, False),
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


def test_the_version_before_knows_every_setting_that_is_sent_to_it() -> None:
    """A new setting must be omitted from what a leader sends to a standby of that version."""
    run = run_message(claim_of(1), DESCRIPTION, CLASSIC, proof=b"", protocol=ours().oldest).run
    settings = json.loads(run.settings_json)
    assert settings == known_before(settings)


def test_a_new_setting_in_use_is_not_hidden_from_a_standby_that_would_drop_it() -> None:
    settings = dataclasses.replace(SETTINGS, error_feedback=True)
    run = run_message(claim_of(1), DESCRIPTION, settings, proof=b"", protocol=ours().oldest).run
    assert json.loads(run.settings_json)["error_feedback"] == "True"


def test_the_decay_of_feedback_is_sent_only_if_set_and_must_match() -> None:
    plain = dataclasses.replace(SETTINGS, error_feedback=True)
    decayed = dataclasses.replace(plain, error_feedback_decay=0.5)
    for leader, other in ((plain, decayed), (decayed, plain)):
        run = run_message(claim_of(1), DESCRIPTION, leader, proof=b"", protocol=ours().newest).run
        assert ("error_feedback_decay" in run.settings_json) == (leader is decayed)
        check_settings(run.settings_json, leader, ours())
        with pytest.raises(DilocoError, match=f"decay is {other.error_feedback_decay} here"):
            check_settings(run.settings_json, other, ours())


# -- stores ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "decode", "encode"),
    [
        ("run.json", decode_run, lambda held: encode_run(*held)),
        ("manifest.json", decode_manifest, encode_manifest),
    ],
)
def test_files_of_the_version_before_are_read_and_written_byte_for_byte(
    name: str, decode: Callable[[bytes], Any], encode: Callable[[Any], bytes]
) -> None:
    """Either version can then resume from the other's files, as in a failover during an upgrade."""
    data = (BEFORE / name).read_bytes()
    assert encode(decode(data)) == data


def test_record_of_the_version_before_loses_nothing_in_todays_format() -> None:
    data = (BEFORE / "record.json").read_bytes()
    envelope = decode_record(data)
    assert [log.checksum for log in envelope.logs] == [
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
    monkeypatch.setattr(record_json, "COMPATIBLE_FORMAT", RECORD_FORMAT + 1)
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
