"""Reads the text of a file: plain text in pieces, and JSON, CSV, Parquet and Arrow by record."""

import array
import csv
import io
import itertools
import json
from collections.abc import Collection, Generator, Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass
from typing import IO, Any, Final

import msgspec
import numpy as np

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.text import printable
from learner_client.errors import import_extra
from learner_client.train.sources.formats import Format
from learner_client.train.sources.streams import (
    DataFile,
    IncompleteFileError,
    OnBytes,
    encoding_of,
    unreadable,
)
from learner_client.train.sources.token_shards import Ids

_PIECE_CHARACTERS: Final = 1 << 20
_MAX_CELL_CHARACTERS: Final = 1 << 30
_BATCH_ROWS: Final = 256
_MAX_RECORDS_WITHOUT_FIELD: Final = 1000
_IDS_FIELD: Final = "input_ids"
_MASK_FIELD: Final = "attention_mask"
_CHAT_FIELDS: Final = frozenset({"messages", "conversation", "conversations"})
_DECODER: Final = json.JSONDecoder(strict=False)

_Rows = Generator[tuple[str, Any]]
"""The position of each record, such as ``line 3``, and the record or a `BadRecord`."""


@dataclass(frozen=True, slots=True)
class BadRecord:
    """A record without usable text. `read_records` begins the ``problem`` with its position."""

    problem: str


def read_plain(file: DataFile, on_bytes: OnBytes | None = None) -> Iterator[str]:
    r"""Yields a text file in pieces of a million characters. Line ends become ``\n``.

    Raises:
        UsageError: DATA_BINARY for NUL bytes or an unknown encoding; and as `DataFile.open`.
    """
    remedy = "give it the suffix of its format, convert it to UTF-8, or leave it out"
    with file.open(on_bytes) as stream, _decoded(stream, errors="strict") as text:
        try:
            while piece := text.read(_PIECE_CHARACTERS):
                if "\0" in piece:
                    raise unreadable(file.name, f"is not text: it holds NUL bytes; {remedy}")
                yield piece
        except UnicodeDecodeError as error:
            why = f"byte 0x{error.object[error.start]:02x} is not {error.encoding.upper()}"
            raise unreadable(file.name, f"is not text: {why}; {remedy}") from error


def read_records(
    file: DataFile, file_format: Format, text_field: str, on_bytes: OnBytes | None = None
) -> Generator[str | Ids | BadRecord]:
    """Yields the text of each record, or its token ids without padding.

    The format is JSON, CSV, Parquet or Arrow. Dots in ``text_field`` lead into nested records.

    Raises:
        UsageError: DATA_EMPTY if the records lack the field, DATA_BINARY if the file is damaged
            beyond single records, CONFIG_INVALID without pyarrow; and as `DataFile.open`.
    """
    is_table = file_format in {Format.PARQUET, Format.ARROW}
    read = {Format.JSON: _json_rows, Format.CSV: _csv_rows}.get(file_format, _table_rows)
    fields: dict[str, None] = {}
    first_problem = ""
    has_text = False
    with (
        file.open(on_bytes, seekable=is_table) as stream,
        closing(read(file, stream, text_field)) as rows,
    ):
        for count, (position, record) in enumerate(rows):
            value = _content_of(record, text_field)
            if not isinstance(value, BadRecord):
                has_text = True
                yield value
                continue
            if not has_text:
                first_problem = first_problem or f"{position} {value.problem}"
                fields |= dict.fromkeys(record if isinstance(record, dict) else ())
                if count >= _MAX_RECORDS_WITHOUT_FIELD and _lacks(text_field, fields):
                    break
            yield BadRecord(f"{position} of {file.name} {value.problem}")
    # Such a file is a wrong one, whose few lines the bound on bad records would let pass.
    if first_problem and not has_text:
        if _lacks(text_field, fields) or _CHAT_FIELDS.intersection(fields):
            raise _no_field(file, text_field, fields)
        raise unreadable(
            file.name, f"has no usable record: {first_problem}; write one record per document"
        )


def holds_ids(file: DataFile, file_format: Format, text_field: str) -> bool | None:
    """Whether the first good record has token ids; None without any. Raises like `read_records`."""
    with closing(read_records(file, file_format, text_field)) as records:
        good = (record for record in records if not isinstance(record, BadRecord))
        return next((not isinstance(record, str) for record in good), None)


def _content_of(record: object, text_field: str) -> str | Ids | BadRecord:
    match record:
        case BadRecord():
            return record
        case str():
            return _checked(record)
        case dict():
            return _field_of(record, text_field)
    return BadRecord("is not a JSON object")


def _field_of(record: dict[str, Any], text_field: str) -> str | Ids | BadRecord:
    value: Any = record
    for name in _path_to(text_field, record):
        if not isinstance(value, dict) or name not in value:
            return BadRecord(f"has no field '{text_field}'")
        value = value[name]
    if isinstance(value, str):
        return _checked(value)
    if not (isinstance(value, list) and value and type(value[0]) is int):
        found = "null" if value is None else f"a value of type {type(value).__name__}"
        return BadRecord(f"has {found} in field '{text_field}'")
    if isinstance(mask := record.get(_MASK_FIELD), list) and len(mask) == len(value):
        value = list(itertools.compress(value, mask))
    try:
        return np.frombuffer(array.array("q", value), np.int64)
    except TypeError, OverflowError:
        return BadRecord("has a value that is not a token id")


def _checked(text: str) -> str | BadRecord:
    if "\0" in text:
        return BadRecord("holds a NUL character")
    try:
        text.encode()
    except UnicodeEncodeError:
        return BadRecord("holds bytes that are not UTF-8, or half a surrogate pair")
    return text


def _path_to(text_field: str, names: Iterable[str]) -> list[str]:
    """Finds a field by its exact name, or ignoring case and spaces, or as a dotted path."""
    if text_field in names:
        return [text_field]
    similar = [name for name in names if name.strip().lower() == text_field.strip().lower()]
    return similar[:1] or text_field.split(".")


def _lacks(text_field: str, names: Collection[str]) -> bool:
    return bool(names) and _path_to(text_field, names)[0] not in names


def _no_field(file: DataFile, text_field: str, fields: Iterable[str], hint: str = "") -> UsageError:
    if _CHAT_FIELDS.intersection(fields):
        return unreadable(
            file.name,
            "holds chat records; render them into a text field with the tokenizer's "
            "apply_chat_template, or name a field of plain text with --text-field",
        )
    listed = printable(", ".join(itertools.islice(fields, 20))[:400])
    return UsageError(
        Reason.DATA_EMPTY,
        f"data file {file.name} has no field '{text_field}' (fields: {listed}); {hint}name the "
        "field that holds the text with --text-field, or leave the file out with a pattern",
    )


def _decoded(stream: Any, *, errors: str = "surrogateescape") -> io.TextIOWrapper:  # noqa: ANN401
    """Decodes by the byte-order mark. By default, an invalid byte spoils only its own record."""
    encoding = encoding_of(stream.peek(4))
    return io.TextIOWrapper(stream, encoding, errors if encoding == "utf-8-sig" else "replace")


def _json_rows(file: DataFile, stream: IO[bytes], _text_field: str) -> _Rows:
    """Reads JSON lines, which many datasets call ``.json``, or an array of records."""
    try:
        with _decoded(stream) as text:
            head = text.read(_PIECE_CHARACTERS) + text.readline()
            if _is_json_lines(head):
                yield from _json_lines(file, itertools.chain(io.StringIO(head), text))
                return
            document = _DECODER.decode(head + text.read())
    except (json.JSONDecodeError, RecursionError, MemoryError) as error:
        why = "is too large" if isinstance(error, MemoryError) else f"is not JSON ({error})"
        raise unreadable(file.name, f"{why}; write one object per line") from error
    for number, record in enumerate(document if isinstance(document, list) else [document], 1):
        yield f"record {number}", record


def _is_json_lines(head: str) -> bool:
    lines = head.lstrip().split("\n", 8)[:8]
    # One of the first lines may be a bad record. Indented JSON has no whole object at the margin.
    endings = {x.rstrip()[-1] for x in lines if x.startswith("{") and "}" in x.rstrip()[-2:]}
    return not lines[0].startswith("[") and (len(lines) == 1 or endings == {"}"})


def _json_lines(file: DataFile, lines: Iterable[str]) -> _Rows:
    for number, line in enumerate(lines, 1):
        # Concatenated files leave byte-order marks at the start of a line.
        if content := line.lstrip("\ufeff").strip():
            try:
                record = _decode_line(content)
            except (ValueError, RecursionError) as error:
                if content[0] in "{\0" and not line.endswith("\n"):
                    raise IncompleteFileError(file.name, f"line {number} is cut off") from error
                record = BadRecord(f"is not JSON ({getattr(error, 'msg', error)})")
            yield f"line {number}", record


def _decode_line(line: str) -> object:
    """Tries msgspec, which is much faster than ``json``, but refuses some of what that accepts."""
    try:
        return msgspec.json.decode(line)
    except ValueError, msgspec.DecodeError:
        return _DECODER.decode(line)


def _has_plain_quotes(file: DataFile) -> bool:
    """Whether a TSV file has quotes as ordinary characters. Some writers quote cells as in CSV."""
    with file.open() as stream, _decoded(stream) as text:
        lines, copies = itertools.tee(text)
        reader = csv.reader(lines, delimiter="\t", strict=True)
        num_seen = 0
        try:
            for row in reader:
                written = "".join(itertools.islice(copies, reader.line_num - num_seen))
                num_seen = reader.line_num
                if any('"' in cell and cell not in written for cell in row):
                    return False  # The writer doubles quotes.
        except csv.Error:
            return True
    return False


def _csv_rows(file: DataFile, stream: IO[bytes], text_field: str) -> _Rows:
    csv.field_size_limit(_MAX_CELL_CHARACTERS)
    with _decoded(stream) as text:
        header = next(filter(str.strip, text), "")
        # Spreadsheets save semicolons where the comma is the decimal mark.
        delimiter = max("\t,;" if file.suffix == ".tsv" else ",\t;", key=header.count)
        names = next(csv.reader([header], delimiter=delimiter))
        if _lacks(text_field, names):
            raise _no_field(file, text_field, names, "put the column names in the first line, ")
        quote = None if delimiter == "\t" and _has_plain_quotes(file) else '"'
        reader = csv.reader(text, delimiter=delimiter, quotechar=quote, strict=True)
        number = 0
        try:
            for number, row in enumerate(reader, 1):
                if not any(cell.strip() for cell in row):
                    continue
                if len(row) == len(names):
                    yield f"row {number}", dict(zip(names, row, strict=True))
                else:
                    yield f"row {number}", BadRecord(f"has {len(row)} of {len(names)} columns")
        except csv.Error as error:
            # After a stray quote, the boundaries of the following rows are unknown.
            why = f"is not CSV at row {number + 1} ({error}); check its quotes"
            raise unreadable(file.name, why) from error


def _table_rows(file: DataFile, stream: IO[bytes], text_field: str) -> _Rows:
    pyarrow = import_extra("pyarrow", f"data file {file.name}")
    number = 0
    try:
        for batch in _batches(file, stream, text_field):
            names = batch.schema.names
            for cells in zip(*map(_cells, batch.columns), strict=True):
                number += 1
                yield f"row {number}", dict(zip(names, cells, strict=True))
    except (pyarrow.ArrowException, OSError) as error:
        raise IncompleteFileError(file.name, str(error)) from error


def _cells(column: Any) -> list[Any]:  # noqa: ANN401 - an array of pyarrow
    # Arrow does not validate UTF-8 on reading, and one bad value would fail its batch.
    is_text = str(column.type) in {"string", "large_string"}
    cells = (column.cast("large_binary") if is_text else column).to_pylist()
    return [x.decode(errors="surrogateescape") if isinstance(x, bytes) else x for x in cells]


def _wanted_columns(file: DataFile, names: list[str], text_field: str) -> list[str]:
    name = _path_to(text_field, names)[0]
    if name not in names:
        raise _no_field(file, text_field, names)
    return [name, _MASK_FIELD] if name == _IDS_FIELD and _MASK_FIELD in names else [name]


def _batches(file: DataFile, stream: IO[bytes], text_field: str) -> Iterator[Any]:
    """Yields record batches that have only the wanted columns."""
    from pyarrow import ipc, parquet  # noqa: PLC0415 - an optional extra

    magic = stream.read(6)
    stream.seek(0)
    if magic.startswith(b"PAR1"):
        table = parquet.ParquetFile(
            stream, buffer_size=_PIECE_CHARACTERS, pre_buffer=False, page_checksum_verification=True
        )
        wanted = _wanted_columns(file, table.schema_arrow.names, text_field)
        batches = table.iter_batches(_BATCH_ROWS, columns=wanted, use_threads=False)
    elif magic == b"ARROW1":
        table = ipc.open_file(stream)
        wanted = _wanted_columns(file, table.schema.names, text_field)
        batches = map(table.get_batch, range(table.num_record_batches))
    elif magic.startswith(b"\xff\xff\xff\xff"):
        batches = ipc.open_stream(stream)
        wanted = _wanted_columns(file, batches.schema.names, text_field)
    else:
        raise unreadable(file.name, "is neither Parquet nor Arrow; correct its suffix")
    for batch in batches:
        for start in range(0, batch.num_rows, _BATCH_ROWS):
            yield batch.select(wanted).slice(start, _BATCH_ROWS)
