"""Interrupts small scripts in a real run, and keeps its store and the learner's checkpoint.

Each script trains one epoch, in one process or in several. Its functions use only what release
0.5.0 has, so the tests continue the same scripts with today's code.
"""

import contextlib
import json
import shutil
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader

from benchmarks.harness.polling import wait_for
from decoupled_diloco.settings import RunSettings
from diloco_fleet.admin.operator_client import OperatorClient
from examples.common import synchronizer
from learner_client import Learner, wait_for_settings
from learner_client.integrations.loading import FleetBatchSampler, ShardedStream
from synchronizer_server.store.disk import DiskStore
from synchronizer_server.store.positions import Positions
from synchronizer_server.store.stored_settings import stored_settings
from tests.compatibility.versions import pack
from tests.support.learner import published_kit

NUM_SAMPLES = 48
SETTINGS = {"total_global_steps": 0, "num_fragments": 2, "overlap": 1, "sync_interval": 2}
SETTINGS |= {"heartbeat_timeout_s": 120, "push_floor_s": 20}


class Model(nn.Module):
    """Calls ``see`` with the samples of each batch."""

    def __init__(self, see: Callable[[list[int]], None]) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Embedding(NUM_SAMPLES, 2), nn.Linear(2, 2))
        self.see = see

    def forward(self, input_ids):
        self.see(input_ids.flatten().tolist())
        return {"loss": self.layers(input_ids).square().mean()}


def own_loop(model, options, batches_of) -> None:
    optimizer = torch.optim.AdamW(model.parameters())
    with Learner(model, optimizer, tokens_per_step=4, **options) as learner:
        for batch in batches_of(learner):
            optimizer.zero_grad()
            model(batch)["loss"].backward()
            optimizer.step()


def rows():
    import datasets

    table = datasets.Dataset.from_dict({"input_ids": [[x] for x in range(NUM_SAMPLES)]})
    return table.with_format("torch")


def loader(model, options, size) -> None:
    own_loop(model, options, lambda x: x.batches(DataLoader(range(NUM_SAMPLES), size, True)))


def sampler(model, options, size) -> None:
    own_loop(model, options, lambda x: map(torch.tensor, FleetBatchSampler(x, NUM_SAMPLES, size)))


def stream(model, options, size) -> None:
    def batches_of(learner):
        samples = ShardedStream(rows().to_iterable_dataset(3), learner, samples_per_step=size)
        return (torch.as_tensor(x) for x in DataLoader(samples, size, collate_fn=_ids))

    own_loop(model, options, batches_of)


def _ids(samples) -> list[int]:
    return [int(x["input_ids"][0]) for x in samples]


def huggingface(model, options, size) -> None:
    import transformers

    from learner_client.integrations.huggingface import DilocoCallback

    with tempfile.TemporaryDirectory() as output, DilocoCallback(**options) as diloco:
        arguments = transformers.TrainingArguments(
            output,
            per_device_train_batch_size=size,
            num_train_epochs=1,
            save_strategy="no",
            use_cpu=True,
            disable_tqdm=True,
        )
        transformers.Trainer(model, arguments, train_dataset=rows(), callbacks=[diloco]).train()


def lightning(model, options, size) -> None:
    import lightning.pytorch as pl

    from learner_client.integrations.lightning import DilocoCallback

    class Module(pl.LightningModule):
        def training_step(self, batch, batch_idx):
            return self.model(**batch)["loss"]

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters())

    module = Module()
    module.model = model
    quiet = {f"enable_{x}": False for x in ("checkpointing", "progress_bar", "model_summary")}
    with DilocoCallback(**options) as diloco:
        trainer = pl.Trainer(
            accelerator="cpu", callbacks=[diloco], max_epochs=1, logger=False, **quiet
        )
        trainer.fit(module, DataLoader(rows(), size, shuffle=True))


BATCH_SIZES = {
    loader: (4,),
    sampler: (2, 4),
    stream: (2, 4),
    huggingface: (4,),
    lightning: (4,),
}
"""The batch size of each recorded process. After a change, the place is no multiple of the step."""


def train(script, folder: Path, address: str, size: int, before_batch) -> list[int]:
    """Returns the samples of one process. ``before_batch`` gets those so far, and may interrupt."""
    samples = []

    def see(batch):
        before_batch(samples)
        samples.extend(batch)

    torch.manual_seed(0)
    options = {"address": address, "learner_id": "a", "checkpoints": folder / "checkpoints"}
    with contextlib.suppress(KeyboardInterrupt, SystemExit):  # Lightning turns one into the other.
        script(Model(see), options, size)
    return samples


@contextlib.contextmanager
def serving(store: Path) -> Iterator[published_kit.LoopbackLeader]:
    """Serves a recorded store within this process."""
    settings = stored_settings(store) | SETTINGS
    with (
        contextlib.closing(DiskStore(store, RunSettings().run_id)) as opened,
        published_kit.synchronizer(opened, **settings) as fleet,
    ):
        yield fleet


def finish(script, folder: Path, num_left: int) -> list[int]:
    """Continues a recorded script. A trainer must end by itself, and a loop is interrupted."""

    def before_batch(samples):
        if len(samples) >= num_left and script not in (huggingface, lightning):
            raise KeyboardInterrupt

    with serving(folder / "store") as fleet:
        return train(script, folder, fleet.address, BATCH_SIZES[script][-1], before_batch)


def _interrupt(script, folder: Path) -> list[int]:
    """Runs processes of four steps each, and lets every step reach the store."""
    seen = []
    with (
        synchronizer(folder / "store", **SETTINGS) as address,
        OperatorClient(address) as operator,
    ):
        wait_for_settings(address)
        for number, size in enumerate(BATCH_SIZES[script]):

            def before_batch(samples, first=4 * number, size=size):
                step = first + len(samples) // size
                wait_for(lambda: operator.status().learners[0].local_step == step)
                if step == first + 4:
                    wait_for(lambda: operator.status().global_step)
                    raise KeyboardInterrupt

            seen += train(script, folder, address, size, before_batch)
            wait_for(lambda: _stored_position(folder) == 4 * (number + 1))  # noqa: B023
    return seen


def _stored_position(folder: Path) -> int:
    path = folder / "store/group-000/positions.json"
    return Positions.decode(path.read_bytes()).shards[0].local_step if path.exists() else 0


def _work_in(store: Path) -> dict[str, int]:
    with contextlib.closing(DiskStore(store, RunSettings().run_id)) as opened:
        record, _ = opened.load()
    return {
        "trained": record.tokens_processed_by_learner["a"],
        "merged": record.tokens_merged_by_learner["a"],
        "overwritten": record.accounts["a"].overwritten,
        "discarded": record.accounts["a"].discarded,
    }


def record(target: Path) -> None:
    """Writes one archive for each script."""
    target.mkdir(exist_ok=True)
    for script in BATCH_SIZES:
        with tempfile.TemporaryDirectory() as name:
            folder = Path(name)
            readings = {"seen": _interrupt(script, folder), "work": _work_in(folder / "store")}
            (folder / "readings.json").write_text(json.dumps(readings))
            shutil.rmtree(folder / "store/tape", ignore_errors=True)
            (folder / "store/group-000/lock").unlink()
            pack(folder, target / f"{script.__name__}.tar.xz")
