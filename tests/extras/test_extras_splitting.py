"""With ``split_data`` and fixed shards, the learners' shares cover the data once."""

import datasets
import pytest
import torch
from torch.utils.data import (
    DataLoader,
    DistributedSampler,
    IterableDataset,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from examples.common import SAMPLES
from learner_client import Reason, UsageError
from learner_client.integrations import huggingface, lightning
from learner_client.integrations.splitting import loader_of_share, share_of
from tests.extras.trainers import QUIET, Module, hf_trainer, local, pl_trainer

pytestmark = QUIET

NUMBERS = list(range(10))
ROWS = datasets.Dataset.from_dict({"x": NUMBERS})


class Endless(IterableDataset):
    def __iter__(self):
        return iter(int, 1)


@pytest.mark.parametrize(
    "loader",
    [
        DataLoader(NUMBERS, 2),
        DataLoader(NUMBERS, None),
        DataLoader(NUMBERS, 2, shuffle=True),
        DataLoader(range(20), 2, sampler=SubsetRandomSampler(NUMBERS)),
        DataLoader(NUMBERS, 2, sampler=DistributedSampler(NUMBERS, 1, 0)),
        DataLoader(ROWS, 2, shuffle=True),
    ],
)
def test_shares_have_one_length_and_cover_the_data_without_overlap(loader):
    def numbers(batches) -> list[int]:
        parts = (x["x"] if isinstance(x, dict) else x for x in batches)
        return sorted(torch.hstack([torch.as_tensor(x) for x in parts]).tolist())

    shares = [numbers(loader_of_share(loader, shard, 3)) for shard in range(3)]
    assert shares == [[0, 3, 6, 9], [1, 1, 4, 7], [2, 2, 5, 8]]
    assert numbers(loader) == NUMBERS, "the script's loader is unchanged"


def test_weights_stay_with_their_samples():
    sampler = WeightedRandomSampler([x in (4, 5) for x in NUMBERS], 6)
    loader = DataLoader(NUMBERS, None, sampler=sampler)
    assert [list(loader_of_share(loader, shard, 2)) for shard in (0, 1)] == [[4] * 3, [5] * 3]


@pytest.mark.parametrize("num_files", [1, 3, 5])
def test_a_stream_is_split_whatever_its_number_of_files(num_files):
    stream = ROWS.to_iterable_dataset(num_files)
    shares = [[row["x"] for row in share_of(stream, shard, 3)] for shard in range(3)]
    assert all(shares)
    assert sorted(x for share in shares for x in share) == NUMBERS


@pytest.mark.parametrize(
    "loader",
    [
        DataLoader(Endless()),
        DataLoader(NUMBERS, batch_sampler=[[0, 9]]),
        DataLoader(NUMBERS[:2]),
        iter(NUMBERS),
    ],
)
def test_data_that_cannot_be_split_is_refused(loader):
    with pytest.raises(UsageError, match="DILOCO_SPLIT_DATA=false") as caught:
        loader_of_share(loader, 0, 3)
    assert caught.value.reason is Reason.CONFIG_CONFLICT


def train_hugging_face(diloco, folder, seen: list[int], num_steps: int) -> None:
    # Without a decay, each stage trains this much more.
    length = {"max_steps": -1, "num_train_epochs": num_steps / 4}
    trainer = hf_trainer(folder, diloco, lr_scheduler_type="constant", **length)
    rows = [{"input_ids": [i] * 8, "attention_mask": [1] * 8} for i in range(48)]
    trainer.train_dataset = datasets.Dataset.from_list(rows)
    trainer.model.register_forward_pre_hook(
        lambda _, __, inputs: seen.extend(inputs["input_ids"][:, 0].tolist()), with_kwargs=True
    )
    trainer.train()


def train_lightning(diloco, _, seen: list[int], num_steps: int) -> None:
    module = Module(diloco)
    rows = torch.arange(48).unsqueeze(1).expand(-1, SAMPLES.shape[1])
    module.train_dataloader = lambda: DataLoader(rows, 2)
    module.model.register_forward_pre_hook(lambda _, inputs: seen.extend(inputs[0][:, 0].tolist()))
    pl_trainer(diloco, max_epochs=1, max_steps=num_steps).fit(module)


@pytest.mark.parametrize(
    ("library", "train"), [(huggingface, train_hugging_face), (lightning, train_lightning)]
)
def test_an_epoch_is_one_share_and_continues_after_a_restart(library, train, serve, tmp_path):
    run = serve(num_learners=2, quorum=2, data_mode="shards")
    seen = {"a": [], "b": []}
    for name, stage, num_steps in (("a", 0, 4), ("b", 0, 1), ("b", 1, 3)):
        diloco = library.DilocoCallback(
            address=run.address, learner_id=name, split_data=True, recover="params", stage=stage
        )
        train(diloco, tmp_path, seen[name], num_steps)
        run.left(name)
    assert (sorted(seen["a"]), sorted(seen["b"])) == ([*range(0, 48, 2)], [*range(1, 48, 2)])


def test_hugging_face_refuses_to_split_if_the_callback_came_too_late(tmp_path):
    trainer = hf_trainer(tmp_path, huggingface.TrainerCallback())
    trainer.add_callback(local(huggingface, 1, split_data=True))
    with pytest.raises(UsageError, match="added_to"):
        trainer.train()
