"""`ShardedDataset` over an imitation of Ray Data. tests/trainers/test_ray.py has the real one."""

from itertools import islice
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from learner_client import UsageError
from learner_client.data.loaded import JoinResult
from learner_client.data.position import DataPosition
from learner_client.integrations.ray_data import ShardedDataset
from tests.support.learner.learner_kit import alone, descend, make_model

FILES = [[100 * i, 100 * i + length] for i, length in enumerate([7, 0, 3, 12, 1, 9, 5, 4] * 2)]
"""Each is a range of rows."""


def read(file):
    def iter_batches(**_):
        assert options.preserve_order
        rows = np.arange(*file).reshape(-1, 1)
        rows.flags.writeable = False
        return ({"id": block} for block in np.array_split(rows, 3))

    options = SimpleNamespace(preserve_order=False)
    context = SimpleNamespace(execution_options=options)
    return SimpleNamespace(context=context, iter_batches=iter_batches)


def rank(index=0, count=1):
    return SimpleNamespace(
        rank_shard=(index, count),
        shard=index,
        settings=SimpleNamespace(data_mode="leases", num_learners=count),
        record_epochs=lambda _: None,
        _position=DataPosition(),
    )


def first_rows(data):
    return next(iter(data))["id"].flatten().tolist()


def train(folder, num_steps, batch_size=4, files=FILES):
    """Returns the rows of one process."""
    model, rows = make_model(), []
    optimizer = torch.optim.SGD(model.parameters())
    with alone(model, optimizer, checkpoints=folder, automatic="declared") as learner:
        data = ShardedDataset(files, read, learner, batch_size=batch_size)
        for batch in islice(learner.batches(data), num_steps):
            rows += batch["id"].flatten().tolist()
            descend(model, optimizer)
    return rows


@pytest.mark.parametrize(("index", "count"), [(0, 2), (1, 4), (3, 4)])
def test_each_epoch_has_the_rows_of_the_share_once_in_a_new_order(index, count):
    own = [row for file in FILES[index::count] for row in range(*file)]
    rows = first_rows(ShardedDataset(FILES, read, rank(index, count), batch_size=6 * len(own)))
    epochs = np.reshape(rows, (6, -1)).tolist()
    assert [sorted(x) for x in epochs] == [own] * 6
    assert len(set(map(tuple, epochs))) > 1


def test_restarts_continue_at_the_next_row_with_any_batch_size(tmp_path, caplog):
    rows = [row for size in (1, 4, 4, 3, 20, 2) for row in train(tmp_path / "a", 3, size)]
    assert rows == train(tmp_path / "b", 1, batch_size=len(rows))
    assert "DATA_NOT_RESUMED" not in caplog.text


def test_other_files_begin_at_their_first_row_with_a_warning(tmp_path, caplog):
    train(tmp_path / "a", 3)
    assert train(tmp_path / "a", 3, files=FILES[::-1]) == train(
        tmp_path / "b", 3, files=FILES[::-1]
    )
    assert "DATA_NOT_RESUMED" in caplog.text


@pytest.mark.parametrize("checkpoint_after", [None, 2])
def test_a_kill_continues_at_the_record_of_the_leader(checkpoint_after):
    rows, state, encoded = [], None, None
    for local_step in (0, 9, 18):
        learner = rank()
        position = learner._position
        if state is not None:
            position.load_state_dict(state)
        position.join(JoinResult(local_step=local_step))
        if encoded is not None:
            position.load_from_leader(local_step, encoded)
        reader = position.add_reader(ShardedDataset(FILES, read, learner, batch_size=5), None, None)
        reader.begin()
        for step in range(9):
            rows += reader.next_batch()["id"].flatten().tolist()
            position.on_step(local_step + step + 1)
            if step == checkpoint_after:
                state = position.state_dict()
        encoded = position.encoded
    assert rows == first_rows(ShardedDataset(FILES, read, rank(), batch_size=len(rows)))


def test_a_state_spares_the_earlier_files():
    first, opened = ShardedDataset(FILES, read, rank(), batch_size=60), []
    first_rows(first)
    second = ShardedDataset(FILES, lambda x: opened.append(x) or read(x), rank(), batch_size=1)
    second.load_state_dict(first.state_dict())
    assert first_rows(second) == first_rows(first)[:1]
    assert len(opened) <= 3  # The file of the last row, that of the next, and one ahead.


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"batch_size": 0}, "at least 1"),
        ({"files": "folder"}, "a sorted list"),
        ({"files": {"a", "b"}}, "a sorted list"),
        ({"files": [object()]}, "a sorted list"),
        ({"files": []}, "0 files for 1 shards"),
        ({"files": [[0, 0], [5, 5]]}, "give no row"),
        ({"read": list}, "return a ray.data.Dataset"),
    ],
)
def test_a_mistake_gets_its_remedy(changes, message):
    arguments = {"files": FILES, "read": read, "learner": rank(), "batch_size": 2}
    with pytest.raises(UsageError, match=message):
        first_rows(ShardedDataset(**arguments | changes))
