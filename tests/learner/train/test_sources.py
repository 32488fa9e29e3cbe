"""Every format of training data gives the same corpus, and nothing is skipped silently."""

from __future__ import annotations

import bz2
import functools
import gzip
import http.server
import io
import json
import lzma
import sys
import threading

import fsspec
import numpy as np
import pyarrow
import pytest
import zstandard
from pyarrow import ipc, parquet

from decoupled_diloco.errors import Reason, UsageError
from learner_client.train.corpus import describe_sources, open_corpus, write_corpus
from learner_client.train.sources import records
from learner_client.train.sources.listing import list_sources
from learner_client.train.sources.summary import load_summary
from learner_client.train.tokenizer import ByteTokenizer

TEXTS = ['One, "quoted".', "Zwei\nZeilen: é 🦊", "Three [3] {x}"]
CORPUS = ("\n\n".join(TEXTS) + "\n\n\n\n").encode()
RECORDS = [{"id": number, "text": text} for number, text in enumerate(TEXTS)]
LINES = "".join(json.dumps(x, ensure_ascii=False) + "\n" for x in RECORDS).encode()
TABLE = pyarrow.Table.from_pylist(RECORDS)
IDS = [464, 2068, 7586, 50256, 13, 0, 11, 318] * 4


def parquet_of(table, **options):
    parquet.write_table(table, file := io.BytesIO(), **options)
    return file.getvalue()


def arrow_of(new_writer):
    with new_writer(file := io.BytesIO(), TABLE.schema) as writer:
        writer.write_table(TABLE, max_chunksize=2)
    return file.getvalue()


def npy_of(array):
    np.save(file := io.BytesIO(), array)
    return file.getvalue()


def llmc_of(magic, version, dtype, ids=IDS):
    header = np.array([magic, version, len(ids)] + [0] * 253, "<i4")
    return header.tobytes() + np.array(ids, dtype).tobytes()


@pytest.fixture
def folder(tmp_path):
    """Writes files by name into a folder, and returns its path."""

    def write(files):
        for name, content in files.items():
            path = tmp_path / "in" / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)
        return str(tmp_path / "in")

    return write


@pytest.fixture
def read(tmp_path):
    """Writes the corpus of sources and returns all its tokens."""

    def tokens(*sources, **options):
        write_corpus(sources, tmp_path / "out", ByteTokenizer(), sequence_length=2, **options)
        corpus = open_corpus(tmp_path / "out")
        return [*corpus.train.tolist(), *corpus.held_out.tolist()]

    return tokens


FORMATS = {
    "a.jsonl": LINES,
    "lines.json": LINES,
    "lines.txt": LINES,
    "no-suffix": LINES,
    "UPPER.JSONL": LINES.replace(b'"text"', b'"Text"'),
    "windows.jsonl": b"".join(b"\xef\xbb\xbf" + x + b"\r\n\r\n" for x in LINES.splitlines()),
    "utf16.jsonl": LINES.decode().encode("utf-16"),
    "a.jsonl.gz": gzip.compress(LINES),
    "packed.jsonl": gzip.compress(LINES),
    "unpacked.jsonl.gz": LINES,
    "a.json.bz2": bz2.compress(LINES),
    "a.ndjson.xz": lzma.compress(LINES),
    "frames.jsonl.zst": zstandard.compress(LINES[:50]) + zstandard.compress(LINES[50:]),
    "array.json": json.dumps(RECORDS).encode(),
    "array.txt": json.dumps(RECORDS, indent=2).encode(),
    "indented.json": json.dumps(RECORDS, indent=2).encode(),
    "objects.json": "\n".join(json.dumps(x, indent=2) for x in RECORDS).encode(),
    "strings.json": json.dumps(TEXTS).encode(),
    "wrapped.json": json.dumps({"version": 1, "data": RECORDS}, indent=1).encode(),
    "rows.json": b'{"data": [\n' + b",\n".join(LINES.splitlines()) + b"\n]}",
    "columns.json": json.dumps({"text": dict(enumerate(TEXTS))}).encode(),
    "a.csv": 'id;text\n0;"One, ""quoted""."\n1;"{1}"\n;\n2;{2}\n'.format(*TEXTS).encode(),
    "a.parquet": parquet_of(TABLE, row_group_size=2, compression="zstd"),
    "parquet-without-suffix": parquet_of(TABLE),
    "a.parquet.gz": gzip.compress(parquet_of(TABLE)),
    "file.arrow": arrow_of(ipc.new_file),
    "stream.arrow": arrow_of(ipc.new_stream),
    "plain.txt.gz": gzip.compress(CORPUS[:-2]),
    "plain.bin": CORPUS[:-2],
    "windows.txt": CORPUS[:-2].decode().replace("\n", "\r\n").encode("utf-8-sig"),
    "utf16.txt": CORPUS[:-2].decode().encode("utf-16"),
    "utf32.txt": CORPUS[:-2].decode().encode("utf-32"),
}


@pytest.mark.parametrize("name", FORMATS)
def test_every_format_gives_the_same_corpus(folder, read, name):
    assert bytes(read(f"{folder({name: FORMATS[name]})}/{name}")) == CORPUS


@pytest.mark.parametrize("name", ["a.jsonl", "array.json", "indented.json", "objects.json"])
def test_records_may_be_longer_than_the_buffer(folder, read, monkeypatch, name):
    monkeypatch.setattr(records, "_PIECE_CHARACTERS", 7)
    assert bytes(read(f"{folder({name: FORMATS[name]})}/{name}")) == CORPUS


@pytest.mark.parametrize("name", ["a.jsonl", "json.txt", "a.parquet"])
@pytest.mark.parametrize("field", ["content", "page.body"])
def test_text_field_names_the_column(folder, read, name, field):
    rows = [{"content": x} if field == "content" else {"page": {"body": x}} for x in TEXTS]
    lines = "\n".join(map(json.dumps, rows)).encode()
    path = folder({name: lines if "json" in name else parquet_of(pyarrow.Table.from_pylist(rows))})
    with pytest.raises(UsageError, match=r"fields: (content|page)\).*--text-field"):
        read(path)
    assert bytes(read(path, text_field=field)) == CORPUS


SHARDS = {
    "nanogpt.bin": np.array(IDS, "<u2").tobytes(),
    "uint32.bin": np.array(IDS, "<u4").tobytes(),
    "int64.bin": np.array(IDS, "<i8").tobytes(),
    "gpt2.bin": llmc_of(20240520, 1, "<u2"),
    "llama.bin": llmc_of(20240801, 7, "<u4"),
    "a.npy": npy_of(np.array(IDS, "<u2")),
    "rows.npy": npy_of(np.array(IDS, ">i4").reshape(4, -1)),
    "bare.npy": np.array(IDS, "<u2").tobytes(),
    "a.bin.zst": zstandard.compress(np.array(IDS, "<u2").tobytes()),
}


@pytest.mark.parametrize("name", SHARDS)
def test_token_ids_are_taken_as_they_are(tmp_path, folder, read, name):
    assert read(folder({name: SHARDS[name]})) == IDS
    corpus = open_corpus(tmp_path / "out")
    assert (corpus.info.vocab_size, corpus.info.dtype) == (50257, "uint16")
    assert corpus.tokenizer() is None
    assert "without --tokenizer" in " ".join(describe_sources(corpus.folder, corpus.info))


def test_ids_and_bytes_are_not_mixed(folder, read):
    path = folder({"a.bin": SHARDS["nanogpt.bin"], "b.jsonl": LINES})
    with pytest.raises(UsageError, match="give the --tokenizer"):
        read(f"{path}/*")


BROKEN = {
    "cut.jsonl.gz": (gzip.compress(LINES)[:-20], "incomplete"),
    "cut.jsonl.zst": (zstandard.compress(LINES)[:-5], "incomplete"),
    "cut.jsonl.xz": (lzma.compress(LINES)[:-30], "incomplete"),
    "cut.parquet": (parquet_of(TABLE)[:-5], "incomplete"),
    "cut.json": (json.dumps(RECORDS).encode()[:-1], "is not JSON at record 4"),
    "cut.bin": (SHARDS["gpt2.bin"][:-2], "31 tokens where its header says 32"),
    "odd.bin": (SHARDS["nanogpt.bin"][:-1], "ends inside a uint16 id"),
    "quote.csv": (b'text\nfine\n"open\nswallowed\n', "is not CSV at row 2"),
    "hellaswag.bin": (llmc_of(20240522, 1, "<u2"), "benchmark"),
    "labels.npy": (npy_of(np.array([5, -100])), "id -100"),
    "floats.npy": (npy_of(np.ones(9)), "float64"),
    "pointer.parquet": (b"version https://git-lfs.github.com/spec/v1\n", "git lfs pull"),
    "page.jsonl": (b"<!DOCTYPE html><html></html>", "web page"),
    "a.jsonl.lzma": (lzma.compress(LINES, lzma.FORMAT_ALONE), "unsupported compression"),
    "a.zip": (b"PK\3\4" + LINES, "archive"),
}


@pytest.mark.parametrize("name", BROKEN)
def test_a_broken_file_is_refused_by_name(tmp_path, folder, read, name):
    content, says = BROKEN[name]
    with pytest.raises(UsageError, match=f"{name}.*{says}") as caught:
        read(f"{folder({name: content})}/{name}")
    assert caught.value.reason is Reason.DATA_BINARY
    assert not (tmp_path / "out").exists()


def test_parquet_without_pyarrow_names_the_package(folder, read, monkeypatch):
    path = folder({"a.parquet": FORMATS["a.parquet"]})
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    with pytest.raises(UsageError, match="pip install pyarrow"):
        read(path)


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        (b'{"body": "x"}', "has no field 'text'"),
        (b'{"text": null}', "has null"),
        (b'{"text": 3}', "has a value of type int"),
        (b'{"text": ', "is not JSON"),
        (b"3", "is not a JSON object"),
        (b'{"text": "\\ud800"}', "holds bytes that are not UTF-8"),
        (b'{"text": "na\xefve"}', "holds bytes that are not UTF-8"),
        (b'{"text": "a\\u0000b"}', "holds a NUL"),
        (b'{"text": ' + b"[" * 100_000, "is not JSON"),
    ],
    ids=range(9),
)
@pytest.mark.parametrize("number", [1, 4])
def test_a_bad_record_is_skipped_and_counted(tmp_path, folder, read, *, line, problem, number):
    path = folder({"a.jsonl": line + b"\n" + LINES if number == 1 else LINES + line})
    assert bytes(read(path)) == CORPUS
    summary = load_summary(tmp_path / "out")
    assert (summary.num_documents, summary.num_bad_records) == (3, 1)
    assert summary.first_bad_record.startswith(f"line {number} of {path}/a.jsonl {problem}")


@pytest.mark.parametrize(
    ("num_good", "num_bad", "options", "is_refused"),
    [
        (1, 2, {}, True),
        (20, 10, {}, False),
        (20, 11, {}, True),
        (1980, 20, {}, False),
        (1979, 21, {}, True),
        (1979, 21, {"max_bad_fraction": 0.02}, False),
    ],
)
def test_too_many_bad_records_are_an_error(folder, read, *, num_good, num_bad, options, is_refused):
    table = pyarrow.table({"text": ["good"] * num_good + [None] * num_bad})
    path = folder({"a.parquet": parquet_of(table)})
    if is_refused:
        with pytest.raises(UsageError, match=f": {num_bad} of .* row {num_good + 1} of"):
            read(path, **options)
    else:
        assert bytes(read(path, **options)) == b"good\n\n" * num_good + b"\n\n"


CARD = b"---\nlicense: mit\n---\n" + b"About the data. " * 500
CONTENTS = {"md": CARD[21:], "jsonl": LINES, "parquet": FORMATS["a.parquet"], "json": b'{"a": 1}'}
CONTENTS |= {"bin": SHARDS["nanogpt.bin"], "npy": BROKEN["floats.npy"][0], "py": b"pass\n" * 900}


@pytest.mark.parametrize(
    ("chosen", "skipped"),
    [
        ("a.jsonl data/b.parquet", "README.md LICENSE.txt load.py dataset_info.json logo.png"),
        ("data/train-00.parquet", "data/test-00.parquet validation/00.jsonl"),
        ("test.jsonl", ""),
        ("train.bin", "val.bin prepare.py readme.md meta.pkl urls.txt"),
        ("README.md b.md setup.py sub/c.rst sub/test.txt", "package.json a.bin a.npy"),
        ("train.bin", "val.bin input.md prepare.py"),
        ("README.md b.md", "train.zip"),
        ("a.jsonl b.txt", ""),
        ("README.md", ""),
    ],
)
def test_a_folder_gives_its_data_and_lists_the_rest(folder, chosen, skipped):
    names = [*chosen.split(), *skipped.split(), ".hidden.txt", ".git/a.txt"]
    path = folder({x: CONTENTS.get(x.rpartition(".")[2], b"words") for x in reversed(names)})
    listing = list_sources([path])
    assert [file.name for file, _ in listing.files] == [f"{path}/{x}" for x in chosen.split()]
    assert set(listing.skipped) == {f"{path}/{x}" for x in skipped.split()}


@pytest.mark.parametrize(
    ("files", "says"),
    [
        ({"README.md": CARD}, "README.md: documentation"),
        ({"README.md": b"About.", "a.avro": b"x"}, "a.avro: unknown suffix"),
        ({"README.md": b"About.", "a.json": LINES.replace(b"text", b"body")}, "--text-field"),
        ({"README.md": b"About.", "load.py": b"pass", "train.tar": b"x"}, "most of .*train.tar"),
        ({"README.md": CARD, "urls.txt": b"a", "a.csv": b"id,body\n1,b"}, "most of .*--text-field"),
        ({"a.jsonl": LINES, "b.json.gz": BROKEN["cut.jsonl.gz"][0]}, "incomplete"),
    ],
)
def test_a_folder_whose_data_cannot_be_read_is_refused(folder, files, says):
    with pytest.raises(UsageError, match=says):
        list_sources([folder(files)])


@pytest.mark.parametrize("scheme", ["", "file://"])
def test_a_pattern_does_not_pass_over_folders_silently(folder, scheme):
    path = scheme + folder({"README.md": CARD, "data/a.jsonl": LINES})
    with pytest.raises(UsageError, match="matches folders but no data file"):
        list_sources([f"{path}/*"])
    folder({"b.jsonl": LINES})
    assert list(list_sources([f"{path}/*"]).skipped) == [f"{path}/data"]
    assert not list_sources([f"{path}/**/*"]).skipped


@pytest.mark.parametrize("pattern", ["", "/*"])
def test_a_broken_link_is_listed_and_one_to_a_shard_is_refused(tmp_path, folder, pattern):
    path = folder({"a.jsonl": LINES})
    (tmp_path / "in/b.txt").symlink_to("gone")
    assert list_sources([path + pattern]).skipped == {f"{path}/b.txt": "a broken link"}
    (tmp_path / "in/c.parquet").symlink_to("gone")
    with pytest.raises(UsageError, match=r"c\.parquet .* broken link"):
        list_sources([path + pattern])


@pytest.mark.parametrize("above", [b"sep=;\n", b"Report;\n;\n", b"# Exported: May 1, 2020\n\n"])
def test_lines_above_a_csv_header_are_passed_over(tmp_path, folder, read, above):
    assert bytes(read(folder({"a.csv": above + FORMATS["a.csv"] + b"  \n"}))) == CORPUS
    assert load_summary(tmp_path / "out").num_bad_records == 0


@pytest.mark.parametrize("header", [b"id,kind,body", b",kind,body"])
def test_a_csv_row_is_not_taken_for_the_header(folder, read, header):
    with pytest.raises(UsageError, match="kind, body"):
        read(folder({"a.csv": header + b"\n0,text,one\n1,code,two\n"}) + "/a.csv")


def test_named_files_keep_their_order_and_are_read_once(folder):
    path = folder({"README.md": CARD, "b.txt": b"b", "sub/c.rst": b"c", "d.png": b"d"})
    listing = list_sources([f"{path}/**/*.rst", path, f"{path}/sub/../b.txt", f"{path}/d.png"])
    assert [x.name for x, _ in listing.files] == [
        f"{path}/{x}" for x in ("sub/c.rst", "b.txt", "d.png")
    ]
    assert list(listing.skipped) == [f"{path}/README.md"]


DATASET = {
    "README.md": CARD,
    "a.parquet": FORMATS["a.parquet"],
    "b/c.json.gz": gzip.compress(LINES),
}


def test_memory_urls_are_read_with_progress(tmp_path, read):
    root, seen = f"memory://{tmp_path.name}", []
    filesystem = fsspec.filesystem("memory")
    filesystem.pipe({f"{root}/{name}": content for name, content in DATASET.items()})
    try:
        assert bytes(read(root, on_progress=lambda *x: seen.append(x))) == CORPUS * 2
    finally:
        filesystem.rm(root, recursive=True)
    total = len(DATASET["a.parquet"]) + len(DATASET["b/c.json.gz"])
    assert seen == sorted(seen)
    assert seen[0][0] < total
    assert seen[-1] == (total, total)


@pytest.fixture
def server(folder):
    """Serves the dataset on loopback, without range requests."""
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=folder(DATASET))
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as running:
        threading.Thread(target=running.serve_forever, args=(0.01,)).start()
        yield f"http://127.0.0.1:{running.server_port}"
        running.shutdown()


@pytest.mark.parametrize(("path", "copies"), [("a.parquet?key=secret", 1), ("b/*.gz", 1), ("", 2)])
def test_http_urls_are_read_and_stored_without_their_query(tmp_path, server, read, path, copies):
    assert bytes(read(f"{server}/{path}")) == CORPUS * copies
    assert not any("secret" in x.read_text() for x in (tmp_path / "out").glob("*.json"))


@pytest.mark.parametrize(
    ("url", "says"),
    [("{}/none.txt", "404"), ("{}/b", "web page"), ("unheard-of://a", "Protocol not known")],
)
def test_a_bad_url_is_refused(server, read, url, says):
    with pytest.raises(UsageError, match=says):
        read(url.format(server))
