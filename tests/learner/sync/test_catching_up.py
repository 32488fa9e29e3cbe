"""A joining learner downloads only what it lacks. island/test_parallelism.py has the islands."""

import pytest
import torch

from benchmarks.harness.polling import until
from decoupled_diloco.codecs import get_codec
from learner_client import OptimizerState
from tests.support.learner.learner_kit import flat, make_model
from tests.support.synchronizer.shard_kit import NUM_FRAGMENTS, running, settings_for
from tests.support.tiers import for_release

pytestmark = pytest.mark.asyncio
RUN = settings_for(
    num_learners=3, quorum=1, codec_up="int4", codec_down="int4", startup_wait_s=0.0, grace=False
)
FIRST = flat(make_model())


class Member:
    """A learner whose model begins with the weights `FIRST`."""

    def __init__(self, hub, name, **options):
        self.hub = hub
        self.model = make_model()
        self.optimizer = torch.optim.AdamW(self.model.parameters())
        inner_state = OptimizerState(self.model, self.optimizer)
        self.learner = hub.learner(self.model, name, inner_state=inner_state, **options)

    async def train(self, num_syncs):
        await until(lambda: self.hub.engine.streams)
        for _ in range(num_syncs * NUM_FRAGMENTS):
            goal = self.learner.global_step + 1
            for weight in self.model.parameters():
                weight.grad = torch.ones_like(weight)
            self.optimizer.step()
            self.learner.step(num_tokens=8)
            await until(lambda n=goal: self.learner.wait_synced(0, global_step=n))

    def assert_follows(self, other, num_bytes):
        """It has the published model, and has downloaded so many bytes."""
        other.learner.adopt_published()
        assert torch.equal(flat(self.model), flat(other.model))
        assert self.learner.status.versions == other.learner.status.versions
        assert self.learner.status.bytes_down == num_bytes


def bytes_per_sync(hub):
    sizes = [x.num_elements for x in hub.engine.layout.fragments]
    return sum(get_codec("int4").payload_bounds(size)[1] for size in sizes)


@pytest.mark.parametrize("num_shards", [0, 2])
@pytest.mark.parametrize("num_syncs", [0, 2, *for_release(RUN.retained_updates + 1)])
async def test_the_first_weights_need_only_the_retained_updates(tmp_path, num_shards, num_syncs):
    async with running(tmp_path, num_shards, RUN) as hub:
        seeder, second = Member(hub, "a"), Member(hub, "b", recover="params")
        async with seeder.learner:
            assert seeder.learner.status.bytes_down == 0
            await seeder.train(num_syncs)
            is_retained = num_syncs <= RUN.retained_updates
            expected = num_syncs * bytes_per_sync(hub) if is_retained else FIRST.nbytes
            async with second.learner:
                second.assert_follows(seeder, expected)
                await until(lambda: hub.engine.totals.bytes_down["b"] == expected)


@pytest.mark.parametrize("num_shards", [0, *for_release(2)])
async def test_one_different_weight_costs_its_fragment(tmp_path, num_shards):
    async with running(tmp_path, num_shards, RUN) as hub:
        seeder, second = Member(hub, "a"), Member(hub, "b")
        name, weight = next(second.model.named_parameters())
        weight.data.view(-1)[0] = torch.nan
        async with seeder.learner, second.learner:
            fragments = hub.engine.layout.fragments
            [size] = (x.num_elements for x in fragments if name in {p.tensor for p in x.pieces})
            second.assert_follows(seeder, 4 * size)


@pytest.mark.parametrize(
    ("name", "num_shards"),
    [("a", 2), ("renamed", 0), pytest.param("a", 0, marks=pytest.mark.release)],
)
async def test_a_checkpoint_needs_only_the_missed_updates(tmp_path, name, num_shards):
    saved = {"checkpoints": tmp_path / "saved"}
    async with running(tmp_path / "store", num_shards, RUN) as hub:
        first, peer, again = Member(hub, "a", **saved), Member(hub, "b"), Member(hub, name, **saved)
        async with first.learner:
            await first.train(1)
        async with peer.learner:
            await peer.train(2)
            peer.learner.adopt_published()
        async with again.learner:
            assert torch.equal(flat(again.model), flat(peer.model))
            assert again.learner.status.bytes_down == 2 * bytes_per_sync(hub)
            assert ("less than" in again.learner.status.state_reason) == (name == "a")


@pytest.mark.parametrize("is_damaged", [False, True])
async def test_a_script_that_restores_itself_takes_only_the_published_copy(tmp_path, is_damaged):
    async with running(tmp_path / "store", 0, RUN) as hub:
        first, again = (Member(hub, "a", checkpoints=tmp_path) for _ in range(2))
        async with first.learner:
            await first.train(1)
            first.learner.adopt_published()
        if is_damaged:
            (tmp_path / "a.safetensors").write_bytes(b"lost")
        again.learner.assume_restored()
        async with again.learner:
            assert torch.equal(flat(again.model), flat(first.model))
            assert again.learner.status.bytes_down == is_damaged * bytes_per_sync(hub)
            assert not again.optimizer.state
