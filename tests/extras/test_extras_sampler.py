"""Both trainers take the manual's loader, with a mixture of documents that are packed into rows."""

import pickle

import lightning.pytorch as pl
import pytest
import torch
import transformers
from accelerate.data_loader import prepare_data_loader
from torch.utils.data import ConcatDataset, DataLoader

from decoupled_diloco.values.data_sources import UNNAMED
from learner_client import UsageError
from learner_client.data.order import SampleOrder
from learner_client.integrations import huggingface, lightning
from learner_client.integrations.loading import FleetBatchSampler
from tests.extras.trainers import QUIET, local
from tests.support.documents import blocks, page
from tests.support.learner.served_synchronizer import served_with_leases
from tests.support.run_settings import paper_settings
from tests.support.tiers import for_release

pytestmark = QUIET

SOURCES = {"web": range(3000), "code": range(3000, 6000)}
WEIGHTS = {"web": 3, "code": 1}
PAD = -1
STEP_SAMPLES = 2 * 64
"""Two accumulated batches."""


def pack(documents):
    """Each document is one token, and five share a row."""
    tokens = torch.nn.functional.pad(torch.tensor(documents), (0, -len(documents) % 5), value=PAD)
    return {"input_ids": tokens.view(-1, 5)}


def loader_for(diloco, **options):
    sampler = FleetBatchSampler(diloco, SOURCES, 64, weights=WEIGHTS, batches_per_step=2)
    data = ConcatDataset(SOURCES.values())
    return DataLoader(data, batch_sampler=sampler, collate_fn=pack, **options)


class Recorder(pl.LightningModule):
    """A model for both trainers."""

    def __init__(self, on_batch=lambda: None):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 2))
        self.seen = []
        self.on_batch = on_batch

    def forward(self, input_ids):
        self.seen += input_ids[input_ids != PAD].tolist()
        self.on_batch()
        return {"loss": self.layers(torch.ones(2)).square().sum()}

    def training_step(self, batch):
        return self(**batch)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())


def hugging_face(diloco, model, folder, max_steps, kind=transformers.Trainer, **options):
    args = transformers.TrainingArguments(
        folder, max_steps=max_steps, gradient_accumulation_steps=2, use_cpu=True, disable_tqdm=True
    )
    return kind(model, args, callbacks=[diloco], **options)


def lightning_trainer(diloco, max_steps, **options):
    return pl.Trainer(
        callbacks=[diloco],
        max_steps=max_steps,
        accumulate_grad_batches=2,
        accelerator="cpu",
        barebones=True,
        **options,
    )


def train(library, diloco, loader, folder, max_steps):
    """Runs the manual's line for a trainer, and returns the documents that it has trained."""
    (block,) = (x for x in blocks(page("integrations")) if "get_train_dataloader" in x)
    model = Recorder()
    with diloco:
        if library is huggingface:
            trainer = hugging_face(diloco, model, folder, max_steps)
            exec(block.splitlines()[-2], {"trainer": trainer, "loader": loader})
            trainer.train(any(folder.glob("checkpoint-*")))
        else:
            names = {"trainer": lightning_trainer(diloco, max_steps), "loader": loader}
            exec(block.splitlines()[-1], names | {"module": model})
    return model.seen


def connect(library, run, **options):
    options |= {"count_tokens": lambda batch: batch["input_ids"].numel(), "automatic": "declared"}
    return library.DilocoCallback(address=run.address, learner_id="a", **options)


def count_trained(diloco):
    """The samples that a learner has reported, if it is the first to lease any."""
    return sum(position for _, position in diloco.learner.data.progress.places.values())


@pytest.fixture
def leasing():
    """A run that leases 500 samples without a name, and starts faster than a real one."""
    with served_with_leases(500) as run:
        yield run


def plain_loader_for(diloco, **options):
    sampler = FleetBatchSampler(diloco, 500, 10)
    return DataLoader(range(500), batch_sampler=sampler, collate_fn=pack, **options)


@pytest.mark.parametrize(
    "case",
    [
        (huggingface, False, 0),
        (lightning, True, 1),
        *for_release((huggingface, True, 1), (lightning, False, 0)),
    ],
)
def test_a_trainer_reports_the_leased_documents_of_its_rows(case, serve, tmp_path):
    library, split_data, num_workers = case
    run = serve(data_mode="leases", num_learners=2, quorum=1, startup_wait_s=0)
    diloco = connect(library, run, split_data=split_data)
    seen = train(library, diloco, loader_for(diloco, num_workers=num_workers), tmp_path, 4)
    assert len(set(seen)) == count_trained(diloco) == 4 * STEP_SAMPLES
    assert sum(x in SOURCES["web"] for x in seen) == pytest.approx(3 * STEP_SAMPLES, abs=2)


@pytest.mark.parametrize("library", [huggingface, lightning])
def test_with_shards_a_restarted_trainer_continues_the_mixture(library, tmp_path):
    def job(name, max_steps):
        diloco = local(library, 0, checkpoints=tmp_path / name / "learner", automatic="declared")
        # Lightning may pickle both for the ranks that it spawns.
        diloco, loader = pickle.loads(pickle.dumps((diloco, loader_for(diloco))))
        return train(library, diloco, loader, tmp_path / name / str(max_steps), max_steps)

    assert job("twice", 2) + job("twice", 5) == job("once", 5)


def test_hugging_face_skips_no_lease_for_its_checkpoint_and_warns_in_a_new_run(tmp_path, caplog):
    def job(max_steps):
        with served_with_leases(500) as run:
            diloco = connect(huggingface, run)
            return train(huggingface, diloco, plain_loader_for(diloco), tmp_path, max_steps)

    first = job(2)
    assert "DATA_NOT_RESUMED" not in caplog.text
    assert job(3) == first[:20]
    assert "DATA_NOT_RESUMED: the Trainer continues at step 2" in caplog.text


def test_hugging_face_stops_with_a_checkpoint_if_the_leases_end_within_a_step(leasing, tmp_path):
    def pack_and_drain(documents):
        if len(documents) > 1:  # Single ones are read to compare the data.
            diloco.learner._root.drain()
        return pack(documents)

    diloco = connect(huggingface, leasing)
    loader = plain_loader_for(diloco)
    loader.collate_fn = pack_and_drain
    seen = train(huggingface, diloco, loader, tmp_path, 10**9)
    assert len(set(seen)) == diloco.learner.data.progress.places[UNNAMED][1] == 10
    assert (tmp_path / "checkpoint-1").exists()


def test_neither_accelerate_nor_split_data_divides_the_samplers_batches_again(tmp_path):
    class Blending(transformers.Trainer):
        def get_train_dataloader(self):
            sampler = FleetBatchSampler(diloco, len(self.train_dataset), 4)
            loader = DataLoader(self.train_dataset, batch_sampler=sampler, collate_fn=pack)
            return prepare_data_loader(loader, num_processes=2, process_index=1)

    run = paper_settings(num_learners=2, total_global_steps=0)
    with huggingface.DilocoCallback(mode="local", settings=run, split_data=True) as diloco:
        model = Recorder()
        hugging_face(diloco, model, tmp_path, 3, Blending, train_dataset=range(48)).train()
    assert sorted(model.seen) == list(range(0, 48, 2))


def test_hugging_face_refuses_to_dispatch_the_batches_of_one_ranks_sampler(tmp_path):
    diloco = local(huggingface, 0)
    loader = prepare_data_loader(loader_for(diloco), put_on_device=True, dispatch_batches=True)
    with pytest.raises(UsageError, match="dispatch_batches=False"):
        train(huggingface, diloco, loader, tmp_path, 1)


@pytest.mark.parametrize("num_workers", [0, *for_release(1)])
def test_lightning_skips_no_leased_batch_at_the_end_of_an_epoch(leasing, num_workers):
    diloco = connect(lightning, leasing)
    loader = plain_loader_for(diloco, num_workers=num_workers)
    lightning_trainer(diloco, 6, limit_train_batches=4).fit(model := Recorder(), loader)
    order = SampleOrder(500, epoch=0, seed=0)
    assert model.seen == [order[i] for i in range(120)]
    assert diloco.learner.data.progress.places[UNNAMED][1] == 120


@pytest.mark.parametrize(("recorded", "expected"), [(None, 4 * 10), (8, 4 * 8)])
def test_lightning_counts_the_leases_of_any_loader_unless_the_script_records_its_samples(
    leasing, recorded, expected
):
    diloco = connect(lightning, leasing)
    model = Recorder(lambda: recorded and diloco.learner.record_samples(recorded))
    lightning_trainer(diloco, 2).fit(model, map(pack, FleetBatchSampler(diloco, 500, 10)))
    assert diloco.learner.data.progress.places[UNNAMED][1] == expected
