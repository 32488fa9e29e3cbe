"""Relaying inner state from a donor to a recovering learner, with faults on both sides."""

import asyncio
import logging
import re
from unittest import mock

import pytest

from benchmarks.harness.polling import until
from decoupled_diloco.codecs import CHUNK_BYTES
from decoupled_diloco.errors import Reason
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from synchronizer_server.leader.recovery import Recovery
from tests.support.synchronizer.fake_donor import (
    STATE,
    Donor,
    Recipient,
    chunks,
    donate,
    hello,
    huge,
    offer,
    recovering,
    trained,
    vector,
)
from tests.support.synchronizer.fake_learner import FakeLearner, LoopbackLeader, refusal, serving

pytestmark = pytest.mark.asyncio


async def test_a_learner_gets_the_inner_state_of_a_live_peer(tmp_path) -> None:
    async with serving(**recovering(), journal=tmp_path / "journal.jsonl") as fleet:
        (a,) = await trained(fleet, "a")
        x = await fleet.learner("x")
        recipient = Recipient(x)
        asked = await a.expect("donate")
        assert list(asked.known_global_steps) == vector(fleet)
        (wait,) = [w for w in (await fleet.status()).waits if w.subject == "recovery of x"]
        assert wait.reason == "donor_copy"
        assert "a copies" in wait.detail
        assert await Donor(a, offer(a, asked), *chunks(STATE)).end() is None
        assert await recipient.end() is None
        assert recipient.data == STATE
        (header,) = recipient.headers
        assert (header.donor_id, header.encoding.payload_bytes) == ("a", len(STATE))
        assert list(header.clock.known_global_steps) == vector(fleet)
        assert not [w for w in (await fleet.status()).waits if w.subject.startswith("recovery")]
    text = (tmp_path / "journal.jsonl").read_text()
    assert '"recovery"' in text
    assert '"recovered"' in text


async def test_before_anything_is_merged_there_is_no_donor() -> None:
    async with serving(**recovering()) as fleet:
        a, b = await fleet.seeded("a", "b")
        error = await Recipient(b).end()
        assert error is not None
        assert error.reason is Reason.NO_DONOR
        await a.step()


@pytest.mark.parametrize("after", [0, 1, 4])
async def test_a_donor_killed_in_mid_stream_is_replaced_and_the_recipient_starts_anew(
    after: int,
) -> None:
    async with serving(**recovering()) as fleet:
        learners = {x.learner_id: x for x in await trained(fleet, "a", "b")}
        x = await fleet.learner("x")
        recipient = Recipient(x)
        asked = await learners["a"].expect("donate")
        donor = Donor(
            learners["a"], offer(learners["a"], asked), *chunks(STATE)[:after], ends=False
        )
        await until(lambda: after == 0 or len(recipient.data) == 10_000 * after)
        donor.call.cancel()
        learners["a"].hang_up()
        await donate(learners["b"], STATE[::-1])
        assert await recipient.end() is None
        assert recipient.data == STATE[::-1]
        assert recipient.headers[-1].donor_id == "b"
        await asyncio.gather(donor.task, return_exceptions=True)


async def test_a_donor_without_inner_state_declines() -> None:
    async with serving(**recovering()) as fleet:
        a, b = await trained(fleet, "a", "b")
        x = await fleet.learner("x")
        recipient = Recipient(x)
        asked = await a.expect("donate")
        declined = hello(a, donor=True, recovery_id=asked.recovery_id)
        error = await Donor(a, declined).end()
        assert error is not None
        assert error.reason is Reason.NO_DONOR
        await donate(b)
        assert await recipient.end() is None
        assert [h.donor_id for h in recipient.headers] == ["b"]


WRONG = {
    "codec": (Reason.CODEC_MISMATCH, {"encoding": {"codec": "pickle"}}, None),
    "absurd": (Reason.OVERSIZED, {"encoding": {"payload_bytes": 1 << 50}}, None),
    "old": (Reason.MALFORMED, {"clock": types_pb2.Clock(known_global_steps=[0] * 4)}, None),
    "no clock": (Reason.MALFORMED, {"clock": types_pb2.Clock()}, None),
    "short": (Reason.TRUNCATED, {}, chunks(STATE)[:-1]),
    "more": (Reason.OVERSIZED, {"encoding": {"payload_bytes": 15_000}}, chunks(STATE)),
    "gap": (Reason.MALFORMED, {}, chunks(STATE)[1:]),
    "empty chunk": (Reason.MALFORMED, {}, [pb.RecoverRequest(chunk=types_pb2.Chunk())]),
    "large chunk": (
        Reason.MALFORMED,
        {"encoding": {"payload_bytes": CHUNK_BYTES + 1}},
        chunks(bytes(CHUNK_BYTES + 1), CHUNK_BYTES + 1),
    ),
    "kind": (Reason.MALFORMED, {}, [pb.RecoverRequest()]),
    "chunks while pending": (Reason.MALFORMED, {"pending": True}, None),
    "ends while pending": (Reason.TRUNCATED, {"pending": True}, []),
}


@pytest.mark.parametrize("name", WRONG)
async def test_a_hostile_donor_is_refused_and_the_next_one_asked(
    name: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    reason, changes, messages = WRONG[name]
    async with serving(**recovering()) as fleet:
        a, b = await trained(fleet, "a", "b")
        x = await fleet.learner("x")
        recipient = Recipient(x)
        asked = await a.expect("donate")
        body = chunks(STATE) if messages is None else messages
        # A donor that is refused while writing may see a broken stream instead of the reason.
        error = await Donor(a, offer(a, asked, **changes), *body).end()
        assert error is not None
        assert error.reason in {reason, Reason.UNAVAILABLE}
        assert re.search(rf"\ba failed.* x, {reason}", caplog.text)
        await donate(b)
        assert await recipient.end() is None
        assert recipient.data == STATE
        # It is left out of this recovery alone: it trains on and reports.
        await a.step()
        await until(lambda: fleet.engine.core.state.roster.find("a").local_step == a.local_step)


async def test_stalled_donor_is_replaced_and_notified(monkeypatch) -> None:
    progressed = mock.create_autospec(Recovery._progressed, side_effect=Recovery._progressed)
    monkeypatch.setattr(Recovery, "_progressed", progressed)
    async with serving(**recovering(push_timeout_s=30.0)) as fleet:
        a, b = await trained(fleet, "a", "b")
        x = await fleet.learner("x")
        recipient = Recipient(x)
        asked = await a.expect("donate")
        donor = Donor(a, offer(a, asked), *chunks(STATE)[:2], ends=False)
        await until(lambda: len(recipient.data) == chunks(STATE)[2].chunk.offset_bytes)
        # The header and both chunks each renew the deadline when they arrive, and again when their
        # write to the recipient returns. That may be after the recipient has read them.
        await until(lambda: progressed.call_count == 2 * 3)
        fleet.skip(fleet.settings.push_timeout_s)
        await donate(b)
        assert await recipient.end() is None
        assert recipient.data == STATE
        error = await donor.end()
        assert error is not None
        assert error.reason is Reason.NO_PROGRESS
        donor.over.set()


async def test_recipient_that_does_not_read_is_cut_off_without_blocking_others(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO)
    async with serving(**recovering(strategy="balanced")) as fleet:
        (a,) = await trained(fleet, "a")
        fleet.shorten(push_floor_s=0.3, push_timeout_s=0.5)
        x = await fleet.learner("x")
        fleet.engine.layout = huge(fleet)
        payload = bytes(24 * CHUNK_BYTES)
        body = chunks(payload, CHUNK_BYTES)
        unread = fleet.stub.Recover(iter([hello(x)]))
        asked = await a.expect("donate")
        donor = Donor(a, offer(a, asked, payload), *body)
        error = await donor.end()
        assert error is not None
        assert error.reason is Reason.NO_PROGRESS
        await until(
            lambda: "x did not receive inner state: NO_PROGRESS: x stopped reading" in caplog.text
        )
        await a.step()
        await until(lambda: fleet.engine.core.state.roster.find("a").local_step == a.local_step)
        assert asked.recovery_id not in fleet.engine.recoveries._open

        async def read_on():
            return [message async for message in unread]

        assert (await refusal(read_on())).reason is Reason.NO_PROGRESS


async def test_a_recipient_that_is_gone_ends_the_donation() -> None:
    async with serving(**recovering()) as fleet:
        (a,) = await trained(fleet, "a")
        x = await fleet.learner("x")
        recipient = Recipient(x)
        asked = await a.expect("donate")
        donor = Donor(a, offer(a, asked), *chunks(STATE)[:1], ends=False)
        await until(lambda: recipient.data)
        recipient.call.cancel()
        error = await donor.end()
        assert error is not None
        assert error.reason in {Reason.LEARNER_GONE, Reason.RECOVERY_VOID}
        await until(lambda: asked.recovery_id not in fleet.engine.recoveries._open)
        donor.over.set()
        await asyncio.gather(recipient.task, return_exceptions=True)


async def test_recovery_outlasts_h_global_steps() -> None:
    async with serving(**recovering(sync_interval=2)) as fleet:
        (a,) = await trained(fleet, "a")
        pull = await a.expect("pull")
        x = await fleet.learner("x")
        recipient = Recipient(x)
        asked = await a.expect("donate")
        call = fleet.stub.Recover()
        first, *rest = chunks(STATE)
        await call.write(offer(a, asked))
        await call.write(first)
        await a.push(pull)
        while fleet.engine.core.state.committed < 5:
            await a.step()
            await a.push(await a.expect("pull"))
        for chunk in rest:
            await call.write(chunk)
        assert await recipient.end() is None
        assert recipient.data == STATE


async def test_a_recipient_gets_keep_alives_while_the_donor_copies() -> None:
    async with serving(**recovering()) as fleet:
        (a,) = await trained(fleet, "a")
        object.__setattr__(fleet.engine.settings, "heartbeat_interval_s", 0.01)
        x = await fleet.learner("x")
        call = fleet.stub.Recover(iter([hello(x)]))
        asked = await a.expect("donate")
        assert asked.accepts_pending
        donor = fleet.stub.Recover()
        await donor.write(hello(a, donor=True, recovery_id=asked.recovery_id, pending=True))
        await donor.write(pb.RecoverRequest(copying=pb.Copying()))
        core = fleet.engine.core
        await until(
            lambda: any(
                w.detail == "a is copying its inner state" and seconds > 0.1
                for w, seconds in core.waits(asyncio.get_running_loop().time())
            )
        )
        for message in (offer(a, asked), *chunks(STATE)):
            await donor.write(message)
        kinds = [message.WhichOneof("kind") async for message in call]
        assert kinds[0] == "waiting"
        assert [x for x in kinds if x != "waiting"] == ["header"] + ["chunk"] * len(chunks(STATE))


async def test_two_learners_recover_at_once_from_two_donors() -> None:
    async with serving(**recovering()) as fleet:
        a, b = await trained(fleet, "a", "b")
        x, y = await fleet.learner("x"), await fleet.learner("y")
        first = Recipient(x)
        asked_a = await a.expect("donate")
        second = Recipient(y)
        asked_b = await b.expect("donate")
        donors = [
            Donor(b, offer(b, asked_b, STATE[:100]), *chunks(STATE[:100])),
            Donor(a, offer(a, asked_a), *chunks(STATE)),
        ]
        assert [await d.end() for d in donors] == [None, None]
        assert [await r.end() for r in (first, second)] == [None, None]
        assert (first.data, second.data) == (STATE, STATE[:100])


async def test_unrequested_donation_is_refused() -> None:
    async with serving(**recovering()) as fleet:
        a, b = await trained(fleet, "a", "b")
        x = await fleet.learner("x")
        recipient = Recipient(x)
        asked = await a.expect("donate")

        async def reason_of(donor: FakeLearner, request: pb.RecoverRequest) -> Reason:
            error = await Donor(donor, request).end()
            assert error is not None
            return error.reason

        assert await reason_of(b, offer(b, asked)) is Reason.RECOVERY_VOID
        assert await reason_of(x, offer(x, asked)) is Reason.RECOVERY_VOID
        assert await reason_of(a, offer(a, asked, recovery_id="else")) is Reason.RECOVERY_VOID
        old = types_pb2.Incarnation(term=a.incarnation.term, number=0)
        assert await reason_of(a, offer(a, asked, incarnation=old)) is Reason.FENCED
        held = Donor(a, offer(a, asked), *chunks(STATE)[:1], ends=False)
        await until(lambda: recipient.data)
        assert await reason_of(a, offer(a, asked)) is Reason.DUPLICATE
        await held.stop()


async def test_invalid_recovery_is_refused_with_a_reason() -> None:
    async with serving(**recovering()) as fleet:
        (a,) = await trained(fleet, "a")
        x = await fleet.learner("x")

        async def reason_of(*requests: pb.RecoverRequest) -> Reason:
            return (await refusal(fleet.stub.Recover(iter(requests)).read())).reason

        ahead = types_pb2.Clock(known_global_steps=[9] * 4)
        many = types_pb2.Clock(known_global_steps=[1] * 30_000)
        unknown = types_pb2.Incarnation(term=1, number=9)
        assert await reason_of() is Reason.MALFORMED
        assert await reason_of(chunks(STATE)[0]) is Reason.MALFORMED
        assert await reason_of(hello(x, clock=types_pb2.Clock())) is Reason.MALFORMED
        assert await reason_of(hello(x, clock=ahead)) is Reason.MALFORMED
        assert await reason_of(hello(x, clock=many)) is Reason.MALFORMED
        assert await reason_of(hello(x, incarnation=unknown)) is Reason.UNKNOWN_LEARNER
        assert await reason_of(hello(x, learner_id="")) is Reason.MALFORMED
        # The only learner that has trained cannot recover from itself.
        assert await reason_of(hello(a)) is Reason.NO_DONOR


async def test_stopping_synchronizer_ends_both_streams() -> None:
    fleet = await LoopbackLeader(**recovering()).start()
    (a,) = await trained(fleet, "a")
    x = await fleet.learner("x")
    recipient = Recipient(x)
    asked = await a.expect("donate")
    donor = Donor(a, offer(a, asked), *chunks(STATE)[:1], ends=False)
    await until(lambda: recipient.data)
    await fleet.engine.close()
    for error in (await recipient.end(), await donor.end()):
        assert error is not None
        assert error.reason is Reason.DRAINING
    donor.over.set()
    await fleet.stop()
