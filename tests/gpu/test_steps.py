"""A step waits for the step before it, and never for its own work on the device."""

import json
from pathlib import Path

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

from benchmarks.harness import standin
from learner_client import Island, Learner
from learner_client.model.module_buffers import ModuleBuffers
from learner_client.train.device import resolve_device, upload
from learner_client.train.model import build_model
from learner_client.train.optimizer import build_optimizer, inner_step
from learner_client.train.settings import TrainSettings
from tests.support.learner.learner_kit import alone, flat, make_model
from tests.support.learner.presets import preset_config
from tests.support.tiers import for_release

pytestmark = pytest.mark.integration


def count_on(device: str, journal: Path) -> list[list[float | None]]:
    count = torch.zeros((), device=device)
    with alone(make_model().to(device), journal=journal) as learner:
        for _ in range(4):
            learner.step(num_tokens=count.add_(1), loss=count / 2)
        learner.step(num_tokens=9)
        learner.step(num_tokens=9)
    steps = [x for x in map(json.loads, journal.read_text().splitlines()) if "step_s" in x]
    return [[x.get(key) for x in steps] for key in ("num_tokens", "loss")]


@pytest.mark.parametrize(
    ("device", "tokens", "losses"),
    [
        ("cpu", [1, 2, 3, 4, 9, 9], [0.5, 1, 1.5, 2, None, None]),
        ("cuda", [1, 1, 2, 3, 9, 9], [None, 0.5, 1, 1.5, 2, None]),
    ],
)
def test_only_numbers_on_a_device_are_reported_late(on_standin, tmp_path, device, tokens, losses):
    assert on_standin.run(count_on, device, tmp_path / "journal") == [[tokens, losses]]


def overwrite_recorded_loss(device: str, journal: Path) -> list[float]:
    output = np.zeros(()) if device == "numpy" else torch.zeros((), device=device)
    with alone(make_model(), journal=journal) as learner:
        for _ in range(3):
            output[...] = 2.0
            learner.record_loss(output)
            output[...] = 7.0
            learner.step(num_tokens=1)
    lines = map(json.loads, journal.read_text().splitlines())
    return sorted({x["loss"] for x in lines if x.get("loss") is not None})


def overwrite_everywhere(folder: Path) -> list[list[float]]:
    return [overwrite_recorded_loss(x, folder / x) for x in ("cuda", "cpu", "numpy")]


def test_a_recorded_loss_survives_a_replay_into_the_same_memory(on_standin, tmp_path):
    assert on_standin.run(overwrite_everywhere, tmp_path) == [[[2.0]] * 3]


def train_ahead(address: str, device: str, kind: str) -> list[str]:
    """Returns the places of the library's waits, except one for the previous step."""
    torch.manual_seed(0)
    model = nn.Sequential(*(x for _ in range(3) for x in (nn.Linear(8, 8), nn.BatchNorm1d(8))))
    masters = {}
    if kind == "offloaded":
        masters = {x: x.detach().float() for x in model.bfloat16().parameters()}
    elif kind == "fsdp":
        model.register_buffer(f"of_rank_{dist.get_rank()}", torch.ones(2))  # as in a pipeline
        fully_shard(model.to(device))
    elif kind == "plain":
        model.to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    learner = (Island if dist.is_initialized() else Learner)(
        model,
        optimizer,
        tokens_per_step=lambda: batch.isfinite().sum(),
        weight_copies=masters or None,
        merged_buffers="*.running_mean",
        address=address,
        learner_id="a",
    )
    model.to(device)
    batch = torch.randn(4, 8).to(device, model[0].weight.dtype)
    ends, places = [], []
    with learner:
        while learner.global_step < 14:
            (loss := (model(batch) - batch).square().mean()).backward()
            standin.busy(0.05)
            ends.append(torch.accelerator.current_stream().record_event())
            standin.events.clear()
            learner.record_loss(loss)
            optimizer.step()
            optimizer.zero_grad()
            if len(ends) > 1:
                assert ends[-2].query()
                waits = [x.place for x in standin.library_waits()]
                places += waits[1:] if waits and "side_stream" in waits[0] else waits
        assert learner.status.pushes["ACCEPTED"] >= 12
        learner.adopt_published()
    assert all(torch.equal(x.cpu(), master.bfloat16()) for x, master in masters.items())
    return places


@pytest.mark.parametrize(
    ("device", "kind"),
    [("npu", "plain"), ("cuda", "moved"), ("cuda", "offloaded"), ("cuda", "fsdp")],
)
def test_a_model_trains_without_draining_its_device(on_standin, device, kind):
    hub = on_standin.serve(num_learners=1, sync_interval=4, num_fragments=4)
    ranks = 2 if kind == "fsdp" else 0
    found = on_standin.run(train_ahead, hub.address, device, kind, ranks=ranks, device=device)
    assert not any(found), found


def copy_buffers() -> None:
    model = nn.Sequential(*(nn.BatchNorm1d(3) for _ in range(20))).cuda()
    buffers = ModuleBuffers(model)
    values = {k: torch.randint_like(x, 9) for k, x in buffers.read()[0].items()}
    standin.events.clear()
    standin.numbers.launches = 0
    standin.busy(0.05)
    buffers.write(values)
    assert buffers.read_ahead()
    assert standin.numbers.launches == 1 + 8, "two for each dtype and direction"
    assert not standin.library_waits()
    model[0].running_mean.add_(1)
    torch.testing.assert_close(buffers.read(was_started=True)[0], values)
    buffers.read_ahead()
    buffers.write(values)
    torch.testing.assert_close(buffers.read(was_started=True)[0], values)


def test_buffers_travel_together_and_a_write_outdates_a_copy(on_standin):
    on_standin.run(copy_buffers)


def train_with_a_bad_step(name: str) -> None:
    config = preset_config("micro", vocab_size=256, sequence_length=8)
    # For a rare batch, Adam turns the rounding of a gradient near 0 into a whole step.
    torch.manual_seed(0)
    tokens, settings, weights = torch.randint(256, (4, 9)), TrainSettings(), []
    for device in map(resolve_device, ("cpu", name)):
        model = build_model(config, 0).to(device)
        optimizer, taken = build_optimizer(model, settings), []
        for factor in (1.0, torch.nan, 1.0):
            with next(model.parameters()).register_hook(lambda x, by=factor: x * by):
                batch = upload(tokens[:, :-1], device), upload(tokens[:, 1:], device)
                taken.append(inner_step(model, optimizer, batch, 0.01, settings)[1])
        assert not standin.library_waits(), standin.library_waits()
        assert list(map(bool, taken)) == [True, False, True]
        weights.append(flat(model).cpu())
    torch.testing.assert_close(*weights, atol=1e-3, rtol=0)


@pytest.mark.parametrize("device", ["cuda", *for_release("npu")])
def test_the_shipped_trainer_skips_a_bad_step_without_waiting(on_standin, device):
    on_standin.run(train_with_a_bad_step, device, device=device)
