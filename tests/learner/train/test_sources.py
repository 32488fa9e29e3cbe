"""Every format of training data gives the same corpus, and nothing is skipped silently."""

import bz2
import functools
import gzip
import http.server
import io
import json
import lzma
import struct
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
from tests.support.messages import mentions, raises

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


def added(path, **fields):
    return {"add": {"path": path, **fields}}


def commit(version, *actions):
    """Returns one file of a Delta table's log, by its name."""
    return {f"_delta_log/{version:020}.json": "\n".join(map(json.dumps, actions)).encode()}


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
    "indented.json": json.dumps(RECORDS, indent=2).encode(),
    "strings.json": json.dumps(TEXTS).encode(),
    "a.csv": 'id;text\n0;"One, ""quoted""."\n1;"{1}"\n;\n2;{2}\n'.format(*TEXTS).encode(),
    "a.parquet": parquet_of(TABLE, row_group_size=2, compression="zstd"),
    "a.parquet.gz": gzip.compress(parquet_of(TABLE)),
    "file.arrow": arrow_of(ipc.new_file),
    "stream.arrow": arrow_of(ipc.new_stream),
    "plain.txt.gz": gzip.compress(CORPUS[:-2]),
    "windows.txt": CORPUS[:-2].decode().replace("\n", "\r\n").encode("utf-8-sig"),
    "utf16.txt": CORPUS[:-2].decode().encode("utf-16"),
    "utf32.txt": CORPUS[:-2].decode().encode("utf-32"),
}


@pytest.mark.parametrize("name", FORMATS)
def test_every_format_gives_the_same_corpus(folder, read, name):
    assert bytes(read(f"{folder({name: FORMATS[name]})}/{name}")) == CORPUS


@pytest.mark.parametrize("name", ["a.jsonl", "array.json", "indented.json"])
def test_records_may_be_longer_than_the_buffer(folder, read, monkeypatch, name):
    monkeypatch.setattr(records, "_PIECE_CHARACTERS", 7)
    assert bytes(read(f"{folder({name: FORMATS[name]})}/{name}")) == CORPUS


@pytest.mark.parametrize("name", ["a.jsonl", "b.json", "a.parquet"])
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


BYTE_IDS = np.random.RandomState(0).randint(65, size=600).astype(np.uint8)
BROKEN = {
    "cut.jsonl.gz": (gzip.compress(LINES)[:-20], "incomplete"),
    "cut.jsonl.zst": (zstandard.compress(LINES)[:-5], "incomplete"),
    "cut.jsonl.xz": (lzma.compress(LINES)[:-30], "incomplete"),
    "cut.parquet": (parquet_of(TABLE)[:-5], "incomplete"),
    "cut.json": (json.dumps(RECORDS).encode()[:-1], "is not JSON .*line 1 column"),
    "cut.bin": (SHARDS["gpt2.bin"][:-2], "31 tokens where its header says 32"),
    "odd.bin": (SHARDS["nanogpt.bin"][:-1], "ends inside a uint16 id"),
    "quote.csv": (b'text\nfine\n"open\nswallowed\n', "is not CSV at row 2"),
    "hellaswag.bin": (llmc_of(20240522, 1, "<u2"), "benchmark"),
    "labels.npy": (npy_of(np.array([5, -100])), "id -100"),
    "floats.npy": (npy_of(np.ones(9)), "float64"),
    "pointer.parquet": (b"version https://git-lfs.github.com/spec/v1\n", "git lfs pull"),
    "page.jsonl": (b"<!DOCTYPE html><html></html>", "web page"),
    "a.jsonl.lzma": (lzma.compress(LINES, lzma.FORMAT_ALONE), "is not text"),
    "cut.jsonl": (LINES[:-5], "incomplete: line 3 is cut off"),
    "flipped.parquet": (
        parquet_of(TABLE, compression="none", write_page_checksum=True).replace(b"Three", b"Thrxe"),
        "damaged",
    ),
    "padded.bin": (np.array([*IDS, -100], "<i4").tobytes(), "negative token id -100"),
    "bytes.bin": (BYTE_IDS.tobytes(), "8-bit values.*--token-dtype"),
    "header.bin": (b"\x77" * 8 + SHARDS["uint32.bin"] * 9, "unknown header.*--token-dtype"),
    "zeros.bin": (bytes(64), "zeros.*--token-dtype"),
    "denied.bin": (b"<?xml?>\n<Error><Code>AccessDenied</Code></Error>", "not hold token ids"),
    "chat.jsonl": (b'{"messages": [{"role": "user", "content": "Hi"}]}', "chat_template"),
    "lines.txt": (LINES, "suffix .jsonl"),
    "no-suffix": (LINES, "suffix .jsonl"),
    "array.txt": (FORMATS["indented.json"], "suffix .jsonl"),
    "parquet-without-suffix": (parquet_of(TABLE), "suffix of its format"),
    "plain.bin": (CORPUS, "not hold token ids"),
    "table.bin": (parquet_of(TABLE), "not hold token ids"),
    "objects.json": (2 * json.dumps(RECORDS[0], indent=2).encode(), "one object per line"),
    "columns.json": (json.dumps({"text": TEXTS}).encode(), "one record per document"),
    "denied.jsonl": (b"<Error>AccessDenied</Error>\n", "is not JSON"),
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
@pytest.mark.usefixtures("without_garbage_collection")
def test_a_bad_record_is_skipped_and_counted(tmp_path, folder, read, *, line, problem, number):
    path = folder({"a.jsonl": line + b"\n" + LINES if number == 1 else LINES + line + b"\n"})
    assert bytes(read(path)) == CORPUS
    summary = load_summary(tmp_path / "out")
    assert (summary.num_documents, summary.num_bad_records) == (3, 1)
    assert summary.first_bad_record.startswith(f"line {number} of {path}/a.jsonl {problem}")


@pytest.mark.parametrize("value", [b"NaN", b"1e999", b'"a\tb"', b'"\\ud800"', b'"na\xefve"'])
def test_a_record_counts_whatever_its_other_fields_hold(folder, read, value):
    lines = LINES.replace(b'{"', b'{"other": ' + value + b', "')
    assert lines != LINES
    assert bytes(read(folder({"a.jsonl": lines}))) == CORPUS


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
        ("a.parquet data/b.parquet", "README.md LICENSE.txt load.py dataset_info.json logo.png"),
        ("data/train-00.parquet", "data/test-00.parquet validation/00.jsonl"),
        ("00.jsonl", "val.jsonl test.jsonl"),
        ("training/train.jsonl", "training/test.jsonl"),
        ("a.train.txt", "a.valid.txt a.test.txt README.md"),
        ("a.txt the-test-of-time.txt", ""),
        ("test.py train.py", ""),
        ("a.jsonl", "tokenizer/merges.txt SHA256SUMS.txt"),
        ("train.bin", "val.bin prepare.py readme.md meta.pkl urls.txt"),
        ("README.md b.md setup.py sub/c.rst sub/test.txt", ""),
        ("train.bin", "val.bin input.md prepare.py"),
        ("README.md b.md", "train.zip"),
        ("README.md", ""),
    ],
)
def test_a_folder_gives_its_data_and_lists_the_rest(folder, chosen, skipped):
    names = [*chosen.split(), *skipped.split(), ".hidden.txt", ".git/a.txt"]
    path = folder({x: CONTENTS.get(x.rpartition(".")[2], b"words") for x in reversed(names)})
    listing = list_sources([path])
    assert [x.file.name for x in listing.listed_files] == [f"{path}/{x}" for x in chosen.split()]
    assert set(listing.skipped) == {f"{path}/{x}" for x in skipped.split()}


@pytest.mark.parametrize(
    ("files", "says"),
    [
        ({"README.md": CARD}, "README.md: documentation"),
        ({"README.md": b"About.", "a.avro": b"x"}, "a.avro: unknown suffix"),
        ({"README.md": b"About.", "a.json": LINES.replace(b"text", b"body")}, "--text-field"),
        ({"README.md": b"About.", "load.py": b"pass", "train.tar": b"x"}, "most of .*train.tar"),
        ({"a.jsonl": LINES, "b.txt": b"words"}, r"in/\*.jsonl' for JSON; .*in/\*.txt' for text"),
        ({"a.md": b"words", "package.json": b"{}"}, r"in/\*.md' for text"),
        ({"a.jsonl": LINES, "a.jsonl.gz": FORMATS["a.jsonl.gz"]}, "a.jsonl.gz may be a copy"),
        ({"wiki.txt": b"one", "wiki.test.txt": b"two"}, "wiki.test.txt may or may not"),
        ({"notes.md": b"one", "test.jsonl": LINES}, "test.jsonl may or may not"),
        ({"a-000-of-001.jsonl": LINES, "a-000-of-002.jsonl": LINES}, "written twice"),
        ({f"a-000-of-001-{x * 16}.jsonl": LINES for x in "ab"}, "written twice.*remove"),
        ({"a.parquet": b"", "metadata/v1.metadata.json": b"{}"}, "Iceberg.*plain Parquet"),
        ({"a.parquet": b"", **commit(1, added("a.parquet"))}, "lacks commits"),
        (commit(0, added("a.parquet")), "'a.parquet', which is missing"),
        (commit(0, {"add": 1}), "0.json cannot be read"),
        (commit(0, {"sidecar": {"path": "more.parquet"}}), "further files"),
        (
            {"a.parquet": b"", **commit(0, added("a.parquet", deletionVector={"cardinality": 1}))},
            "deleted rows",
        ),
        ({"a.jsonl": LINES, "b.json.gz": BROKEN["cut.jsonl.gz"][0]}, "incomplete"),
        ({"0.jsonl": LINES, "1.jsonl.gz.part": b"x"}, "download has not finished"),
        ({"0.bin": SHARDS["nanogpt.bin"], "1.idx": b"MMIDIDX\0\0"}, "1.idx .* shard .* missing"),
        (
            {"a.parquet": FORMATS["a.parquet"], "b.txt": b"text " * 200},
            r"in/\*.parquet' for Parquet; .*in/\*.txt' for text",
        ),
        ({"ids_0.npy": SHARDS["a.npy"], "mask_0.npy": SHARDS["a.npy"]}, r"in/mask_\*.npy'"),
        ({"0.bin": SHARDS["nanogpt.bin"], "1.bin": b"Not Found"}, "1.bin is damaged"),
        ({"0.bin": SHARDS["nanogpt.bin"], "1.bin": b""}, "1.bin is damaged"),
        ({"0.bin": SHARDS["nanogpt.bin"], "1.bin": SHARDS["uint32.bin"]}, "1.bin .*--token-dtype"),
        ({"a-00000-of-00002.jsonl": LINES}, "a-00001-of-00002 is missing"),
        ({"a-00002-of-00002.jsonl": LINES}, "a-00001-of-00002 is missing"),
        ({"state.json": b'{"_data_files": [{"filename": "a.arrow"}]}'}, "holds no training data"),
        ({"index.json": b'{"chunks": [{"chunk_bytes": 1}]}'}, "LitData"),
        ({"index.json": b'{"shards": [{"column_encodings": []}]}'}, "MDS"),
        ({"0.tar": b"x", "sha256sums.txt": b"abc 0.tar"}, "WebDataset"),
        ({"a.jsonl": b'{"\\u001b[2J": 1}'}, r"fields: \\x1b"),
    ],
)
def test_a_folder_whose_data_cannot_be_read_is_refused(folder, files, says):
    with pytest.raises(UsageError, match=says):
        list_sources([folder(files)])


@pytest.mark.parametrize("root", ["", "table/"])
@pytest.mark.parametrize("kind", ["spark", "delta", "delta with a checkpoint"])
def test_files_that_no_longer_count_are_skipped(folder, kind, root):
    names = ["day=1 2/new.parquet", "kept.parquet", "_temporary/0/attempt_1/old.parquet"]
    first = [added("old.parquet"), added("kept.parquet")]
    log = commit(1, {"remove": {"path": "old.parquet"}}, added("day=1%202/new.parquet"))
    if kind == "delta":
        log |= commit(0, {"commitInfo": {}}, *first)
    else:
        log[f"_delta_log/{0:020}.checkpoint.parquet"] = parquet_of(pyarrow.Table.from_pylist(first))
    files = dict.fromkeys(names, FORMATS["a.parquet"])
    if kind != "spark":
        files |= log | dict.fromkeys(["old.parquet", "uncommitted.parquet"], FORMATS["a.parquet"])
    path = folder({root + name: content for name, content in files.items()})
    listing = list_sources([path])
    assert {x.file.name for x in listing.listed_files} == {f"{path}/{root}{x}" for x in names[:2]}
    assert len(listing.skipped) == len(files) - 2


@pytest.mark.parametrize("scheme", ["", "file://"])
def test_a_pattern_does_not_pass_over_folders_silently(folder, scheme):
    path = scheme + folder({"README.md": CARD, "data/a.jsonl": LINES})
    with pytest.raises(UsageError, match=r"^DATA_MISSING.*/in/\*.*folders"):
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


@pytest.mark.parametrize(
    ("files", "says"),
    [
        ({"a.csv": FORMATS["a.csv"], "b.csv": b"id,body\n1,b"}, "b.csv has no field"),
        ({"a.jsonl": LINES, "stats.json": b'{"error": 1}'}, "stats.json has no field"),
        ({"a.jsonl": LINES, "b.jsonl": b'{"text": null}\n'}, "b.jsonl has no usable record"),
        ({"a.json": json.dumps({"data": RECORDS}).encode()}, r"no field 'text' \(fields: data\)"),
        ({"a.csv": b"sep=;\n" + FORMATS["a.csv"]}, "column names in the first line"),
        ({"a.csv": b"Report;\n;\n" + FORMATS["a.csv"]}, "column names in the first line"),
    ],
)
def test_a_file_without_documents_is_an_error(folder, read, files, says):
    with pytest.raises(UsageError, match=says):
        read(folder(files))


def test_blank_lines_of_a_csv_file_are_passed_over(tmp_path, folder, read):
    assert bytes(read(folder({"a.csv": b"\n" + FORMATS["a.csv"] + b"  \n"}))) == CORPUS
    assert load_summary(tmp_path / "out").num_bad_records == 0


@pytest.mark.parametrize("header", [b"id,kind,body", b",kind,body"])
def test_a_csv_row_is_not_taken_for_the_header(folder, read, header):
    with pytest.raises(UsageError, match="kind, body"):
        read(folder({"a.csv": header + b"\n0,text,one\n1,code,two\n"}) + "/a.csv")


def test_named_files_keep_their_order_and_are_read_once(folder):
    path = folder({"README.md": CARD, "b.txt": b"b", "sub/c.rst": b"c", "d.png": b"d"})
    listing = list_sources([f"{path}/**/*.rst", path, f"{path}/sub/../b.txt", f"{path}/d.png"])
    assert [x.file.name for x in listing.listed_files] == [
        f"{path}/{x}" for x in ("sub/c.rst", "b.txt", "d.png")
    ]
    assert list(listing.skipped) == [f"{path}/README.md"]


DATASET = {
    "README.md": CARD,
    "a.parquet": FORMATS["a.parquet"],
    "b/c.parquet.gz": FORMATS["a.parquet.gz"],
}


def test_memory_urls_are_read_with_progress(tmp_path, read):
    root, seen = f"memory://{tmp_path.name}", []
    filesystem = fsspec.filesystem("memory")
    filesystem.pipe({f"{root}/{name}": content for name, content in DATASET.items()})
    try:
        assert bytes(read(root, on_progress=lambda *x: seen.append(x))) == CORPUS * 2
    finally:
        filesystem.rm(root, recursive=True)
    total = len(DATASET["a.parquet"]) + len(DATASET["b/c.parquet.gz"])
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


def test_an_http_folder_gives_the_index_of_its_local_copy(folder, server, tmp_path, monkeypatch):
    monkeypatch.setattr("learner_client.train.tokens.parts.PART_BYTES", 10)
    monkeypatch.setattr("learner_client.train.tokens.workers.usable_cores", lambda: 1)
    path = folder({"web/a.jsonl": LINES, "web/b.jsonl": 2 * LINES})
    options = {"sequence_length": 2, "corpus_format": "indexed"}
    local = write_corpus([f"{path}/web"], tmp_path / "a", ByteTokenizer(), **options)
    remote = write_corpus([f"{server}/web/"], tmp_path / "b", ByteTokenizer(), **options)
    assert remote.hash == local.hash


def chosen_in(path, source=""):
    return [
        x.file.name.removeprefix(f"{path}/") for x in list_sources([path + source]).listed_files
    ]


@pytest.mark.parametrize("pattern", ["", "/*.arrow"])
def test_the_caches_of_a_loaded_dataset_are_read_only_by_name(folder, pattern):
    caches = ["cache-52b19d039c1e0617.arrow", "cache-7eb9ef06d169b51d_00000_of_00001.arrow"]
    files = ["json-train.arrow", "json-test.arrow", *caches]
    path = folder(dict.fromkeys(files, FORMATS["stream.arrow"]))
    assert chosen_in(path, pattern) == ["json-train.arrow"]
    assert chosen_in(path, "/cache-*") == caches


@pytest.mark.parametrize("pattern", ["", "/t*.jsonl"])
def test_held_out_data_without_a_validation_split_is_refused(folder, read, pattern):
    path = folder(dict.fromkeys(("train.jsonl", "test.jsonl", "unsupervised.jsonl"), LINES))
    with raises(Reason.DATA_EMPTY, "validation", "test.jsonl", kind=UsageError):
        read(path, held_out_data=[path + pattern])


def test_a_test_split_that_a_shell_names_gets_a_warning(folder, read, tmp_path):
    path = folder({"train.jsonl": LINES, "test.jsonl": LINES})
    assert bytes(read(f"{path}/test.jsonl", f"{path}/train.jsonl")) == 2 * CORPUS
    [warning] = load_summary(tmp_path / "out").warnings
    assert f"include {path}/test.jsonl;" in warning


@pytest.mark.parametrize("pattern", ["", "/**/*"])
@pytest.mark.parametrize(
    ("trained", "left_out"),
    [
        ("training_data_train", "training_data_val training_data_test"),
        ("train_large", "validation_matched test_small held_out"),
        ("wiki-train", "val-000-of-001-a09b74b3ef9c3b56"),
        ("c4-train.00000", "c4-validation.00000"),
        ("shard_00 shard_01", "val test/00"),
    ],
)
def test_a_name_is_a_split_only_beside_a_training_split(folder, trained, left_out, pattern):
    path = folder({f"{x}.jsonl": LINES for x in f"{trained} {left_out}".split()})
    assert set(chosen_in(path, pattern)) == {f"{x}.jsonl" for x in trained.split()}


@pytest.mark.parametrize("pattern", ["", "/**/*"])
@pytest.mark.parametrize(
    "names",
    [
        "cooking game-dev physics software-testing",
        "dog-training game-dev test-driven-design",
        "cooking dev physics",
        "react react-testing vue",
        "game-dev train val",
        "cooking/0 game-dev/0",
        "train/a train/game-dev test/a",
        "training_data training_data_validation",
        "train_training_mix val_training_mix",
        "train/training_mix val/training_mix",
        "game-dev-train game-dev-test",
        "dev/train dev/test prod/train",
        "books wiki books.test val_wiki",
    ],
)
def test_the_user_chooses_among_names_that_may_be_splits(folder, names, pattern):
    path = folder({f"{name}.jsonl": LINES for name in names.split()})
    with raises(Reason.CONFIG_CONFLICT, "one by one", kind=UsageError):
        list_sources([path + pattern])
    named = [f"{path}/{name}.jsonl" for name in names.split()]
    assert [listed.file.name for listed in list_sources(named).listed_files] == named


def test_a_suffix_may_name_the_split(folder):
    assert chosen_in(folder({"a.train": b"one", "a.valid": b"two"}), "/a.*") == ["a.train"]


def test_the_validation_split_of_the_same_folder_is_held_out(folder, read, tmp_path):
    path = folder(dict.fromkeys(("train.jsonl", "val.jsonl", "test.jsonl"), LINES))
    read(path, held_out_data=[path])
    assert load_summary(tmp_path / "out").notes == [f"held out {path}/val.jsonl"]


@pytest.mark.parametrize("corpus_format", ["packed", "indexed"])
@pytest.mark.parametrize(
    ("name", "full", "empty", "warns"),
    [
        ("part-{}.jsonl", LINES, b"", True),
        ("part-{}.txt", CORPUS, b"", True),
        ("{}.npy", npy_of(np.array(IDS, "<u2")), npy_of(np.array([], "<u2")), True),
        ("{}.bin", llmc_of(20240520, 1, "<u2"), llmc_of(20240520, 1, "<u2", []), True),
        ("{}/__init__.py", CORPUS, b"", False),
    ],
    ids=["records", "text", "array", "llm.c", "code"],
)
def test_an_empty_shard_gets_a_warning(
    folder, tmp_path, *, name, full, empty, warns, corpus_format
):
    path = folder({name.format(x): empty if x == 1 else full for x in range(3)})
    options = {"sequence_length": 2, "corpus_format": corpus_format}
    write_corpus([path], tmp_path / "out", ByteTokenizer(), **options)
    named = [x.split()[0] for x in load_summary(tmp_path / "out").warnings]
    assert named == [f"{path}/{name.format(1)}"] * warns


def test_a_weighted_source_without_one_sequence_is_refused(folder, read, tmp_path):
    path = folder({"a.jsonl": LINES, "b.txt": b"b"})
    with raises(Reason.DATA_EMPTY, "source 2", "0 sequences", kind=UsageError):
        read(f"{path}/a.jsonl", f"{path}/b.txt", data_weights=[7, 3])
    assert not (tmp_path / "out").exists()


def test_a_saved_dataset_gives_its_shards_without_its_caches(folder):
    state = b'{"_data_files": [{"filename": "data.arrow"}]}'
    files = dict.fromkeys(("data.arrow", "cache-52b19d039c1e0617.arrow"), FORMATS["stream.arrow"])
    files["state.json"] = state
    path = folder({f"{split}/{x}": files[x] for split in ("train", "test") for x in files})
    assert chosen_in(path) == ["train/data.arrow"]
    assert chosen_in(path, "/test") == ["test/data.arrow"]
    assert chosen_in(folder({"train.jsonl": LINES})) == ["train/data.arrow"]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize(
    "configs",
    [
        "[{data_files: [{split: train, path: en/*}, {split: test, path: [de/*]}]}]",
        "[{config_name: de, data_dir: de}, {config_name: en, data_dir: en, default: true}]",
        "[{config_name: fr, data_files: fr/*}, {config_name: en, data_files: ./en/**.jsonl}]",
    ],
)
def test_a_dataset_card_decides_the_files(folder, configs, encoding):
    card = f"---\r\nconfigs: {configs}\r\n---\r\n".encode(encoding)
    path = folder({"README.md": card, "en/a.jsonl": LINES, "de/a.jsonl": LINES})
    assert chosen_in(path) == ["en/a.jsonl"]


@pytest.mark.parametrize(
    ("configs", "says"),
    [
        ("[{config_name: a, data_dir: de}, {config_name: b, data_dir: en}]", r"/en/\*\*' for b"),
        ("[{data_files: [en/*, fr/*]}]", r"fr/\* is damaged or incomplete"),
        ("[{data_files: 3}]", "invalid `configs`"),
    ],
)
def test_a_card_that_does_not_decide_is_refused(folder, configs, says):
    card = f"---\nconfigs: {configs}\n---\n".encode()
    with pytest.raises(UsageError, match=says):
        chosen_in(folder({"README.md": card, "en/a.jsonl": LINES, "de/a.jsonl": LINES}))


def test_a_pattern_takes_a_test_split_only_by_name_and_warns_of_gaps(folder):
    path = folder({"train-000-of-002.jsonl": LINES, "test.jsonl": LINES})
    assert chosen_in(path, "/*.jsonl") == ["train-000-of-002.jsonl"]
    assert chosen_in(path, "/test*") == ["test.jsonl"]
    assert "1 of 2" in list_sources([f"{path}/*.jsonl"]).warnings[0]


MEGATRON_INDEX = struct.pack("<9sQBQQ2i2q", b"MMIDIDX", 1, 1, 2, 0, 100, 500, 0, 100)


@pytest.mark.parametrize("source", ["", "/a.*"])
@pytest.mark.parametrize(
    ("name", "ids", "index"),
    [
        ("a.bin", BYTE_IDS, {"a.idx": MEGATRON_INDEX}),
        ("a.ds", np.array(IDS, "<u4"), {"a.ds.index": struct.pack("<2Q", 8, len(IDS))}),
    ],
)
def test_an_index_decides_the_shard_and_its_length(folder, read, *, source, name, ids, index):
    half = ids[: len(ids) // 2].tobytes()
    path = folder({name: half, "cache/train-shuffle_index.npy": SHARDS["a.npy"], **index})
    with pytest.raises(UsageError, match=f"{name} .* its index says {len(ids)}"):
        read(path + source)
    assert read(folder({name: ids.tobytes()}) + source) == ids.tolist()


def test_token_dtype_settles_an_uncertain_width(folder, read):
    assert read(folder({"a.bin": BYTE_IDS.tobytes()}), token_dtype="uint8") == BYTE_IDS.tolist()


@pytest.mark.parametrize("dtype", ["<u2", "<u4", "<i8"])
@pytest.mark.parametrize("vocab_size", [4, 65, 1000, 65536])
def test_the_width_of_ordinary_ids_is_evident(folder, read, dtype, vocab_size):
    ids = np.random.RandomState(0).randint(vocab_size, size=1000)
    assert read(folder({"a.bin": ids.astype(dtype).tobytes()})) == ids.tolist()


def test_a_long_run_of_zeros_gets_a_warning(tmp_path, folder, read):
    ids = np.random.RandomState(0).randint(50_000, size=600).astype("<u2")
    read(folder({"a.bin": ids.tobytes() + bytes(40_000)}))
    assert mentions(load_summary(tmp_path / "out").warnings[0], "a.bin", "16,384", "zeros")


@pytest.mark.parametrize("name", ["a.jsonl", "a.parquet"])
def test_input_ids_are_read_without_their_padding(folder, read, name):
    row = {"input_ids": [*IDS, 7, 7], "attention_mask": [1] * len(IDS) + [0, 0]}
    table = parquet_of(pyarrow.Table.from_pylist([row]))
    assert (
        read(
            folder({name: json.dumps(row).encode() if "json" in name else table}),
            text_field="input_ids",
        )
        == IDS
    )


@pytest.mark.parametrize("cell", [b'"Go," she said.', b'"""Go,"" she said."'])
def test_tsv_is_read_with_plain_or_doubled_quotes(folder, read, cell):
    path = folder({"a.tsv": b"id\ttext\n0\t" + cell + b"\n"})
    assert bytes(read(path)) == b'"Go," she said.\n\n\n\n'


@pytest.mark.parametrize("fault", ["drop", 503])
def test_a_download_continues_after_a_passing_fault(folder, server, read, monkeypatch, fault):
    text, handler = (
        b"".join(b"%d " % x for x in range(50_000)),
        http.server.SimpleHTTPRequestHandler,
    )
    folder({"a.txt": text})
    plan, serve = [None, fault, fault], handler.do_GET

    def serve_badly(request):
        match plan.pop(0) if plan else None:
            case None:
                serve(request)
            case "drop":
                with request.send_head() as file:
                    request.wfile.write(file.read(200_000))
            case status:
                request.send_error(status)

    monkeypatch.setattr(handler, "do_GET", serve_badly)
    assert bytes(read(f"{server}/a.txt", held_out_fraction=0.01)) == text + b"\n\n"
    assert not plan
