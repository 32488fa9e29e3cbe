"""``ShardedStream`` never takes one mixture of streams for another in silence."""

import zlib

import datasets
import pytest
import torch

from learner_client import Learner
from learner_client.integrations import streams
from learner_client.integrations.streams import contents_of
from tests.support.run_settings import paper_settings


@pytest.fixture
def source(tmp_path):
    def make(name):
        path = tmp_path / f"{name}.txt"
        path.write_text("".join(f"{name} {row}\n" for row in range(10)))
        return datasets.IterableDataset.from_text(str(path), cache_dir=str(tmp_path))

    return make


@pytest.fixture
def mix(source):
    def make(*names, weights=(0.5, 0.5), seed=0):
        return datasets.interleave_datasets(list(map(source, names)), list(weights), seed=seed)

    return make


@pytest.fixture
def train(tmp_path):
    """Restarts a learner on some data, and returns the row at which it has begun."""

    def run(data):
        model = torch.nn.GRUCell(2, 2)
        optimizer = torch.optim.SGD(model.parameters())
        options = {
            "mode": "local",
            "settings": paper_settings(num_learners=1),
            "tokens_per_step": 1,
        }
        with Learner(model, optimizer, checkpoints=tmp_path / "saved", **options) as learner:
            stream = iter(streams.ShardedStream(data, learner, samples_per_step=1))
            seen = []
            for _ in range(3):
                seen.append(next(stream))
                optimizer.step()
        return list(data).index(seen[0])

    return run


def test_each_mixture_has_its_own_position(mix, train, caplog):
    assert [train(mix("web", "code")) for _ in range(2)] == [0, 3]
    assert "DATA_NOT_RESUMED" not in caplog.text
    assert train(mix("web", "math")) == 0
    assert train(mix("web", "code").map(dict)) == 6


@pytest.mark.parametrize("change", [{"weights": (0.7, 0.3)}, {"seed": 1}])
def test_another_mixture_of_the_same_files_continues_with_a_warning(mix, train, change, caplog):
    train(mix("web", "code"))
    assert train(mix("web", "code", **change)) == 3
    assert caplog.text.count("mixed differently") == 1


def test_a_count_without_a_checksum_continues_with_a_warning(mix, train, monkeypatch, caplog):
    with monkeypatch.context() as patched:  # Release 0.6.0 recorded none for a mixture.
        patched.setattr(streams, "contents_of", lambda _: 0)
        train(mix("web", "code"))
    assert train(mix("web", "code")) == 3
    assert "may be that of another mixture" in caplog.text


def test_nested_parts_count_and_a_single_source_keeps_its_released_checksum(source, mix):
    first, second = (
        contents_of(datasets.concatenate_datasets([source("web"), mix("code", name)]))
        for name in ("math", "books")
    )
    assert first != second
    assert contents_of(source("web")) == zlib.crc32(b"web.txt 60\n")


def test_a_part_without_files_asks_for_a_name(source, caplog):
    generated = datasets.IterableDataset.from_generator(lambda: iter([{"text": "a"}]))
    contents_of(datasets.interleave_datasets([source("web"), generated]))
    assert "give each ShardedStream a name" in caplog.text
