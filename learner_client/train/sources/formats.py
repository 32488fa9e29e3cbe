"""Recognizes the format of a data file by its first bytes and its suffix."""

from __future__ import annotations

import re
from enum import StrEnum
from typing import Final

from learner_client.train.sources.streams import (
    DataFile,
    IncompleteFileError,
    encoding_of,
    unreadable,
)
from learner_client.train.sources.token_shards import has_header, index_of


class Format(StrEnum):
    """The formats that can be read. The values appear in messages."""

    TEXT = "text"
    JSON = "JSON"
    CSV = "CSV"
    PARQUET = "Parquet"
    ARROW = "Arrow"
    TOKENS = "token ids"


_TEXT_SUFFIXES: Final = ".adoc .htm .html .markdown .md .org .py .rst .tex .text .txt"

BY_SUFFIX: Final = {
    **dict.fromkeys(_TEXT_SUFFIXES.split(), Format.TEXT),
    **dict.fromkeys((".json", ".jsonl", ".ndjson"), Format.JSON),
    **dict.fromkeys((".csv", ".tsv"), Format.CSV),
    **dict.fromkeys((".parquet", ".parq", ".pq"), Format.PARQUET),
    **dict.fromkeys((".arrow", ".feather"), Format.ARROW),
    **dict.fromkeys((".bin", ".ds", ".npy"), Format.TOKENS),
}
"""Suffixes that are read from a folder. A file given by name is read whatever its suffix."""

SHARD_SUFFIXES: Final = frozenset(
    {x for x, kind in BY_SUFFIX.items() if kind is not Format.TEXT}
    | {".7z", ".avro", ".br", ".h5", ".lz4", ".mds", ".orc", ".tar", ".tfrecord", ".tgz", ".zip"}
)
"""Suffixes of a dataset's shards, whether or not they can be read."""

_ERROR_REPLY: Final = re.compile(rb"\s*(<\?xml[^>]*>\s*)?<Error>")
_ARCHIVE: Final = re.compile(rb"PK\x03\x04|7z\xbc\xaf|.{257}ustar[ \0]", re.DOTALL)
_OTHER_COMPRESSIONS: Final = frozenset({".br", ".lz", ".lz4", ".lzma", ".lzo", ".snappy", ".z"})
_JSON_LINES: Final = re.compile(r'\{"[^\n]*\}\s*\n\{"')
_ARROW_STREAM: Final = b"\xff\xff\xff\xff"
_CONTROL_CHARACTER: Final = re.compile(rb"[\0-\x08\x0e-\x1a]")


def format_of(file: DataFile, text_field: str) -> Format:
    """Returns the format of a file.

    Raises:
        UsageError: DATA_BINARY for an archive, a Git LFS pointer or a web page in place of the
            data; and as `DataFile.open`.
    """
    by_suffix = BY_SUFFIX.get(file.suffix, Format.TEXT)
    head = file.head()
    _refuse_substitutes(file, head)
    if head.startswith(b"PAR1\x15"):
        return Format.PARQUET
    if head.startswith(b"ARROW1\0\0"):
        return Format.ARROW
    if has_header(head):
        return Format.TOKENS
    if by_suffix is Format.TOKENS:
        # Token ids contain zero bytes: small ids are the frequent ones.
        is_utf8 = "\ufffd" not in head.decode(errors="replace")[:-1]
        is_binary = not head or _CONTROL_CHARACTER.search(head) or not is_utf8
        if is_binary or index_of(file):
            return Format.TOKENS
    elif by_suffix is not Format.TEXT:
        return by_suffix
    if head.startswith(_ARROW_STREAM):
        return Format.ARROW
    text = head.decode(encoding_of(head), errors="replace")
    has_field = rf'\s*\[?\s*\{{(?=\s*")(?:[^\n]*|[^{{}}]*)"{re.escape(text_field)}"\s*:'
    return Format.JSON if re.match(has_field, text) or _JSON_LINES.match(text) else Format.TEXT


def _refuse_substitutes(file: DataFile, head: bytes) -> None:
    if head.startswith(b"version https://git-lfs.github.com/spec/"):
        raise IncompleteFileError(file.name, "it is a Git LFS pointer", "run `git lfs pull`")
    if file.suffix in _OTHER_COMPRESSIONS and _CONTROL_CHARACTER.search(head):
        raise unreadable(
            file.name, "has an unsupported compression; unpack it, or use gzip, zstd, bzip2 or xz"
        )
    if _ARCHIVE.match(head):
        kind = "an archive, as WebDataset writes them" if file.suffix == ".tar" else "an archive"
        raise unreadable(file.name, f"is {kind}; unpack it, or use a vit preset if it holds images")
    if file.suffix in SHARD_SUFFIXES and _ERROR_REPLY.match(head):
        raise IncompleteFileError(file.name, "it is the error reply of a server")
    is_page = head.lstrip()[:14].lower().startswith((b"<!doctype html", b"<html"))
    is_data = BY_SUFFIX.get(file.suffix) is not Format.TEXT
    if is_page and is_data and (file.filesystem is not None or file.suffix in BY_SUFFIX):
        raise unreadable(
            file.name, "is a web page; use the URL of the raw file, or end a folder's URL with /"
        )
