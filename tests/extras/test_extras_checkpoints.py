"""The learner's own checkpoints, with the trainers, loaders and optimizers of other libraries."""

from __future__ import annotations

from itertools import islice

import pytest
import torch
from accelerate.data_loader import prepare_data_loader
from torch.utils.data import DataLoader, DistributedSampler
from torchdata.stateful_dataloader import StatefulDataLoader

from examples.common import SAMPLES
from learner_client import OptimizerState
from learner_client.integrations import huggingface, lightning
from learner_client.integrations.position import continuing
from tests.extras.trainers import QUIET, Module, hf_trainer, local, pl_trainer
from tests.support.learner.learner_kit import alone, descend, make_model

pytestmark = QUIET


@pytest.mark.parametrize("library", [huggingface, lightning], ids=["huggingface", "lightning"])
def test_a_restarted_trainer_keeps_its_optimizer_state(library, serve, tmp_path, monkeypatch):
    monkeypatch.setenv("DILOCO_CHECKPOINTS", str(tmp_path / "checkpoints"))
    run = serve()
    for num_steps in (3, 6):
        diloco = library.DilocoCallback(address=run.address, learner_id="a")
        if library is huggingface:
            (trainer := hf_trainer(tmp_path, diloco, max_steps=3, save_strategy="no")).train()
            optimizer = trainer.optimizer
        else:
            (trainer := pl_trainer(diloco, max_steps=3)).fit(Module(diloco))
            [optimizer] = trainer.optimizers
        assert {int(x["step"]) for x in optimizer.state.values()} == {num_steps}


@pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")
def test_a_stateful_loader_finishes_its_shuffled_epoch_after_a_restart(tmp_path):
    seen = []
    for seed in (0, 1):
        model = make_model(seed)
        optimizer = torch.optim.AdamW(model.parameters())
        with alone(model, optimizer, checkpoints=tmp_path) as learner:
            for batch in islice(learner.batches(StatefulDataLoader(range(40), 4, shuffle=True)), 5):
                seen += batch.tolist()
                descend(model, optimizer)
    assert sorted(seen) == list(range(40))


@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::SyntaxWarning")
def test_quantized_state_is_restored_and_trains_on(tmp_path):
    from torchao.optim import AdamW8bit

    saved = {}
    for _ in range(2):
        model = torch.nn.Sequential(torch.nn.Embedding(16, 256), torch.nn.Linear(256, 16))
        optimizer = AdamW8bit(model.parameters())
        state = OptimizerState(model, optimizer)
        with (
            torch.compiler.set_stance("force_eager"),
            alone(model, optimizer, checkpoints=tmp_path),
        ):
            torch.testing.assert_close(state.capture(), saved, rtol=0.1, atol=1e-6)
            descend(model, optimizer)
        saved = state.capture()
    assert saved["optimizer.0.weight.step"] == 2
    assert type(optimizer.state[model[0].weight]["exp_avg"]) is not torch.Tensor


def hf_batches(folder, num_steps, **arguments):
    diloco, seen = local(huggingface, 0, checkpoints=folder), []
    trainer = hf_trainer(folder, diloco, max_steps=num_steps, save_strategy="no", **arguments)
    trainer.model.register_forward_pre_hook(
        lambda _, __, batch: seen.append(batch["input_ids"].tolist()), with_kwargs=True
    )
    trainer.train()
    return seen


def pl_batches(folder, num_steps, *, is_fleet_sampler=False, num_workers=0, **arguments):
    diloco, seen = local(lightning, 0, checkpoints=folder), []
    module = Module(diloco)
    module.model.register_forward_pre_hook(lambda _, batch: seen.append(batch[0].tolist()))
    sampler = DistributedSampler(range(48), num_replicas=1, rank=0)
    workers = {"num_workers": num_workers, "persistent_workers": bool(num_workers)}
    loader = DataLoader(SAMPLES, 2, sampler=sampler, **workers)
    original = loader.batch_sampler
    trainer = pl_trainer(diloco, max_steps=num_steps, **arguments)
    trainer.fit(module, None if is_fleet_sampler else loader)
    assert loader.batch_sampler is original
    return seen


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize(
    ("train", "options"),
    [
        (hf_batches, {}),
        (pl_batches, {}),
        (pl_batches, {"num_workers": 1}),
        (pl_batches, {"is_fleet_sampler": True}),
    ],
)
def test_a_restarted_trainer_continues_its_data(train, options, tmp_path, caplog):
    """An epoch has 8 steps, so the restarts fall within the first two and after the second."""
    parts = [x for steps in (3, 10, 3, 2) for x in train(tmp_path / "parts", steps, **options)]
    assert len(parts) == 54
    assert parts == train(tmp_path / "whole", 18, **options)
    assert "cannot skip" not in caplog.text
    assert "FRESH_STATE" not in caplog.text


@pytest.mark.parametrize(
    ("train", "options", "num_warnings"),
    [(hf_batches, {"ignore_data_skip": True}, 0), (pl_batches, {"limit_train_batches": 9}, 1)],
)
def test_a_loader_that_must_not_skip_starts_again(train, options, num_warnings, tmp_path, caplog):
    assert train(tmp_path, 2, **options) == train(tmp_path, 2, **options)
    assert caplog.text.count("cannot skip their data") == num_warnings


@pytest.mark.parametrize("rank", [0, 1])
def test_each_rank_continues_its_share_of_an_uneven_epoch(rank):
    ranks = {"num_processes": 2, "process_index": rank}
    whole, resumed = (
        prepare_data_loader(loader, use_seedable_sampler=True, data_seed=1, **ranks)
        for loader in (DataLoader(range(19), 2, shuffle=True) for _ in range(2))
    )
    expected = [x.tolist() for _ in range(4) for x in whole]
    with continuing(resumed.base_dataloader, 4, batches_per_step=2, batches_per_epoch=5):
        assert resumed.total_batch_size == 4
        assert [x.tolist() for _ in range(2) for x in resumed] == expected[7:17]
