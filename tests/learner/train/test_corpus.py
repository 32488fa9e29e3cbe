"""The corpus: writing once, opening with verification."""

import errno
import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from learner_client.train.corpus import CorpusInfo, open_corpus, write_corpus
from learner_client.train.python_docs import python_docs
from learner_client.train.tokenizer import ByteTokenizer

TEXT = "The quick brown fox jumps over the lazy dog.\n" * 100


def write(sources: list[str], destination: Path, **changes: Any) -> CorpusInfo:
    arguments: dict[str, Any] = {"sequence_length": 16, **changes}
    return write_corpus(sources, destination, ByteTokenizer(), **arguments)


@pytest.fixture
def text_file(tmp_path: Path) -> Path:
    path = tmp_path / "fox.txt"
    path.write_text(TEXT, encoding="utf-8")
    return path


def refused(reason: Reason, sources: list[str], destination: Path, **changes: Any) -> str:
    """Expects a refusal that leaves nothing behind; returns its message."""
    before = sorted(destination.parent.iterdir())
    with pytest.raises(UsageError) as caught:
        write(sources, destination, **changes)
    assert caught.value.reason == reason
    assert sorted(destination.parent.iterdir()) == before
    return caught.value.message


def test_every_token_is_either_trained_on_or_held_out(tmp_path: Path, text_file: Path) -> None:
    info = write([str(text_file)], tmp_path / "corpus", held_out_fraction=0.1)
    corpus = open_corpus(tmp_path / "corpus", info.hash)
    whole = np.frombuffer((TEXT + "\n\n").encode(), dtype=np.uint8)
    assert corpus.info == info
    assert info.num_held_out_tokens == round(0.1 * len(whole))
    assert np.array_equal(np.concatenate([corpus.train, corpus.held_out]), whole)
    assert corpus.tokenizer().decode(corpus.train[:9]) == "The quick"


def test_held_out_pieces_are_spread_over_a_long_text(tmp_path: Path) -> None:
    path = tmp_path / "long.txt"
    path.write_bytes(bytes(65 + index // 40_000 for index in range(400_000)))
    info = write([str(path)], tmp_path / "corpus", held_out_fraction=0.1)
    corpus = open_corpus(tmp_path / "corpus")
    assert len(np.unique(corpus.held_out)) >= 9
    assert info.num_tokens + info.num_held_out_tokens == 400_002


def test_hash_depends_on_the_text_and_not_on_its_path(tmp_path: Path, text_file: Path) -> None:
    copy = tmp_path / "elsewhere" / "other.txt"
    copy.parent.mkdir()
    copy.write_text(TEXT, encoding="utf-8")
    first = write([str(text_file)], tmp_path / "a")
    assert write([str(copy)], tmp_path / "b").hash == first.hash
    copy.write_text(TEXT.replace("lazy", "hazy", 1), encoding="utf-8")
    assert write([str(copy)], tmp_path / "c").hash != first.hash
    assert write([str(text_file)], tmp_path / "d", held_out_fraction=0.1).hash != first.hash


def test_default_corpus_is_deterministic_english_of_this_python(tmp_path: Path) -> None:
    root = tmp_path / "lib"
    (root / "pydoc_data").mkdir(parents=True)
    (root / "test").mkdir()
    (root / "pydoc_data" / "topics.py").write_text(
        'topics = {"assert": "The assert statement inserts debugging assertions."}\n'
    )
    docstring = '"""Documentation that is long enough to be of use to a model, \\d."""\n'
    (root / "module.py").write_text(f"raise SystemExit\n\n\ndef f():\n    {docstring}")
    (root / "again.py").write_text(docstring)
    (root / "broken.py").write_text("def f(:\n")
    (root / "test" / "test_module.py").write_text(docstring.replace("model", "test"))
    assert list(python_docs(root)) == [
        "The assert statement inserts debugging assertions.",
        "Documentation that is long enough to be of use to a model, \\d.",
    ]
    with pytest.raises(UsageError, match="--data") as caught:
        next(python_docs(tmp_path / "no-such-library"))
    assert caught.value.reason == Reason.DATA_MISSING


@pytest.mark.release
def test_this_python_carries_a_default_corpus(tmp_path: Path) -> None:
    info = write([], tmp_path / "corpus")
    assert 1_000_000 < info.num_tokens < 5_000_000
    assert info.sources[0].startswith("python-docs")
    corpus = open_corpus(tmp_path / "corpus")
    text = corpus.tokenizer().decode(corpus.train[:200_000])
    assert "\ufffd" not in text[:-4]
    assert text.count("the ") > 1000


def test_bad_sources_are_refused_each_with_its_reason(tmp_path: Path, text_file: Path) -> None:
    binary, latin, empty = (tmp_path / name for name in ("nul.txt", "latin.txt", "empty.txt"))
    binary.write_bytes(b"GIF\0\0\0" + b"x" * 5000)
    latin.write_bytes("naïve ".encode("latin-1") * 1000)
    empty.write_text(" \n\n")
    bare = tmp_path / "bare"
    bare.mkdir()
    (bare / "song.mp3").write_bytes(b"\0")
    out = tmp_path / "corpus"
    assert "no/such" in refused(Reason.DATA_MISSING, ["no/such/file.txt"], out)
    assert "empty" in refused(Reason.DATA_MISSING, [""], out)
    assert "cannot be read" in refused(Reason.DATA_MISSING, ["x" * 5000], out)
    assert "*.nope" in refused(Reason.DATA_MISSING, [f"{tmp_path}/*.nope"], out)
    assert "neither" in refused(Reason.DATA_MISSING, ["/dev/null"], out)
    assert "bare" in refused(Reason.DATA_EMPTY, [str(bare)], out)
    assert "no text" in refused(Reason.DATA_EMPTY, [str(empty)], out)
    assert "nul.txt" in refused(Reason.DATA_BINARY, [str(text_file), str(binary)], out)
    assert "0xef" in refused(Reason.DATA_BINARY, [str(latin)], out)
    message = refused(Reason.DATA_EMPTY, [str(text_file)], out, sequence_length=5000)
    assert "4502 tokens" in message
    assert "5001" in message
    refused(Reason.CONFIG_INVALID, [str(text_file)], out, held_out_fraction=1.0)


def test_a_corpus_is_written_once(tmp_path: Path, text_file: Path) -> None:
    info = write([str(text_file)], tmp_path / "corpus")
    assert "already exists" in refused(
        Reason.CONFIG_CONFLICT, [str(text_file)], tmp_path / "corpus"
    )
    assert open_corpus(tmp_path / "corpus").info == info


def test_a_full_disk_is_reported_and_leaves_no_files(
    tmp_path: Path, text_file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(path: Path) -> None:
        raise OSError(errno.ENOSPC, "No space left on device", str(path))

    monkeypatch.setattr("learner_client.train.corpus.fsync_path", full)
    with pytest.raises(DilocoError, match="no room") as caught:
        write([str(text_file)], tmp_path / "corpus")
    assert caught.value.reason == Reason.DISK_FULL
    assert list(tmp_path.iterdir()) == [text_file]


def test_another_corpus_than_the_run_has_is_refused(tmp_path: Path, text_file: Path) -> None:
    info = write([str(text_file)], tmp_path / "corpus")
    with pytest.raises(UsageError, match=info.hash[:12]) as caught:
        open_corpus(tmp_path / "corpus", "0" * 64)
    assert caught.value.reason == Reason.DATA_MISMATCH


def _flip(folder: Path) -> None:
    content = bytearray((folder / "train.bin").read_bytes())
    content[7] ^= 1
    (folder / "train.bin").write_bytes(content)


def _cut(folder: Path) -> None:
    (folder / "held_out.bin").write_bytes((folder / "held_out.bin").read_bytes()[:-1])


def _edit(folder: Path, **changes: object) -> None:
    values = json.loads((folder / "corpus.json").read_text())
    (folder / "corpus.json").write_text(json.dumps({**values, **changes}))


@pytest.mark.parametrize(
    "damage",
    [
        _flip,
        _cut,
        lambda folder: (folder / "corpus.json").write_text("{}"),
        lambda folder: (folder / "corpus.json").write_text("not json"),
        lambda folder: (folder / "corpus.json").write_bytes(b"\xff\xfe"),
        lambda folder: _edit(folder, dtype="float64"),
        lambda folder: _edit(folder, num_tokens=-1),
        lambda folder: _edit(folder, format_version=99),
        lambda folder: _edit(folder, surprise=1),
        lambda folder: _edit(folder, vocab_size=257),
    ],
)
def test_a_damaged_corpus_is_refused(tmp_path: Path, text_file: Path, damage: Any) -> None:
    folder = tmp_path / "corpus"
    write([str(text_file)], folder)
    damage(folder)
    with pytest.raises(UsageError) as caught:
        open_corpus(folder)
    assert caught.value.reason == Reason.DATA_MISMATCH


@pytest.mark.parametrize("name", ["train.bin", "held_out.bin", "corpus.json"])
def test_a_corpus_with_a_missing_file_is_refused(
    tmp_path: Path, text_file: Path, name: str
) -> None:
    write([str(text_file)], tmp_path / "corpus")
    (tmp_path / "corpus" / name).unlink()
    with pytest.raises(UsageError, match=name) as caught:
        open_corpus(tmp_path / "corpus")
    assert caught.value.reason == Reason.DATA_MISSING
