"""Real fleets end with the weights of examples/reference.py, the paper in plain PyTorch."""

import ast
import json
import re
import sys
from pathlib import Path

import pytest
import torch
from torch import nn

from benchmarks.harness.polling import until
from examples import reference
from tests.support.synchronizer.relay_kit import site_fleet, site_settings

NUM_FRAGMENTS = 3
"""With so few, no step serves two rounds, so the machine's timing cannot change the result."""
NUM_ROUNDS = 3 * NUM_FRAGMENTS
LEARNERS = {"east-0": (8, 2), "east-1": (24, 1), "hub": (16, 1)}
"""Each learner's batch size, and its inner steps per round."""
ROUNDING = 1e-6
"""The most that a weight may differ, because sums in fp32 depend on their order."""


def build_model():
    """One matrix is larger than a slab, so that two shards share its norm."""
    torch.manual_seed(0)
    layers = nn.Linear(16, 560), nn.Tanh(), nn.Linear(560, 540), nn.Tanh(), nn.Linear(540, 32)
    return nn.Sequential(nn.Embedding(32, 4), nn.Flatten(), *layers)


def build_learners():
    learners = []
    for seed, (size, num_steps) in enumerate(LEARNERS.values()):
        model = build_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
        batches = reference.batches_of(torch.randint(32, (200, 5)), size, seed)
        learners.append(reference.Learner(model, optimizer, batches, NUM_FRAGMENTS, 1 / num_steps))
    return learners


def train_reference():
    model = build_model()
    synchronizer = reference.Synchronizer(model, build_learners(), len(LEARNERS), sync_s=0.25)
    for t in range(1, NUM_ROUNDS + 1):
        synchronizer.step(t)
    return model


async def train_fleet(fleet):
    """Keeps the reference's timing: each update arrives during the learners' next step."""
    loops = build_learners()  # Their inboxes stay empty, so they are plain training loops.
    for name, loop in zip(LEARNERS, loops, strict=True):
        await fleet.join(name, loop.model)
        if fleet.relays:
            await fleet.relayed()
    received = {x: x.status.num_updates for x in fleet.learners}
    for t in range(1, NUM_ROUNDS + 1):
        for learner, loop, (size, num_steps) in zip(
            fleet.learners, loops, LEARNERS.values(), strict=True
        ):
            for _ in range(num_steps):
                loop.step()
                learner.step(num_tokens=size)
        await until(lambda t=t: all(x.status.num_updates == n + t for x, n in received.items()))
    assert fleet.learners[0].adopt_published() == NUM_ROUNDS
    return loops[0].model


def largest_difference(first, second):
    pairs = zip(first.parameters(), second.parameters(), strict=True)
    return max((x - y).abs().max().item() for x, y in pairs)


@pytest.fixture(scope="module")
def expected():
    return train_reference()


def fleet_in(path, num_shards=1, num_relays=0, **changes):
    run = site_settings(
        recipe="classic", num_fragments=NUM_FRAGMENTS, overlap=reference.OVERLAP,
        codec_up="fp32", codec_down="fp32", outer_learning_rate=0.4, outer_momentum=0.7, **changes,
    )  # fmt: skip
    return site_fleet(path, run, num_shards=num_shards, num_relays=num_relays, names=())


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("num_shards", "num_relays"),
    [
        pytest.param(1, 0, id="plain"),
        pytest.param(2, 0, id="sharded", marks=pytest.mark.integration),
        pytest.param(1, 1, id="relayed", marks=pytest.mark.integration),
        pytest.param(2, 2, id="sharded-and-relayed", marks=pytest.mark.release),
    ],
)
async def test_a_fleet_ends_with_the_weights_of_the_paper(
    tmp_path, expected, num_shards, num_relays
):
    async with fleet_in(tmp_path, num_shards, num_relays) as fleet:
        model = await train_fleet(fleet)
        assert fleet.site.num_sums == (NUM_ROUNDS if num_relays else 0)
    assert largest_difference(model, expected) < ROUNDING


@pytest.mark.asyncio
@pytest.mark.integration
async def test_weighting_by_tokens_changes_only_the_weight(tmp_path, monkeypatch):
    monkeypatch.setattr(reference, "weight", lambda tokens, _: tokens)
    async with fleet_in(tmp_path, num_relays=1, weighting="tokens") as fleet:
        assert largest_difference(await train_fleet(fleet), train_reference()) < ROUNDING


@pytest.mark.parametrize(
    ("name", "mistake"),
    [("rda", reference.average), ("weight", lambda tokens, _: tokens**2), ("EMBEDDINGS", None)],
    ids=["no-rda", "weights-without-steps", "rda-on-embeddings"],
)
def test_another_algorithm_is_far_beyond_rounding(monkeypatch, expected, name, mistake):
    monkeypatch.setattr(reference, name, mistake)
    assert largest_difference(train_reference(), expected) > 100 * ROUNDING


@pytest.mark.integration
def test_the_reference_learns_while_a_learner_is_away(capsys):
    reference.main()
    lines = re.findall(r"step +(\d+): loss (\S+), merged (.*)", capsys.readouterr().out)
    losses = {int(t): float(loss) for t, loss, _ in lines}
    members = {int(t): json.loads(merged) for t, _, merged in lines}
    assert [0 in members[t] for t in (40, 50, 70, 120)] == [True, False, False, True]
    assert losses[10] > losses[50] > losses[70] > losses[120]


def test_the_reference_imports_only_torch_and_the_standard_library():
    nodes = list(ast.walk(ast.parse(Path(reference.__file__).read_text(encoding="utf-8"))))
    modules = [x.module for x in nodes if isinstance(x, ast.ImportFrom)]
    modules += [alias.name for x in nodes if isinstance(x, ast.Import) for alias in x.names]
    assert {x.partition(".")[0] for x in modules} - sys.stdlib_module_names == {"torch"}
