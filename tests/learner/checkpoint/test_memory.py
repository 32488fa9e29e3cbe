"""The warning of a memory limit that cannot hold the copy for a checkpoint."""

import pytest
import torch

from benchmarks.harness.polling import until
from decoupled_diloco import machine
from decoupled_diloco.machine import MemoryGroup
from diloco_fleet.planning.ranks import STATE_COPY_BYTES
from learner_client import Learner
from learner_client.checkpoint.memory import CopyNeed, memory_shortage
from tests.support.learner.learner_kit import descend, make_model, make_settings
from tests.support.messages import mentions
from tests.support.synchronizer.fake_learner import serving

GIB = 2**30
NUM_PARAMETERS = sum(x.numel() for x in make_model().parameters())


def test_ranks_that_share_a_limit_count_together():
    def island(*limits):
        pods = [MemoryGroup(f"pod-{i}", x * GIB, 27 * GIB) for i, x in enumerate(limits)]
        return [CopyNeed(6 * GIB, [pod]) for pod in pods for _ in range(8)]

    assert memory_shortage(island(83, 83)) is None
    message = memory_shortage(island(70, 64))
    assert mentions(message, "rank 8 and 7 more", "64.00", "27.00", "48.00", "82.50", "--mem")


def test_an_outer_limit_counts_the_ranks_of_all_inner_ones():
    job = MemoryGroup("job", 10 * GIB, 4 * GIB)
    needs = [CopyNeed(4 * GIB, [MemoryGroup(f"task-{x}", 8 * GIB, 2 * GIB), job]) for x in "ab"]
    assert memory_shortage(needs[:1]) is None
    assert mentions(memory_shortage(needs), "10.00", "13.20")


def test_nothing_is_said_without_a_limit_or_without_a_copy():
    assert memory_shortage([CopyNeed(2**50, [])]) is None
    assert memory_shortage([CopyNeed(0, [MemoryGroup("full", GIB, 2 * GIB)])]) is None


def limit_room(monkeypatch, bytes_per_parameter):
    """The limit also has the tenth that the check reserves for growth."""
    group = MemoryGroup("pod", round(1.1 * (GIB + bytes_per_parameter * NUM_PARAMETERS)) + 1, GIB)
    monkeypatch.setattr(machine, "memory_groups", lambda: [group])


def train_alone(model, optimizer, folder):
    options = {"mode": "local", "settings": make_settings(), "learner_id": "a"}
    with Learner(model, optimizer, tokens_per_step=1, checkpoints=folder, **options) as learner:
        for _ in range(3):
            descend(model, optimizer)
        return learner.local_step


@pytest.mark.parametrize(
    ("make", "room", "has_checkpoints", "num_warnings"),
    [
        (torch.optim.AdamW, STATE_COPY_BYTES - 1, True, 1),
        (torch.optim.AdamW, STATE_COPY_BYTES + 1, True, 0),
        (torch.optim.AdamW, 0, False, 0),
        (torch.optim.SGD, 4, True, 0),
        (torch.optim.RMSprop, 7, True, 1),
        (torch.optim.RMSprop, 9, True, 0),
    ],
)
def test_the_copy_is_measured_for_the_scripts_optimizer(
    tmp_path, monkeypatch, caplog, *, make, room, has_checkpoints, num_warnings
):
    limit_room(monkeypatch, room)
    model = make_model()
    assert train_alone(model, make(model.parameters()), tmp_path if has_checkpoints else None) == 3
    assert caplog.text.count("MEMORY_TOO_SMALL") == num_warnings


def test_a_state_that_cannot_be_measured_does_not_stop_training(tmp_path, monkeypatch, caplog):
    limit_room(monkeypatch, 5)
    model = make_model()
    optimizer = torch.optim.AdamW(model.parameters())
    optimizer.register_step_pre_hook(lambda *_: optimizer.state["other"].update(log=object()))
    assert train_alone(model, optimizer, tmp_path) == 3
    assert "MEMORY_TOO_SMALL" not in caplog.text


@pytest.mark.asyncio
async def test_the_leader_lists_the_warning(tmp_path, monkeypatch):
    limit_room(monkeypatch, 1)
    model = make_model()
    optimizer = torch.optim.AdamW(model.parameters())
    async with serving(settings=make_settings(num_learners=1)) as fleet:
        options = {"address": fleet.address, "_environ": {"DILOCO_CHECKPOINTS": str(tmp_path)}}
        async with Learner(model, optimizer, learner_id="a", tokens_per_step=1, **options):
            descend(model, optimizer)
            await until(lambda: fleet.engine.warnings.counts["MEMORY_TOO_SMALL"] == 1)
