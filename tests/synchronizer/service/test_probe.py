"""Probes are limited per peer and in total, separately from the same peer's other streams."""

import itertools

import pytest

from decoupled_diloco.codecs import CHUNK_BYTES
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.v1.probe_pb2 import ProbeRequest
from synchronizer_server.rpc import limits
from synchronizer_server.rpc.refusals import Refusals
from synchronizer_server.service import probe
from tests.support.synchronizer.access_kit import by_agent
from tests.support.synchronizer.calls import ask, probe_streams
from tests.support.synchronizer.fake_learner import refusal

UP, DOWN = ProbeRequest(chunk={"data": bytes(1000)}), ProbeRequest(wanted_bytes=1000)


@pytest.mark.asyncio
async def test_bytes_of_both_ways_are_bounded_for_a_peer_and_for_all(monkeypatch):
    monkeypatch.setattr(probe, "PEER_BYTES", 2500)
    monkeypatch.setattr(probe, "TOTAL_BYTES", 3500)
    async with probe_streams() as of:
        assert len((await ask(of("a"), DOWN)).padding) == 1000
        await ask(of("a"), UP)
        assert (await refusal(ask(of("a"), DOWN))).reason is Reason.OUT_OF_MEMORY_BUDGET
        await ask(of("b"), UP)
        assert (await refusal(ask(of("c"), UP))).reason is Reason.OUT_OF_MEMORY_BUDGET
        assert (await ask(of("a"))).caller == "learner/a", "pings go on"
        too_much = ProbeRequest(wanted_bytes=CHUNK_BYTES + 1)
        assert (await refusal(ask(of("d"), too_much))).reason is Reason.OVERSIZED


def test_the_next_window_has_a_new_budget():
    clock = itertools.count(step=0.6 * probe.WINDOW_S)
    service = probe.ProbeService(by_agent, Refusals(), lambda: next(clock))
    service._spend("a", probe.PEER_BYTES)
    with pytest.raises(DilocoError, match="try again in 60 s"):
        service._spend("a", 1)
    service._spend("a", probe.PEER_BYTES)


@pytest.mark.asyncio
async def test_streams_are_bounded_for_a_peer_and_for_all(monkeypatch):
    monkeypatch.setattr(probe, "PEER_STREAMS", 1)
    monkeypatch.setattr(probe, "TOTAL_STREAMS", 2)
    monkeypatch.setattr(limits, "HELLO_S", 300.0)
    async with probe_streams() as of:
        await ask(first := of("a"))
        assert "streams of learner/a" in (await refusal(of("a").read())).message
        await ask(second := of("b"))
        assert "streams of all peers" in (await refusal(of("c").read())).message
        assert (await ask(first)).caller != (await ask(second)).caller


@pytest.mark.asyncio
async def test_a_silent_stream_is_closed(monkeypatch):
    monkeypatch.setattr(limits, "HELLO_S", 0.01)
    async with probe_streams() as of:
        assert (await refusal(of("a").read())).reason is Reason.NO_PROGRESS


@pytest.mark.asyncio
async def test_padding_does_not_use_up_the_message_rate_of_its_peer(monkeypatch):
    charged = []
    monkeypatch.setattr(limits.Throttle, "delay_s", lambda _, weight: charged.append(weight) or 0)
    async with probe_streams() as of:
        call = of("a")
        for _ in range(3):
            await ask(call, ProbeRequest(chunk={"data": bytes(CHUNK_BYTES)}))
    assert len(charged) == 1, "the call itself"
