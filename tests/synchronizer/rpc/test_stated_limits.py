"""Each limit in the reference holds at its stated value, over gRPC and with its real constant."""

import re
import time
from pathlib import Path

import grpc
import pytest
import torch
from torch import nn

from benchmarks.harness.polling import until
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import TensorSpec
from decoupled_diloco.rpc.channel import error_from_rpc
from decoupled_diloco.rpc.tensor_lists import packed, unpacked
from decoupled_diloco.rpc.wire import run_request, tensors_to
from decoupled_diloco.v1 import admin_pb2
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1.probe_pb2 import ProbeRequest
from synchronizer_server.rpc.access import RULES
from synchronizer_server.service import probe
from tests.support.synchronizer import fake_donor
from tests.support.synchronizer.calls import (
    ask,
    ends,
    probe_streams,
    record_evaluation,
    silence,
    train_rounds,
    wish_for,
)
from tests.support.synchronizer.fake_learner import (
    PATIENCE_S,
    FakeLearner,
    make_settings,
    refusal,
    serving,
)
from tests.support.synchronizer.shard_kit import running, settings_for

pytestmark = pytest.mark.asyncio

KIB = 1 << 10
MIB = 1 << 20
WIDEST = "\N{ROCKET}"
"""A printable character that takes four bytes."""

TESTED = {
    "Parameter tensors of a model, including frozen ones": ["128,000"],
    "Dimensions of a tensor": ["8"],
    "A learner's id and labels": ["128", "32"],
    "Curves of evaluations": ["512", "64", "256", "16,384"],
    "Fingerprints of a script": ["16", "256"],
    "Named data sources": ["1,024", "64"],
    "The recorded position of a data shard": ["256"],
    "Rows of a fragment, with synchronizer shards and `granularity = row`": ["524,000"],
    "One message": ["512", "4", "1"],
    "Clients that follow the updates without training, such as evaluators": ["64"],
    "Streams that have not identified themselves": ["64", "11", "10"],
    "Bandwidth probes of `diloco doctor`": ["512", "2"],
    "Optimizer state from a donor": ["16"],
}


async def test_the_reference_states_only_the_limits_that_are_tested_here():
    page = (Path(__file__).parents[3] / "docs/reference.md").read_text()
    section = page.partition("\n## Limits\n")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| (.+) \| (.*\d.*) \|$", section, re.MULTILINE)
    assert {name: re.findall(r"\d+(?:,\d+)*", text) for name, text in rows} == TESTED


@pytest.mark.release
async def test_a_model_may_have_128_000_tensors():
    name = "model.layers.{}.mlp.experts.{}.gate_proj.weight"
    specs = [
        TensorSpec(name=name.format(*divmod(x, 256)), shape=(2, 2), dtype="float32")
        for x in range(128_001)
    ]
    async with serving() as fleet:
        request = packed(FakeLearner(fleet, "a").join_request(tensors=tensors_to(specs[1:])))
        await fleet.stub.Join(request, timeout=4 * PATIENCE_S)
        run = unpacked(await fleet.admin.GetRun(run_request(), timeout=4 * PATIENCE_S))
        assert len(run.tensors) == 128_000
        request.tensors.extend(tensors_to(specs[:1]))
        assert "the limit is 128,000" in (await refusal(fleet.stub.Join(request))).message


@pytest.mark.parametrize(
    ("num_names", "num_points"),
    [(512, 2), *(pytest.param(*x, marks=pytest.mark.release) for x in [(512, 32), (64, 256)])],
)
async def test_the_curves_hold_512_names_and_16_384_points(num_names, num_points, monkeypatch):
    monkeypatch.setattr("synchronizer_server.leader.curves._POINTS_PER_S", 1e9)  # It only paces.
    values = {str(x).rjust(64, WIDEST): 1 / 3 for x in range(num_names)}

    async def count_points():
        request = admin_pb2.GetStatusRequest(lists_curves=True)
        curves = (await fleet.admin.GetStatus(request, timeout=PATIENCE_S)).curves
        return {x.name: len(x.points) for x in curves.evaluations}

    async with serving(settings=make_settings(num_learners=1)) as fleet:
        [learner] = await fleet.seeded("a")
        await train_rounds(fleet, learner, num_points)
        for step in range(num_points):
            assert not (await record_evaluation(fleet, step, **values)).dropped_names
        assert await count_points() == dict.fromkeys(values, num_points)
        await record_evaluation(fleet, num_points, **values, further=1.0)
        counts = await count_points()
        assert ("further" in counts) == (num_names < 512)
        assert max(counts.values()) <= 256
        assert sum(counts.values()) <= 16_384
        too_long = await refusal(record_evaluation(fleet, 0, **{"x" * 65: 1.0}))
        assert too_long.reason is Reason.CONFIG_INVALID


async def test_a_tensor_may_have_8_dimensions():
    def model(num_dimensions):
        shape = (2,) * num_dimensions
        return tensors_to([TensorSpec(name=x, shape=shape, dtype="float32") for x in "abcdefgh"])

    async with serving() as fleet:
        error = await refusal(FakeLearner(fleet, "a").join(tensors=model(9)))
        assert "the limit is 8" in error.message
        request = FakeLearner(fleet, "a").join_request(tensors=model(8))
        assert (await fleet.stub.Join(request, timeout=PATIENCE_S)).incarnation


async def test_a_learner_may_have_an_id_of_128_characters_and_32_labels():
    labels = {str(x): "value" for x in range(32)}
    async with serving() as fleet:
        assert (await FakeLearner(fleet, "x" * 128).join(labels=labels, request_id="r")).incarnation
        error = await refusal(FakeLearner(fleet, "x" * 129).join(request_id="s"))
        assert error.message.endswith("give 1 to 128 printable characters, no spaces")
        error = await refusal(FakeLearner(fleet, "b").join(labels=labels | {"further": "value"}))
        assert error.message.endswith("at most 32; leave some out")


async def test_a_script_may_state_16_fingerprints_of_256_characters():
    stated = {str(x).rjust(256, WIDEST): WIDEST * 256 for x in range(16)}
    async with serving() as fleet:
        for name in "ab":
            await FakeLearner(fleet, name).join(fingerprints=stated)
        for more in (stated | {"further": "x"}, {"long": "x" * 257}):
            error = await refusal(FakeLearner(fleet, "c").join(fingerprints=more))
            assert "at most 16 names" in error.message


async def test_a_run_may_have_1024_sources_with_names_of_64_characters():
    sources = [pb.DataSource(name=f"{x:064}", length=10**12, seed=str(2**64)) for x in range(1025)]
    async with serving(settings=make_settings(data_mode="leases")) as fleet:
        learner = await fleet.learner("a")
        response = await fleet.stub.LeaseData(wish_for(learner, *sources[1:]), timeout=PATIENCE_S)
        assert [len(x.leases) for x in response.granted] == [1] * 1024
        assert list((await FakeLearner(fleet, "b").join()).sources) == sources[1:]
        assert len((await fleet.status()).data.sources) == 1024
        error = await refusal(fleet.stub.LeaseData(wish_for(learner, sources[0])))
        assert "the limit is 1024" in error.message


@pytest.mark.parametrize("excess", [0, 1])
async def test_a_position_of_256_kib_reaches_the_next_process(excess):
    position = pb.LoaderRecord(local_step=1, starts=bytes(KIB), places=bytes(255 * KIB + excess))
    async with serving() as fleet:
        [learner] = await fleet.seeded("a")
        step = pb.InnerStep(clock={"own_step": 1}, num_tokens=1, num_steps=1, loaders=position)
        await learner.send_report(inner_step=step)
        await until(lambda: fleet.engine.core.state.roster.find("a").local_step)
        joined = await FakeLearner(fleet, "a").join(request_id="restarted")
    assert joined.loaders == (pb.LoaderRecord() if excess else position)


@pytest.mark.release
@pytest.mark.parametrize("num_rows", [524_000, 525_000])
async def test_shards_merge_a_fragment_of_524_000_rows(tmp_path, num_rows):
    run = settings_for(
        num_learners=1, quorum=1, num_fragments=2, granularity="row", outer_optimizer="nesterov"
    )  # Flattening has no bearing on the norms, and would take minutes for such a matrix.
    model = nn.ParameterList(torch.randn(num_rows, 2) for _ in range(2))
    async with running(tmp_path, 2, run) as hub:
        if num_rows > 524_000:
            with pytest.raises(DilocoError, match="shards exchange at most"):
                await hub.learner(model, "a").__aenter__()
            return
        async with hub.learner(model, "a") as learner:

            def step():
                for weight in model:
                    weight.data.add_(0.01)
                learner.step(num_tokens=8)
                return learner.global_step >= 2

            await until(step)
        assert hub.committed >= 2


def padding(num_bytes):
    """Returns a message of this size, with one field that no schema has."""
    length = num_bytes - 6
    varint = [length & 0x7F | 0x80, length >> 7 & 0x7F | 0x80, length >> 14 & 0x7F | 0x80]
    return bytes([0xFA, 0x7F, *varint, length >> 21]) + bytes(length)


async def answer_to(channel, method, num_bytes):
    """Returns the reason for which a first message of a size is refused, or None."""
    call = channel.stream_stream(method)(iter([padding(num_bytes)]), timeout=PATIENCE_S)
    try:
        await call.read()
    except grpc.aio.AioRpcError as error:
        is_too_large = "larger than max" in error.details()
        return Reason.OVERSIZED if is_too_large else error_from_rpc(error).reason
    finally:
        call.cancel()
    return None


async def test_every_method_reads_a_message_of_its_stated_size():
    larger = {"Watch": 2 * MIB, "LendCut": 2 * MIB}
    larger |= dict.fromkeys(("Join", "Relay", "Replicate", "Control"), 4 * MIB)
    sizes = {
        method: (larger | {"Probe": KIB}).get(method.rpartition("/")[2], 512 * KIB)
        for method in RULES
    }
    assert {method: rule.max_bytes for method, rule in RULES.items()} == sizes
    served = ("SynchronizerService", "AdminService", "ProbeService")
    async with serving() as fleet, fleet.channel("sizes") as channel:
        await fleet.seeded("a")
        for method, size in sizes.items():
            if any(service in method for service in served):
                assert await answer_to(channel, method, size + 1) is Reason.OVERSIZED, method
                assert await answer_to(channel, method, size) is not Reason.OVERSIZED, method


async def test_64_observers_follow_the_updates():
    async with serving() as fleet:
        await fleet.seeded("a")
        watches = [fleet.stub.Watch(pb.WatchRequest(watcher_id=f"w{x}")) for x in range(64)]
        assert grpc.aio.EOF not in [await watch.read() for watch in watches]
        further = await ends(fleet.stub.Watch(pb.WatchRequest(watcher_id="further")))
        assert further.reason is Reason.TOO_MANY_STREAMS


async def test_64_streams_and_11_per_learner_may_be_silent():
    async with serving(settings=make_settings(num_learners=2)) as fleet:
        await fleet.seeded("a", "b")
        calls = []
        for count in range(1, 64 + 2 * 11 + 1):
            calls.append(fleet.stub.Report(silence()))
            await until(lambda count=count: len(fleet.engine.limits._silent) == count)
        calls.append(fleet.stub.Report(silence()))
        assert (await ends(calls[0])).reason is Reason.TOO_MANY_STREAMS
        assert sum(call.cancel() for call in calls) == 64 + 2 * 11


@pytest.mark.release
async def test_a_stream_may_be_silent_for_10_seconds():
    async with serving() as fleet:
        began = time.monotonic()
        error = await ends(fleet.stub.Report(silence()))
    assert time.monotonic() - began >= 10
    assert "within 10 s" in error.message


@pytest.mark.release
async def test_probes_may_move_512_mib_for_each_peer_and_2_gib_in_all(monkeypatch):
    assert probe.WINDOW_S == 60
    monkeypatch.setattr(probe, "WINDOW_S", 3600.0)  # A busy machine needs over a minute.
    wanted = MIB - ProbeRequest(wanted_bytes=MIB).ByteSize()  # Both directions count.
    async with probe_streams() as stream_of:
        for peer in "abcde":
            call = stream_of(peer)
            for _ in range(512 if peer != "e" else 0):
                assert len((await ask(call, ProbeRequest(wanted_bytes=wanted))).padding) == wanted
            error = await refusal(ask(call, ProbeRequest(wanted_bytes=1)))
            assert error.reason is Reason.OUT_OF_MEMORY_BUDGET


@pytest.mark.parametrize("fits", [True, False])
async def test_a_donor_may_send_16_times_the_parameters(fits):
    async with serving(**fake_donor.recovering()) as fleet:
        [donor] = await fake_donor.trained(fleet, "a")
        recipient = fake_donor.Recipient(await fleet.learner("x"))
        # Beside the tensors, a mebibyte is left for their names.
        state = bytes(16 * 4 * fleet.layout.num_parameters + MIB + (not fits))
        hello = fake_donor.offer(donor, await donor.expect("donate"), state)
        chunks = fake_donor.chunks(state, MIB) if fits else []
        error = await fake_donor.Donor(donor, hello, *chunks).end()
        assert (error and error.reason) is (None if fits else Reason.OVERSIZED)
        await recipient.end()
        assert recipient.data == (state if fits else b"")
