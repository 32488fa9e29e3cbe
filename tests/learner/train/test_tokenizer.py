"""Tokenizers: where they come from, how they separate documents, and the files they save."""

import json
import sys
from pathlib import Path

import huggingface_hub
import numpy as np
import pytest
import tokenizers

from decoupled_diloco.errors import Reason, UsageError
from learner_client.train.corpus import open_corpus, write_corpus
from learner_client.train.tokenizer import ByteTokenizer, HFTokenizer, build_tokenizer
from tests.support.messages import raises

IS_COMPILED = hasattr(tokenizers.Tokenizer, "compile")
"""Whether the library has the interface of its version 1.0."""


def test_bytes_round_trip_and_bad_bytes_become_replacements() -> None:
    tokenizer = build_tokenizer("bytes")
    assert isinstance(tokenizer, ByteTokenizer)
    assert tokenizer.decode(tokenizer.encode("naïve 🦊")) == "naïve 🦊"
    assert tokenizer.decode([0x66, 0xFF, 0x6F]) == "f\ufffdo"


@pytest.fixture
def tokenizer_file(tmp_path: Path) -> Path:
    words = {"[UNK]": 0, "the": 1, "fox": 2, "dog": 400}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel(words, unk_token="[UNK]"))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    path = tmp_path / "tokenizer.json"
    tokenizer.save(str(path))
    return path


def test_hugging_face_tokens_make_a_corpus_that_needs_the_file_no_more(
    tmp_path: Path, tokenizer_file: Path
) -> None:
    text = tmp_path / "fox.txt"
    text.write_text("the fox the dog " * 200)
    tokenizer = build_tokenizer(str(tokenizer_file))
    assert tokenizer.vocab_size == 401
    info = write_corpus([str(text)], tmp_path / "corpus", tokenizer, sequence_length=8)
    tokenizer_file.unlink()
    corpus = open_corpus(tmp_path / "corpus", info.hash)
    assert (info.dtype, info.vocab_size) == ("uint16", 401)
    assert corpus.train[:4].tolist() == [1, 2, 1, 400]
    assert corpus.tokenizer().decode(corpus.train[:4]) == "the fox the dog"


def test_a_corpus_with_another_tokenizer_file_is_refused(
    tmp_path: Path, tokenizer_file: Path
) -> None:
    text = tmp_path / "fox.txt"
    text.write_text("the fox the dog " * 200)
    write_corpus([str(text)], tmp_path / "corpus", HFTokenizer(tokenizer_file), sequence_length=8)
    kept = tmp_path / "corpus" / "tokenizer.json"
    kept.write_text(kept.read_text().replace("fox", "cat"))
    with pytest.raises(UsageError) as caught:
        open_corpus(tmp_path / "corpus").tokenizer()
    assert caught.value.reason == Reason.DATA_MISMATCH


def test_a_bad_tokenizer_setting_names_the_remedy(
    tmp_path: Path, tokenizer_file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    foreign = tmp_path / "foreign.json"
    foreign.write_text('{"hello": 1}')
    for setting, says in [
        ("./no/such", "neither a folder"),
        ("none.json", "'bytes'"),
        (str(foreign), "not a Hugging Face"),
    ]:
        with pytest.raises(UsageError, match=says) as caught:
            build_tokenizer(setting)
        assert caught.value.reason == Reason.CONFIG_INVALID
    monkeypatch.setitem(sys.modules, "tokenizers", None)
    with pytest.raises(UsageError, match="pip install tokenizers") as caught:
        build_tokenizer(str(tokenizer_file))
    assert caught.value.reason == Reason.CONFIG_INVALID


def with_special_tokens(path, *names):
    """Adds tokens from id 3 on to a vocabulary of three words."""
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel({"?": 0, "a": 1, "b": 2}, "?"))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    tokenizer.add_special_tokens(list(names))
    if IS_COMPILED:
        tokenizer.truncation = tokenizers.Truncation(max_length=2)
        tokenizer.padding = tokenizers.Padding(length=8)
    else:
        tokenizer.enable_truncation(2)
        tokenizer.enable_padding(length=8)
    tokenizer.save(str(path))


@pytest.mark.parametrize(
    ("companion", "content", "end"),
    [
        ("other.json", {}, 3),
        ("tokenizer_config.json", {"eos_token": "<stop>"}, 4),
        ("special_tokens_map.json", {"eos_token": {"content": "<stop>"}}, 4),
    ],
)
def test_end_of_text_follows_each_whole_document(tmp_path, companion, content, end):
    with_special_tokens(tmp_path / "tokenizer.json", "<|endoftext|>", "<stop>")
    (tmp_path / companion).write_text(json.dumps(content))
    (tmp_path / "a.jsonl").write_text('{"text": "a b a"}\n{"text": " "}\n{"text": "b"}\n')
    (tmp_path / "b.txt").write_text("b b\n\na")
    np.array([1, 1], "<u2").tofile(tmp_path / "c.bin")
    sources = [str(tmp_path / name) for name in ("a.jsonl", "b.txt", "c.bin")]
    info = write_corpus(
        sources, tmp_path / "out", build_tokenizer(str(tmp_path)), sequence_length=2
    )
    corpus = open_corpus(tmp_path / "out")
    assert [*corpus.train, *corpus.held_out] == [1, 2, 1, end, 2, end, 2, 2, 1, end, 1, 1]
    assert (info.num_documents, corpus.tokenizer().end_of_text) == (4, end)


def test_a_shard_of_another_tokenizer_is_refused(tmp_path, tokenizer_file):
    np.array([1, 401] * 20, "<u2").tofile(tmp_path / "a.bin")
    tokenizer = HFTokenizer(tokenizer_file)
    with raises(Reason.DATA_BINARY, 401, 0, 400, "--tokenizer", kind=UsageError):
        write_corpus([str(tmp_path / "a.bin")], tmp_path / "out", tokenizer, sequence_length=2)


@pytest.mark.parametrize("source", ["org/model", "https://huggingface.co/org/model/tree/main"])
def test_a_name_is_downloaded_from_the_hub(tmp_path, monkeypatch, source):
    with_special_tokens(tmp_path / "tokenizer.json", "</s>")
    (tmp_path / "chat_template.jinja").write_text("{{ messages }}")

    def download(repository, name):
        if repository != "org/model":
            raise OSError("404 Client Error\nmore")
        if not (tmp_path / name).exists():
            raise huggingface_hub.errors.EntryNotFoundError(name)
        return str(tmp_path / name)

    monkeypatch.setattr(huggingface_hub, "hf_hub_download", download)
    (out := tmp_path / "out").mkdir()
    build_tokenizer(source).save(out)
    saved = json.loads((out / "tokenizer_config.json").read_text())
    assert (saved["eos_token"], saved["chat_template"]) == ("</s>", "{{ messages }}")
    with pytest.raises(UsageError, match=r"^CONFIG_INVALID.*org/modle.*\(404 Client Error\)"):
        build_tokenizer("org/modle")


def test_the_files_of_the_byte_tokenizer_give_the_same_ids(tmp_path):
    ByteTokenizer().save(tmp_path)
    saved = tokenizers.Tokenizer.from_file(str(tmp_path / "tokenizer.json"))
    saved = saved.compile() if IS_COMPILED else saved
    text = " " + "".join(map(chr, range(1, 0x900))) + " 🦊 ,\r\n"
    assert saved.encode(text).ids == list(text.encode())
    assert saved.decode(list(text.encode())) == text
    assert saved.get_vocab_size() == 256
    assert isinstance(build_tokenizer(str(tmp_path)), ByteTokenizer)
