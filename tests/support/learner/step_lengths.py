"""Compares the steps of a learner that has recovered with those of an undisturbed one."""

import asyncio
import contextlib

import torch
from torch import nn

from decoupled_diloco.values.urls import Url
from learner_client import Learner, OptimizerState, TrainingState
from synchronizer_server.node.restore import restore_store
from tests.support.learner.learner_kit import flat, make_settings
from tests.support.synchronizer.fake_learner import serving
from tests.support.synchronizer.shard_kit import running

WAYS = ("peer", "checkpoint", "another's checkpoint", "snapshot", "rollback")
# Steps block the leader's event loop. On a busy machine, a donor would miss the usual deadline.
SETTINGS = make_settings(
    num_learners=2, startup_wait_s=0.0, grace=False, sync_interval=100, push_floor_s=30.0
)
NUM_EARLIER_STEPS = 200
NUM_COMPARED_STEPS = 100
TOLERANCE = 1.6
"""The factor by which two learners' steps may differ, since they draw different batches."""


class GroupAdam(torch.optim.Optimizer):
    """Counts its steps in the group, as the FusedAdam of Transformer Engine does."""

    def __init__(self, parameters, lr=1e-3, capturable=False):
        super().__init__(parameters, {"lr": lr, "capturable": capturable})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            group.setdefault("step", torch.tensor([0]) if group["capturable"] else 0)
            group["step"] += 1
            count = int(group["step"])
            for weight in group["params"]:
                slots = self.state[weight]
                mean, square = (slots.setdefault(x, torch.zeros_like(weight)) for x in "mv")
                mean.lerp_(weight.grad, 0.1)
                square.lerp_(weight.grad.square(), 0.001)
                scale = (square / (1 - 0.999**count)).sqrt() + 1e-8
                weight.sub_(group["lr"] * mean / (1 - 0.9**count) / scale)


class TorchTrainee:
    """A script that fits noisy targets, so that its steps keep a steady length."""

    def __init__(self, create, *, captures=False, is_sparse=False, **options):
        torch.manual_seed(0)
        layers = [nn.Embedding(16, 64, sparse=is_sparse)]
        layers += [] if is_sparse else [nn.Linear(64, 64, bias=False), nn.Linear(64, 64, False)]
        self.model = nn.Sequential(*layers)
        self.optimizer = create(self.model.parameters())
        self._targets = torch.randn(16, 64)
        state = OptimizerState(self.model, self.optimizer)
        if captures and "snapshots" in options:
            options["training_state"] = lambda x: TrainingState.capture(self.model, state, x, {})
        self.learner = Learner(self.model, inner_state=state, **options)

    def step(self, scale: float = 1.0) -> float:
        """Trains one step, with its gradient times ``scale``, and returns its length."""
        generator = torch.Generator().manual_seed(self.learner.seed())
        targets = self._targets + torch.randn(16, 64, generator=generator)

        @torch.enable_grad()
        def compute_loss():
            self.model.zero_grad()
            loss = scale * (self.model(torch.arange(16)) - targets).square().mean()
            loss.backward()
            return loss

        getattr(self.optimizer, "train", int)()  # Schedule-free optimizers have two modes.
        before = flat(self.model)
        compute_loss()
        self.optimizer.step(compute_loss)
        length = float((flat(self.model) - before).norm())
        self.learner.step(num_tokens=16)
        return length


async def train(trainee, num_steps: int) -> list[float]:
    lengths = []
    for _ in range(num_steps):
        lengths.append(trainee.step())
        await asyncio.sleep(0.001)  # A step blocks the loop that the leader runs in.
    return lengths


async def train_until(trainee, condition) -> None:
    async with asyncio.timeout(120):
        while not condition():
            trainee.step()
            await asyncio.sleep(0.01)


@contextlib.asynccontextmanager
async def joined(create, fleet, name, peer=None, source=None, **options):
    """Yields a trainee that has joined, while ``peer`` trains, with its state from ``source``."""
    trainee = create(address=fleet.address, learner_id=name, automatic="declared", **options)
    entering = asyncio.ensure_future(trainee.learner.__aenter__())
    if peer is not None:
        await train_until(peer, entering.done)
    await entering
    try:
        assert source in (None, trainee.learner.status.state_source)
        yield trainee
    finally:
        await trainee.learner.aclose()


async def _from_peer(create, _way, _folder):
    async with serving(settings=SETTINGS) as fleet, joined(create, fleet, "a") as veteran:
        await train(veteran, NUM_EARLIER_STEPS)
        # On a busy machine the rounds lag, and the newcomer would begin with untrained fragments.
        await train_until(veteran, lambda: veteran.learner.global_step > SETTINGS.num_fragments)
        async with joined(create, fleet, "b", veteran, "peer", recover="peer") as newcomer:
            trainees = (newcomer, veteran)
            return await asyncio.gather(*(train(x, NUM_COMPARED_STEPS) for x in trainees))


async def _from_checkpoint(create, way, folder):
    async with serving(settings=SETTINGS) as fleet, joined(create, fleet, "a") as undisturbed:
        expected = await train(undisturbed, NUM_EARLIER_STEPS + NUM_COMPARED_STEPS)
    async with serving(settings=SETTINGS) as fleet:
        async with joined(create, fleet, "a", checkpoints=folder) as first:
            await train(first, NUM_EARLIER_STEPS)
        name = "a" if way == "checkpoint" else "b"
        async with joined(create, fleet, name, source="checkpoint", checkpoints=folder) as again:
            return await train(again, NUM_COMPARED_STEPS), expected[NUM_EARLIER_STEPS:]


async def _train_past_snapshot(hub, trainee) -> list[float]:
    """Returns the lengths of the steps that follow the snapshot."""
    await train(trainee, NUM_EARLIER_STEPS)
    request = asyncio.ensure_future(hub.engine.snapshots.take("request"))
    # Count from the capture. Writing may take hundreds of steps, in which RAdam's steps grow.
    own = trainee.learner._session.states.snapshots
    await train_until(trainee, lambda: own.holds_copy or own.recorded)
    lengths = await train(trainee, NUM_COMPARED_STEPS)
    await train_until(trainee, lambda: hub.engine.snapshots.status().complete)
    await request
    return lengths


async def _from_snapshot(create, _way, folder):
    url = Url(f"file://{folder}/snapshots")
    async with (
        running(folder / "lost", 1, SETTINGS, snapshots=url) as hub,
        joined(create, hub, "a", snapshots=url) as first,
    ):
        expected = await _train_past_snapshot(hub, first)
    restore_store(folder / "new", SETTINGS.run_id, url, "latest")
    async with (
        running(folder / "new", 1, SETTINGS, snapshots=url) as hub,
        joined(create, hub, "a", source="snapshot", checkpoints=folder / "own") as again,
    ):
        return await train(again, NUM_COMPARED_STEPS), expected


async def _through_rollback(create, _way, folder):
    """The learner's process lives on, with a bad batch in its optimizer's state."""
    url = Url(f"file://{folder}/snapshots")
    async with (
        running(folder / "store", 1, SETTINGS, snapshots=url) as hub,
        joined(create, hub, "a", snapshots=url, checkpoints=folder / "own") as trainee,
    ):
        expected = await _train_past_snapshot(hub, trainee)
        await hub.stop_synchronizer()
        trainee.step(scale=100.0)
        restore_store(folder / "store", SETTINGS.run_id, url, "latest")
        hub.start_synchronizer()
        await train_until(trainee, lambda: trainee.learner.status.state_source == "snapshot")
        return await train(trainee, NUM_COMPARED_STEPS), expected


async def compare_steps(create, way: str, folder) -> float:
    """Returns a recovered learner's mean step, as a multiple of an undisturbed one's.

    Args:
        create: takes a learner's options, and returns an object like `TorchTrainee`.
        way: one of `WAYS`.
        folder: an empty one.
    """
    others = {"peer": _from_peer, "snapshot": _from_snapshot, "rollback": _through_rollback}
    found, expected = await others.get(way, _from_checkpoint)(create, way, folder)
    return sum(found) / sum(expected)


def is_about_one(ratio: float) -> bool:
    return 1 / TOLERANCE < ratio < TOLERANCE
