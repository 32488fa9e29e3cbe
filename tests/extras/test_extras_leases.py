"""A Hugging Face Trainer and a StatefulDataLoader train on exactly the samples that they report."""

from __future__ import annotations

import itertools

import pytest
import torch
from torchdata.stateful_dataloader import StatefulDataLoader

from decoupled_diloco.values.data_sources import UNNAMED
from examples.common import ByteModel
from learner_client import Learner, UsageError
from learner_client.data.order import SampleOrder
from learner_client.integrations.huggingface import DilocoCallback
from learner_client.integrations.loading import FleetBatchSampler
from tests.extras.trainers import hf_trainer
from tests.support.learner.served_synchronizer import served_with_leases

ROWS = [{"input_ids": torch.full((8,), i), "attention_mask": [1] * 8} for i in range(48)]


def train(folder, *, length=48, resume=None, after_step=lambda _: None, **arguments):
    """Returns the samples that the model saw, and the reported position after each step."""
    seen, positions = [], []

    def on_step(_):
        positions.append(diloco.learner.data.progress.places[UNNAMED][1])
        after_step(diloco.learner)

    with (
        served_with_leases(length) as run,
        DilocoCallback(address=run.address, learner_id="a", split_data=True) as diloco,
    ):
        trainer = hf_trainer(folder, diloco, on_step, **arguments)
        trainer.train_dataset = ROWS
        trainer.model.register_forward_pre_hook(
            lambda _, __, given: seen.extend(given["input_ids"][:, 0].tolist()), with_kwargs=True
        )
        trainer.train(resume)
    assert not trainer.args.ignore_data_skip
    return seen, positions


def test_the_trainer_reports_what_it_trained_and_a_resume_skips_no_lease(tmp_path):
    order = SampleOrder(48, epoch=0, seed=0)
    seen, positions = train(tmp_path, max_steps=4, dataloader_num_workers=1)
    assert positions == [6, 12, 16, 22], "an epoch of 8 batches ends with a short step"
    assert seen == [order[i] for i in range(22)]
    assert train(tmp_path, resume=True, max_steps=6) == (seen[:12], [6, 12])


def test_a_trainer_whose_leases_end_within_a_step_saves_and_stops(tmp_path):
    seen, positions = train(
        tmp_path,
        after_step=lambda learner: learner._root.drain(),
        train_sampling_strategy="sequential",
    )
    assert (set(seen), positions) == (set(range(8)), [6, 8])
    assert (tmp_path / "checkpoint-2").exists()


def test_data_that_cannot_be_leased_is_refused_with_the_remedy(tmp_path):
    for arguments, remedy in (
        ({"length": 50}, "data_length = 48"),
        ({"train_sampling_strategy": "group_by_length"}, "LengthGroupedSampler"),
        ({"accelerator_config": {"dispatch_batches": True}}, "dispatch_batches"),
    ):
        with pytest.raises(UsageError, match=remedy):
            train(tmp_path, **arguments)


@pytest.mark.filterwarnings("ignore:.*set_vital")
def test_samples_in_the_workers_of_a_stateful_loader_are_untrained():
    with (
        served_with_leases(48) as run,
        Learner(ByteModel(), address=run.address, learner_id="a") as learner,
    ):
        sampler = FleetBatchSampler(learner, 48, 2)
        loader = StatefulDataLoader(range(48), batch_sampler=sampler, num_workers=1)
        for _ in itertools.islice(learner.batches(loader), 3):
            learner.step(num_tokens=2)
        assert learner.data.progress.places[UNNAMED][1] == 6
