"""The synchronizer serves a run without importing torch or fsspec."""

import asyncio
import re
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from benchmarks.harness.polling import until
from decoupled_diloco.codecs import chunk_messages
from decoupled_diloco.rpc.channel import open_channel
from decoupled_diloco.v1 import buffers_pb2, synchronizer_pb2_grpc
from learner_client.model.module_buffers import encode_buffers
from tests.support.synchronizer.fake_learner import (
    ACCEPTED,
    PATIENCE_S,
    FakeLearner,
    layout_of,
    make_settings,
)
from tests.support.synchronizer.fake_watcher import FakeWatcher

PROGRAM = """
import atexit, sys
atexit.register(lambda: print("imported:", {"torch", "fsspec"} & sys.modules.keys()))
from synchronizer_server.cli import main
sys.exit(main())
"""


async def merge_a_round(address):
    settings = make_settings(num_learners=1)
    async with open_channel(address, "test") as channel:
        stub = synchronizer_pb2_grpc.SynchronizerServiceStub(channel)
        fleet = SimpleNamespace(stub=stub, settings=settings, layout=layout_of(settings))
        learner = FakeLearner(fleet, "a")
        await learner.join()
        await learner.open(read=False)
        buffers = encode_buffers({"mean": torch.ones(2, dtype=torch.bfloat16)}, 0)
        offer = buffers_pb2.BufferOffer(
            learner_id="a", incarnation=learner.incarnation, buffers=buffers.header(),
            has_payload=True,
        )  # fmt: skip
        chunks = chunk_messages(buffers_pb2.OfferBuffersRequest, buffers.payload)
        await stub.OfferBuffers(iter([buffers_pb2.OfferBuffersRequest(header=offer), *chunks]))
        await learner.seed()
        watcher = FakeWatcher(fleet).start()
        await until(lambda: watcher.caught_up)
        await learner.step()
        while not (message := await learner.call.read()).HasField("pull"):
            pass
        learner.versions = lambda: [watcher.held[p][0] for p in range(4)]
        assert (await learner.push(message.pull)).outcome == ACCEPTED
        await until(lambda: watcher.held[1][0].global_step == 1)
        await watcher.stop()


@pytest.mark.asyncio
async def test_serving_a_run_imports_neither_torch_nor_fsspec(tmp_path):
    log, store = tmp_path / "log", tmp_path / "store"
    with log.open("w") as file:
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-c", PROGRAM, "serve", "--store", store, "--address", "127.0.0.1:0",
            "--num-learners", "1", "--num-fragments", "4", "--sync-interval", "1", "--overlap", "2",
            "--push-floor-s", "30", "--heartbeat-timeout-s", "60", "--drain-s", "0.1",
            "--recipe", "fast",
            stdout=file, stderr=file, cwd=Path(__file__).parents[3],
        )  # fmt: skip
    try:
        await until(lambda: "on port" in log.read_text() or process.returncode is not None)
        port = re.search(r"serving run \S+ on port (\d+)", log.read_text())
        assert port, log.read_text()
        async with asyncio.timeout(PATIENCE_S):
            await merge_a_round(f"127.0.0.1:{port[1]}")
    finally:
        if process.returncode is None:
            process.terminate()
        await process.wait()
    assert (store / "group-000" / "buffers.bin").exists()
    assert "imported: set()" in log.read_text()
