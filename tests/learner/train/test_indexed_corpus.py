"""An indexed corpus is prepared in resumable parts, and trained on where its shards lie."""

import collections
import gzip
import threading
from pathlib import Path

import numpy as np
import pytest
from fsspec.implementations.local import LocalFileSystem

from decoupled_diloco.errors import Reason, UsageError
from learner_client.train.corpus import open_corpus, write_corpus
from learner_client.train.data import ShardedBatches, batch_of, leased_order
from learner_client.train.sources.reading import TokenReader
from learner_client.train.sources.token_shards import BLOCK_TOKENS
from learner_client.train.tokenizer import ByteTokenizer
from learner_client.train.tokens import mixture, parts, workers
from learner_client.train.tokens.index import ShardIndex

SIZE, LENGTH = 600_001, 1000
STORED = Path(__file__).with_name("indexed-corpus")


@pytest.fixture
def shards(tmp_path):
    """Four shards in which token i has the id i, so that a batch shows where it came from."""
    (folder := tmp_path / "in").mkdir()
    for number in range(4):
        np.save(folder / f"{number}.npy", np.arange(SIZE, dtype="<i4") + number * SIZE)
    return folder


@pytest.fixture
def prepare(tmp_path):
    def write(*sources, name="out", cache_mb=100, corpus_format="indexed", **options):
        options |= {"sequence_length": 8, "corpus_format": corpus_format}
        info = write_corpus(list(map(str, sources)), tmp_path / name, ByteTokenizer(), **options)
        return open_corpus(tmp_path / name, info.hash, cache_mb=cache_mb)

    return write


def batches(corpus, shard=0, num_shards=1, batch_size=10, length=LENGTH):
    sizes = {"num_shards": num_shards, "batch_size": batch_size, "sequence_length": length}
    return ShardedBatches(corpus, shard=shard, seed=1, **sizes)


@pytest.mark.parametrize("num_shards", [1, 3])
def test_an_epoch_has_every_token_once_and_none_that_is_held_out(
    shards, prepare, monkeypatch, num_shards
):
    monkeypatch.setattr(mixture, "_GROUP_CHUNKS", 2)
    corpus = prepare(shards)
    assert sum(x.stat().st_size for x in corpus.folder.rglob("*")) < SIZE
    size = corpus.info.num_samples(LENGTH) // num_shards
    wanted = np.delete(np.arange(4 * SIZE), corpus.held_out)[: size * num_shards * LENGTH]
    own = [batches(corpus, shard, num_shards, size) for shard in range(num_shards)]
    first, second = (np.concatenate([x.next_batch()[0] for x in own]) for _ in range(2))
    assert np.array_equal(np.sort(first, None), wanted)
    assert np.array_equal(np.sort(second, None), wanted)
    assert np.mean(first == second) < 0.01


def test_leases_cover_every_window_in_each_epoch(shards, prepare):
    corpus = prepare(shards)
    window_at, windows = leased_order(corpus, LENGTH, 0), range(corpus.info.num_samples(LENGTH))
    first, second = ([window_at(epoch, x) for x in windows] for epoch in range(2))
    assert sorted(first) == sorted(second) == list(windows)
    assert first != second


def test_weights_set_the_share_of_each_source_in_every_batch(shards, prepare):
    corpus = prepare(shards / "0.npy", shards / "[123].npy", data_weights=["7,3"])
    mixed = batches(corpus, 1, 2)
    assert {int((mixed.next_batch()[0][:, 0] < SIZE).sum()) for _ in range(100)} == {7}


@pytest.mark.parametrize("weights", ["1", "1,0", "1,-1", "1,nan", "1,inf", "1,x", "1,1e9"])
def test_unusable_weights_are_refused(prepare, weights):
    with pytest.raises(UsageError, match=r"^CONFIG_INVALID.*data_weights.* 2 sources"):
        prepare("a", "b", data_weights=[weights])


@pytest.mark.parametrize("kind", ["packed", "indexed"])
def test_a_validation_split_serves_as_the_held_out_set(shards, prepare, kind):
    (shards / "2.npy").rename(shards / "val.npy")
    (shards / "3.npy").rename(shards / "test.npy")
    corpus = prepare(shards, held_out_data=[str(shards)], corpus_format=kind)
    assert corpus.info.num_tokens == 2 * SIZE
    assert np.array_equal(corpus.held_out, np.arange(2 * SIZE, 3 * SIZE))


def test_the_hash_does_not_depend_on_where_the_shards_lie(tmp_path, shards, prepare):
    before = prepare(shards).info.hash
    assert prepare(f"file://{shards.rename(tmp_path / 'moved')}", name="b").info.hash == before


def test_a_compressed_shard_is_copied(tmp_path, prepare):
    ids = np.arange(1000, 2000, dtype="<u2")
    (path := tmp_path / "a.bin.gz").write_bytes(gzip.compress(ids.tobytes()))
    corpus = prepare(path)
    path.unlink()
    assert batch_of(corpus, [1], 2)[0].tolist() == [[1002, 1003]]


def test_a_changed_block_is_refused_when_it_is_read(shards, prepare):
    folder = prepare(shards).folder
    np.load(shards / "0.npy", mmap_mode="r+")[BLOCK_TOKENS] += 1
    corpus = open_corpus(folder)
    assert batch_of(corpus, [0], 2)[0].tolist() == [[0, 1]]
    with pytest.raises(UsageError, match=r"block 1 of .*0\.npy has changed") as caught:
        batch_of(corpus, [BLOCK_TOKENS // 2], 2)
    assert caught.value.reason is Reason.DATA_MISMATCH


@pytest.mark.parametrize("name", ["shards.json", "digests.bin", "held_out.bin"])
def test_a_damaged_index_is_refused(shards, prepare, name):
    path = prepare(shards).folder / name
    content = bytearray(path.read_bytes())
    content[12] ^= 2
    path.write_bytes(content)
    with pytest.raises(UsageError) as caught:
        batch_of(open_corpus(path.parent), [0], 2)
    assert caught.value.reason is Reason.DATA_MISMATCH


@pytest.mark.parametrize(("cache_mb", "num_reads"), [(100, 1), (3, 2)])
def test_the_cache_keeps_only_the_blocks_that_fit(
    shards, prepare, monkeypatch, cache_mb, num_reads
):
    corpus, reads, read = prepare(shards, cache_mb=cache_mb), [], ShardIndex.read_block
    monkeypatch.setattr(
        ShardIndex,
        "read_block",
        lambda x, *key: (x is corpus.train.index and reads.append(key)) or read(x, *key),
    )
    for window in [0, 300, 550, 700] * 2:
        batch_of(corpus, [window], LENGTH)
    assert list(collections.Counter(reads).values()) == [num_reads] * 4


def test_the_next_group_is_read_before_it_is_needed(shards, prepare, monkeypatch):
    monkeypatch.setattr(mixture, "_GROUP_CHUNKS", 2)
    sharded = batches(prepare(shards), batch_size=100)
    sharded.next_batch()
    for thread in threading.enumerate():
        if thread.name == "diloco-data":
            thread.join()
    shards.rename(shards.with_name("gone"))
    assert len({int(x) for _ in range(19) for x in sharded.next_batch()[0][:, 0]}) == 1900


def test_training_waits_out_an_outage_and_can_be_stopped_meanwhile(shards, prepare, monkeypatch):
    wanted = batches(prepare(shards, name="local")).next_batch()[0]
    waiting, read = batches(prepare(f"file://{shards}")), LocalFileSystem.cat_file
    has_failed, is_back = threading.Event(), threading.Event()

    def read_unless_down(*arguments, **bounds):
        if not is_back.is_set():
            has_failed.set()
            raise ConnectionRefusedError
        return read(*arguments, **bounds)

    monkeypatch.setattr(LocalFileSystem, "cat_file", read_unless_down)
    assert waiting.next_batch(has_failed.is_set) is None
    is_back.set()
    assert waiting.next_batch()[0].equal(wanted)


@pytest.fixture
def texts(tmp_path, monkeypatch):
    """Four files that each make a part."""
    monkeypatch.setattr(parts, "PART_BYTES", 100)
    monkeypatch.setattr(workers, "usable_cores", lambda: 1)
    (folder := tmp_path / "texts").mkdir()
    for name in "abcd":
        (folder / f"{name}.txt").write_text(name * 200)
    return folder


@pytest.mark.parametrize("kind", ["packed", "indexed"])
def test_preparing_again_reads_only_unfinished_and_changed_files(texts, prepare, monkeypatch, kind):
    (texts / "d.txt").write_bytes(b"\0")
    with pytest.raises(UsageError, match=r"d\.txt"):
        prepare(texts, corpus_format=kind)
    for name in "bd":
        (texts / f"{name}.txt").write_text("new" * 50)
    wanted, seen, read = prepare(texts, name="b", corpus_format=kind), [], TokenReader.read_file
    monkeypatch.setattr(TokenReader, "read_file", lambda x, y: seen.append(y) or read(x, y))
    assert prepare(texts, corpus_format=kind).info == wanted.info
    assert [Path(x.file.name).stem for x in seen] == ["b", "d"]
    assert not list(texts.parent.glob(".*"))


def test_a_stored_corpus_keeps_its_hash_and_its_order():
    corpus = open_corpus(STORED, "f5092ecf78565eef11e1ffb084463a6f06fa6b36a81bdf0ee4d36e06272434b5")
    inputs, _ = batches(corpus, 1, 2, 8, 4).next_batch()
    assert inputs[:, 0].tolist() == [1176, 1052, 2010, 1128, 1184, 1156, 2166, 1172]


def test_the_order_across_chunks_never_changes(shards, prepare):
    assert batches(prepare(shards), 1, 2, 6).windows_at(1000) == [1498, 1531, 2072, 332, 777, 60]
