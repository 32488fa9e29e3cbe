"""The learner's own checkpoints, with the trainers, loaders and optimizers of other libraries."""

import multiprocessing
from itertools import islice

import pytest
import torch
from accelerate.data_loader import prepare_data_loader
from torch.utils.data import DataLoader, DistributedSampler
from torchdata.stateful_dataloader import StatefulDataLoader

from examples.common import SAMPLES
from learner_client import OptimizerState
from learner_client.integrations import huggingface, lightning
from tests.extras.trainers import QUIET, Module, hf_trainer, local, pl_trainer
from tests.support.learner.learner_kit import alone, descend, make_model

pytestmark = QUIET

CHAINED = {"save_strategy": "no", "lr_scheduler_type": "constant"}
"""Each stage trains ``max_steps`` more. With a decay, the later ones would have a rate of 0."""


@pytest.mark.parametrize("library", [huggingface, lightning], ids=["huggingface", "lightning"])
def test_a_restarted_trainer_keeps_its_optimizer_state(library, serve, tmp_path, monkeypatch):
    monkeypatch.setenv("DILOCO_CHECKPOINTS", str(tmp_path / "checkpoints"))
    run = serve()
    for stage, num_steps in enumerate((3, 6)):
        diloco = library.DilocoCallback(address=run.address, learner_id="a", stage=stage)
        if library is huggingface:
            (trainer := hf_trainer(tmp_path, diloco, max_steps=3, **CHAINED)).train()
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


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("is_persistent", [False, True])
@pytest.mark.parametrize("is_leased", [False, True])
def test_a_loader_s_workers_end_with_lightning_s_fit(is_leased, is_persistent, serve):
    """Workers that are left to the garbage collector stall a later step for 5 s each."""
    before = set(multiprocessing.active_children())
    if is_leased:
        diloco = lightning.DilocoCallback(address=serve().address, learner_id="a")
    else:
        diloco = local(lightning, 0)
    workers = {"persistent_workers": is_persistent, "multiprocessing_context": "fork"}
    trainer = pl_trainer(diloco, max_steps=2)
    trainer.fit(Module(diloco), DataLoader(SAMPLES, 2, num_workers=1, **workers))
    assert set(multiprocessing.active_children()) <= before


def hf_batches(folder, num_steps, stage=0, **arguments):
    diloco, seen = local(huggingface, 0, checkpoints=folder, stage=stage), []
    trainer = hf_trainer(folder, diloco, max_steps=num_steps, **CHAINED, **arguments)
    trainer.model.register_forward_pre_hook(
        lambda _, __, batch: seen.append(batch["input_ids"].tolist()), with_kwargs=True
    )
    trainer.train()
    return seen


def pl_batches(folder, num_steps, stage=0, *, is_fleet_sampler=False, num_workers=0, **arguments):
    diloco, seen = local(lightning, 0, checkpoints=folder, stage=stage), []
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
    parts = []
    for stage, num_steps in enumerate((3, 10, 3, 2)):
        parts += train(tmp_path / "parts", num_steps, stage, **options)
    assert len(parts) == 54
    assert parts == train(tmp_path / "whole", 18, **options)
    assert "DATA_NOT_RESUMED" not in caplog.text
    assert "FRESH_STATE" not in caplog.text


def test_a_loader_that_must_not_skip_starts_again(tmp_path):
    first, second = (hf_batches(tmp_path, 2, stage, ignore_data_skip=True) for stage in range(2))
    assert first == second


@pytest.mark.parametrize("rank", [0, 1])
def test_each_rank_continues_its_share_of_an_uneven_epoch(rank, tmp_path):
    ranks = {"num_processes": 2, "process_index": rank}
    whole, *parts = (
        prepare_data_loader(loader, use_seedable_sampler=True, data_seed=1, **ranks)
        for loader in (DataLoader(range(19), 2, shuffle=True) for _ in range(3))
    )
    seen = []
    for loader in parts:
        model = make_model()
        optimizer = torch.optim.AdamW(model.parameters())
        with alone(model, optimizer, checkpoints=tmp_path) as learner:
            for batch in islice(learner.resume_loader(loader.base_dataloader), 7):
                seen.append(batch.tolist())
                descend(model, optimizer)
    assert seen == [x.tolist() for _ in range(3) for x in whole][:14]
