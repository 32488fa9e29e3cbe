"""Tells the format of a data file by its suffix, and refuses content that contradicts it."""

import re
from enum import StrEnum
from typing import Final

from learner_client.train.sources.streams import (
    DataFile,
    IncompleteFileError,
    encoding_of,
    unreadable,
)
from learner_client.train.sources.token_shards import index_of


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
"""Suffixes that are read from a folder. A file with another suffix is text, if it is named."""

SHARD_SUFFIXES: Final = frozenset(
    {x for x, kind in BY_SUFFIX.items() if kind is not Format.TEXT}
    | {".7z", ".avro", ".br", ".h5", ".lz4", ".mds", ".orc", ".tar", ".tfrecord", ".tgz", ".zip"}
)
"""Suffixes of a dataset's shards, whether or not they can be read."""

_ARCHIVE: Final = re.compile(rb"PK\x03\x04|7z\xbc\xaf|.{257}ustar[ \0]", re.DOTALL)
_TABLE_MAGIC: Final = (b"PAR1\x15", b"ARROW1\0\0")
_CONTROL_CHARACTER: Final = re.compile(rb"[\0-\x08\x0e-\x1a]")


def format_of(file: DataFile, text_field: str) -> Format:
    """Returns the format of a file.

    Raises:
        UsageError: DATA_BINARY if the file begins like something else, such as an archive, a Git
            LFS pointer or a web page; and as `DataFile.open`.
    """
    file_format = BY_SUFFIX.get(file.suffix, Format.TEXT)
    head = file.head()
    if head.startswith(b"version https://git-lfs.github.com/spec/"):
        raise IncompleteFileError(file.name, "it is a Git LFS pointer", "run `git lfs pull`")
    if _ARCHIVE.match(head):
        kind = "an archive, as WebDataset writes them" if file.suffix == ".tar" else "an archive"
        raise unreadable(file.name, f"is {kind}; unpack it, or use a vit preset if it holds images")
    is_page = head.lstrip()[:14].lower().startswith((b"<!doctype html", b"<html"))
    is_data = BY_SUFFIX.get(file.suffix) is not Format.TEXT
    if is_page and is_data and (file.filesystem is not None or file.suffix in BY_SUFFIX):
        raise unreadable(
            file.name, "is a web page; use the URL of the raw file, or end a folder's URL with /"
        )
    text = head.decode(encoding_of(head), errors="replace")
    has_field = rf'\s*\[?\s*\{{(?=\s*")(?:[^\n]*|[^{{}}]*)"{re.escape(text_field)}"\s*:'
    if file_format is Format.TEXT and re.match(rf'{has_field}|\{{"[^\n]*\}}\s*\n\{{"', text):
        raise unreadable(file.name, "holds JSON records; give it the suffix .jsonl")
    if file_format is Format.TOKENS:
        # Token ids contain zero bytes: small ids are the frequent ones.
        is_text = head and not _CONTROL_CHARACTER.search(head) and "\ufffd" not in text[:-1]
        if (is_text and not index_of(file)) or head.startswith(_TABLE_MAGIC):
            remedy = "download it again, or correct its suffix"
            raise IncompleteFileError(file.name, "it does not hold token ids", remedy)
    return file_format
