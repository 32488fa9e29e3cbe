"""examples/minimal_learner.py, which follows docs/protocol.md, trains beside a real learner."""

import ast
import asyncio
import contextlib
import sys
from pathlib import Path

import grpc
import numpy as np
import pytest
import torch
from torch import nn

from benchmarks.harness.polling import until
from decoupled_diloco.codecs import get_codec
from decoupled_diloco.layout import Role, Strategy, TensorSpec, build_layout
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.values.versions import SLAB, digest_of_slabs, slab_digests
from examples import minimal_learner as minimal
from tests.support.synchronizer.fake_learner import PATIENCE_S
from tests.support.synchronizer.shard_kit import NUM_FRAGMENTS, running, settings_for


class Pair:
    """A real and a minimal learner that take one step per round. The quorum needs both."""

    def __init__(self, hub, stack):
        self.hub = hub
        self.stack = stack
        self.model = nn.Sequential(nn.Linear(8, 32), nn.Tanh(), nn.Linear(32, 8))
        self.weights = minimal.build_model()
        self.random = np.random.default_rng(0)

    async def join_real(self, **options):
        learner = self.hub.learner(self.model, "real", **options)
        self.real = await self.stack.enter_async_context(learner)
        await until(lambda: "real" in self.hub.engine.streams)

    async def join_minimal(self):
        channel = self.stack.enter_context(grpc.insecure_channel(self.hub.address))
        self.minimal = await asyncio.to_thread(
            minimal.MinimalLearner, channel, "minimal", self.weights
        )
        self.stack.callback(self.minimal._disconnect)

    async def serve_until(self, condition):
        async with asyncio.timeout(PATIENCE_S):
            while not condition():
                await asyncio.to_thread(self.minimal.serve, 0.002)

    async def take_rounds(self, count):
        for _ in range(count):
            step = self.hub.committed + 1
            arrays = {name: x.detach().numpy() for name, x in self.model.named_parameters()}
            minimal.train_step(arrays, self.random)
            self.real.step(num_tokens=minimal.BATCH_SIZE)
            self.minimal.step(minimal.BATCH_SIZE, minimal.train_step(self.weights, self.random))
            await self.serve_until(lambda step=step: self.minimal.global_step == step)
            await until(lambda step=step: self.real.wait_synced(0, global_step=step))

    def loss(self):
        inputs = torch.randn(512, 8, generator=torch.Generator().manual_seed(0))
        return nn.functional.mse_loss(self.model(inputs), inputs.sin()).item()

    async def assert_ends_alike(self):
        await asyncio.to_thread(self.minimal.leave)
        self.real.adopt_published()
        for name, parameter in self.model.named_parameters():
            assert parameter.detach().numpy().tobytes() == self.weights[name].tobytes(), name


@contextlib.asynccontextmanager
async def pair_in(path, num_shards=1, **changes):
    run = settings_for(**changes)
    async with running(path, num_shards, run) as hub, contextlib.AsyncExitStack() as stack:
        yield Pair(hub, stack)


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("seeds", "num_shards"),
    [(True, 1), (False, 1), pytest.param(True, 2, marks=pytest.mark.release)],
)
async def test_it_trains_beside_a_real_learner_under_the_default_recipe(
    tmp_path, seeds, num_shards
):
    async with pair_in(tmp_path, num_shards) as pair:
        for join in (pair.join_minimal, pair.join_real)[:: 1 if seeds else -1]:
            await join()
        settings = pair.real.settings
        assert (settings.recipe, settings.codec_up, settings.codec_down) == ("auto", "int4", "int4")
        before = pair.loss()
        await pair.take_rounds(6 * NUM_FRAGMENTS)
        known = pair.hub.engine.core.state.roster.find("minimal")
        assert known.num_accepted == 6 * NUM_FRAGMENTS
        assert not known.counters_cut
        await pair.assert_ends_alike()
        assert pair.loss() < 0.7 * before


@pytest.mark.asyncio
@pytest.mark.release
async def test_it_joins_the_next_term_after_a_restart(tmp_path):
    async with pair_in(tmp_path) as pair:
        await pair.join_minimal()
        await pair.join_real()
        await pair.take_rounds(4)
        await pair.hub.stop_synchronizer()
        pair.hub.start_synchronizer()
        await pair.hub.serves()
        await pair.serve_until(lambda: len(pair.hub.engine.streams) == 2)
        await pair.take_rounds(4)
        assert {fragment.version.term for fragment in pair.minimal.fragments} == {2}
        await pair.assert_ends_alike()


@pytest.mark.asyncio
@pytest.mark.release
async def test_it_declines_to_donate(tmp_path, caplog):
    caplog.set_level("INFO")
    async with pair_in(tmp_path, quorum=1, startup_wait_s=0.0) as pair:
        await pair.join_minimal()
        pair.minimal.step(minimal.BATCH_SIZE, minimal.train_step(pair.weights, pair.random))
        await pair.serve_until(lambda: pair.minimal.global_step > 0)
        optimizer = torch.optim.AdamW(pair.model.parameters())
        joining = asyncio.create_task(
            pair.join_real(optimizer=optimizer, tokens_per_step=1, recover="peer")
        )
        await pair.serve_until(joining.done)
        await joining
    assert "minimal failed to send its inner state to real, NO_DONOR" in caplog.text


@pytest.mark.asyncio
@pytest.mark.release
async def test_it_stops_when_another_process_takes_its_id(tmp_path):
    async with pair_in(tmp_path) as pair:
        await pair.join_minimal()
        first = pair.minimal
        await pair.join_minimal()
        pair.minimal = first
        with pytest.raises(grpc.RpcError) as caught:
            await pair.serve_until(lambda: False)
        assert minimal.read_reason(caught.value) == "FENCED"


@pytest.mark.asyncio
@pytest.mark.release
@pytest.mark.parametrize("setting", [{"codec_down": "int8"}, {"strategy": "sub-tensor"}])
async def test_it_refuses_a_run_that_it_cannot_serve(tmp_path, setting):
    async with pair_in(tmp_path, **setting) as pair:
        with pytest.raises(ValueError, match="this learner needs"):
            await pair.join_minimal()


@pytest.mark.parametrize(
    ("term", "keeps_steps", "weight", "num_steps"),
    [(1, True, 12, 2), (2, True, 10, 0), (1, False, 10, 0)],
)
def test_only_the_update_of_its_own_push_keeps_the_later_steps(
    term, keeps_steps, weight, num_steps
):
    pushed, now, published = np.float32([[3], [5], [10]])
    fragment = minimal.Fragment([now], accepted=minimal.Accepted(1, 7, pushed), num_steps=2)
    result = {"term": term, "global_step": 7, "digest": minimal.digest(published)}
    header = pb.UpdateHeader(kind=pb.UPDATE_KIND_FULL, result=result, encoding={"codec": "fp32"})
    with pytest.raises(ConnectionError, match="wrong digest"):
        fragment.apply(header, pushed.tobytes(), keeps_steps=keeps_steps)
    fragment.apply(header, published.tobytes(), keeps_steps=keeps_steps)
    assert (now[0], fragment.num_steps) == (weight, num_steps)


@pytest.mark.parametrize("embeddings", [(), ("wte", "wpe")])
@pytest.mark.parametrize("num_fragments", [3, 12, 99])
def test_its_layout_is_the_real_one(embeddings, num_fragments):
    names = ["wte", "wpe", "h.norm", *(f"h.{i}.{x}" for i in range(12) for x in ("w", "b"))]
    weights = {name: np.zeros((1 + i % 5, 3), np.float32) for i, name in enumerate(names)}
    roles = dict.fromkeys(names, Role.BODY) | dict.fromkeys(embeddings, Role.EMBEDDING)
    specs = [
        TensorSpec(name=x, shape=weights[x].shape, dtype="float32", role=roles[x]) for x in names
    ]
    real = build_layout(specs, strategy=Strategy.BALANCED, num_fragments=num_fragments, overlap=2)
    fragments = [[piece.tensor for piece in x.pieces] for x in real.fragments]
    assert minimal.lay_out(weights, embeddings, num_fragments) == (fragments, real.fingerprint)


def test_its_bytes_hold_for_several_slabs_and_for_blocks_of_zeros():
    vector = np.random.default_rng(0).uniform(-7, 7, 2 * SLAB + 5).astype(np.float32)
    vector[:300] = 0
    assert minimal.digest(vector) == digest_of_slabs(slab_digests(vector.view(np.uint8).data))
    decoded = get_codec("int4").decode(minimal.encode(vector, "int4"), len(vector))
    assert np.abs(decoded - vector).max() <= 0.5


def test_it_imports_nothing_of_this_project_but_the_stubs():
    nodes = list(ast.walk(ast.parse(Path(minimal.__file__).read_text(encoding="utf-8"))))
    modules = [x.module for x in nodes if isinstance(x, ast.ImportFrom)]
    modules += [alias.name for x in nodes if isinstance(x, ast.Import) for alias in x.names]
    others = {x.partition(".")[0] for x in modules if not x.startswith("decoupled_diloco.v1")}
    assert others - sys.stdlib_module_names == {"google", "grpc", "grpc_status", "numpy", "xxhash"}
