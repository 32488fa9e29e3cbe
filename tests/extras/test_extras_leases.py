"""On leases, one trainer does what it would do alone, also through restarts and in stages."""

import itertools
from collections import Counter
from dataclasses import replace

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader

from benchmarks.harness.polling import wait_for
from decoupled_diloco.values.data_sources import UNNAMED
from examples.common import ByteModel
from learner_client import Learner
from learner_client.integrations import huggingface, lightning
from learner_client.integrations.loading import FleetBatchSampler
from tests.extras.recipes import HF, LIGHTNING, Killed, Model, batches_of
from tests.extras.trainers import QUIET, Module, hf_trainer, pl_trainer
from tests.support.learner.served_synchronizer import served_with_leases
from tests.support.tiers import for_release

pytestmark = [
    QUIET,
    pytest.mark.filterwarnings("ignore:Checkpoint directory", "ignore:.*fork:DeprecationWarning"),
]

ROWS = [{"input_ids": torch.full((8,), i), "attention_mask": [1] * 8} for i in range(48)]
ALONE = {"num_learners": 1, "sync_interval": 4}
RECIPES = [
    replace(HF, resumes=True),
    replace(LIGHTNING, data="stream"),
    *for_release(
        replace(HF, data="stream", resumes=True),
        replace(HF, workers=1),
        replace(LIGHTNING, interval="epoch", workers=1, resumes=True),
        *(replace(LIGHTNING, data=x) for x in ("by-steps", "two", "reloaded", "limited")),
    ),
]


def connect(recipe, run, name="a", **options):
    return recipe.integration.DilocoCallback(address=run.address, learner_id=name, **options)


def count_samples(rows):
    return Counter(x for *_, samples in rows for x in samples)


@pytest.mark.parametrize("recipe", RECIPES, ids=str)
def test_a_single_site_takes_the_steps_and_rates_of_the_script_alone(recipe, serve, tmp_path):
    rows = batches_of(recipe, tmp_path / "fleet", connect(recipe, serve(**ALONE)))
    plain = batches_of(recipe, tmp_path / "plain")
    assert [x[:3] for x in rows] == [x[:3] for x in plain]
    assert count_samples(rows) == count_samples(plain) or recipe.data == "limited"
    saved = [{x.name for x in (tmp_path / name).iterdir()} for name in ("fleet", "plain")]
    assert saved[0] == saved[1]


@pytest.mark.parametrize("recipe", RECIPES, ids=str)
def test_kills_skip_nothing_and_repeat_at_most_a_sync(recipe, serve, tmp_path, caplog):
    run = serve(**ALONE)
    lives = []
    for kill_at in (3, 8, 12, None, None):

        def before_step(step, kill_at=kill_at):
            if step == kill_at:
                wait_for(lambda: run.row().local_step == step)
                raise Killed

        lives.append(batches_of(recipe, tmp_path / "fleet", connect(recipe, run), before_step))
        run.left()
    assert lives.pop() == []
    rows = list(itertools.chain(*lives))
    plain = batches_of(recipe, tmp_path / "plain")
    missing = count_samples(plain) - count_samples(rows)
    assert len(count_samples(rows)) == 36 if recipe.data == "limited" else not missing
    assert len({x[0] for x in rows}) <= 15 + 3 * ALONE["sync_interval"]
    assert all(rate > 0 for _, _, rate, _ in rows[2:]), "the warm-up does not begin again"
    assert rows[-1][2] <= plain[-1 - 2 * ALONE["sync_interval"]][2]
    assert "TRAINER_LENGTH" not in caplog.text


@pytest.mark.parametrize(
    "case", [(HF, 0), *for_release((HF, 20), (replace(HF, data="stream"), 0))], ids=str
)
def test_a_second_trainer_makes_passes_of_its_own_and_a_latecomer_none(case, serve, tmp_path):
    recipe, first_sample = case
    run = serve(**ALONE)
    stages = recipe, replace(recipe, first=first_sample)

    def script(name):
        model = Model()
        return [batches_of(x, tmp_path / name, connect(x, run, name), model=model) for x in stages]

    for rows, stage in zip(script("a"), stages, strict=True):
        plain = batches_of(stage, tmp_path / "plain")
        assert [x[2] for x in rows] == [x[2] for x in plain]
        assert count_samples(rows) == count_samples(plain)
    assert script("a") == script("b") == [[], []]


def train(run, folder, after_step=lambda _: None, rows=ROWS, **arguments):
    """Returns the samples that a Hugging Face Trainer has trained."""
    seen = []
    with huggingface.DilocoCallback(address=run.address, learner_id="a") as diloco:
        trainer = hf_trainer(folder, diloco, lambda _: after_step(diloco.learner), **arguments)
        trainer.train_dataset = rows
        trainer.model.register_forward_pre_hook(
            lambda _, __, given: seen.extend(given["input_ids"][:, 0].tolist()), with_kwargs=True
        )
        trainer.train()
    return seen


@pytest.mark.parametrize(
    "arguments",
    [
        {"train_sampling_strategy": "group_by_length"},
        {"accelerator_config": {"dispatch_batches": True}},
    ],
    ids=["grouped", "dispatched"],
)
def test_a_higher_limit_goes_on_with_the_untrained_samples(arguments, serve, tmp_path):
    run = serve(**ALONE)
    first = train(run, tmp_path, max_steps=3, **arguments)
    assert len(first) == 3 * 6
    assert sorted(first + train(run, tmp_path, max_steps=8, **arguments)) == list(range(48))


def test_max_steps_ends_an_endless_stream_and_a_higher_limit_continues_it(serve, tmp_path):
    class Endless(IterableDataset):
        def __iter__(self):
            return itertools.cycle(ROWS)

    run = serve(**ALONE)
    assert train(run, tmp_path, rows=Endless(), max_steps=1) == list(range(6))
    assert train(run, tmp_path, rows=Endless(), max_steps=5) == list(range(6, 30))


def test_a_trainer_whose_leases_end_saves_and_stops(serve, tmp_path):
    seen = train(serve(**ALONE), tmp_path, lambda learner: learner._root.drain())
    assert len(set(seen)) == len(seen) == 6 + 2, "and the batch that was read ahead"
    assert (tmp_path / "checkpoint-2").exists()


@pytest.mark.parametrize(("split_data", "num_left"), [(None, 0), (False, 48)])
def test_a_site_reads_what_another_has_trained_only_on_request(split_data, num_left, serve):
    run = serve(**ALONE)
    counts = []
    for name in "ab":
        diloco = lightning.DilocoCallback(
            address=run.address, learner_id=name, split_data=split_data
        )
        module = Module(diloco)
        module.train_dataloader = lambda: DataLoader([row["input_ids"] for row in ROWS], 2)
        pl_trainer(diloco, max_epochs=1).fit(module)
        counts.append(2 * len(module.losses))
    assert counts == [48, num_left]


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
