"""The shares of a ``ShardedStream`` are even, and together hold each of its rows once."""

from itertools import islice
from types import SimpleNamespace

import datasets
import pytest
from torch.utils.data import DataLoader

from decoupled_diloco.settings import RunSettings
from learner_client import Learner, UsageError
from learner_client.data.sources import SourceCounts
from learner_client.integrations.loading import ShardedStream

NUM_ROWS = 48


@pytest.fixture
def corpus(tmp_path):
    """Returns a stream of the numbers below `NUM_ROWS`, in files of the given lengths."""

    def make(*lengths):
        rows = iter(range(NUM_ROWS))
        paths = [tmp_path / f"{index}.txt" for index in range(len(lengths))]
        for path, length in zip(paths, lengths, strict=True):
            path.write_text("".join(f"{row:02}\n" for row in islice(rows, length)))
        return datasets.IterableDataset.from_text(list(map(str, paths)), cache_dir=str(tmp_path))

    return make


class Placed(SimpleNamespace):
    rank_shard = Learner.rank_shard


def share(source, shard, rank=0, num_ranks=1, data_mode="leases", **options):
    """Returns the stream of one rank in a run of two learners."""
    learner = Placed(
        settings=RunSettings(num_learners=2, data_mode=data_mode),
        shard=shard,
        _share=(shard + 2 * rank, 2 * num_ranks),
        _position=SimpleNamespace(sources=SourceCounts(pytest.fail)),
    )
    return ShardedStream(source, learner, samples_per_step=1, **options)


def numbers(rows, count):
    return [int(row["text"]) for row in islice(rows, count)]


@pytest.mark.parametrize("lengths", [(12,) * 4, (15, 15, 15, 3), (20, 20, 4, 4), (16,) * 3, (48,)])
@pytest.mark.parametrize("shuffle_buffer", [0, 5])
def test_a_learner_and_an_island_read_each_row_once(corpus, lengths, shuffle_buffer):
    source = corpus(*lengths)
    rows = numbers(share(source, 0, shuffle_buffer=shuffle_buffer), 24)
    for rank in range(2):
        rows += numbers(share(source, 1, rank, 2, shuffle_buffer=shuffle_buffer), 12)
    assert sorted(rows) == list(range(NUM_ROWS))


def test_even_files_are_dealt_whole_and_a_run_on_shards_deals_any(corpus):
    assert numbers(share(corpus(24, 24), 1), 3) == [24, 25, 26]
    assert numbers(share(corpus(46, 2), 1), 3) == [1, 3, 5]
    assert numbers(share(corpus(46, 2), 1, data_mode="shards"), 3) == [46, 47, 46]


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("lengths", [(12,) * 4, (20, 20, 4, 4), (15, 15, 15, 3)])
def test_sites_may_differ_in_their_workers(corpus, lengths):
    source = corpus(*lengths)
    workers = {"num_workers": 2, "multiprocessing_context": "fork"}
    loaders = [DataLoader(share(source, 0), None), DataLoader(share(source, 1), None, **workers)]
    assert sorted(row for each in loaders for row in numbers(each, 24)) == list(range(NUM_ROWS))


@pytest.mark.parametrize(
    "hold_out",
    [
        lambda rows: rows.skip(8).map(dict),
        lambda rows: rows.take(40),
        lambda rows: rows.filter(lambda _, index: index >= 8, with_indices=True),
    ],
)
def test_held_out_rows_stay_out(corpus, hold_out):
    source = hold_out(corpus(12, 12, 12, 12))
    rows = numbers(share(source, 0), 20) + numbers(share(source, 1), 20)
    assert sorted(rows) == numbers(source, None)


def test_a_saved_state_of_shuffled_rows_loses_none(corpus):
    before, after, whole = (share(corpus(48), 0, shuffle_buffer=5) for _ in range(3))
    rows = numbers(before, 30)
    after.load_state_dict(before.state_dict())
    assert rows + numbers(after, 30) == numbers(whole, 60)


def test_a_learner_without_a_shard_gets_the_remedy(corpus):
    with pytest.raises(UsageError, match="more num_learners"):
        next(iter(share(corpus(48), 2)))
