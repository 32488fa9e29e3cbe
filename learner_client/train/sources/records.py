"""Reads the text of a file: plain text in pieces, and JSON, CSV, Parquet and Arrow by record."""

from __future__ import annotations

import array
import csv
import io
import itertools
import json
import re
from collections.abc import Generator, Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass
from typing import IO, Any, Final, cast

import numpy as np

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.text import printable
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
_MAX_RECORD_CHARACTERS: Final = 1 << 26
_BATCH_ROWS: Final = 256
_MAX_RECORDS_WITHOUT_FIELD: Final = 1000
_MAX_HEADER_LINES: Final = 5
_SAMPLE_RECORDS: Final = 20
_IDS_FIELD: Final = "input_ids"
_MASK_FIELD: Final = "attention_mask"
_CHAT_FIELDS: Final = frozenset({"messages", "conversation", "conversations"})
_WRAPPER: Final = re.compile(r'\s*\{[^\[]*"\s*:\s*(?=\[\s*\{)')
_DECODER: Final = json.JSONDecoder(strict=False)
_BETWEEN_VALUES: Final = re.compile(r"[\s,\ufeff]*")

_Rows = Generator[tuple[str, Any]]
"""The position of each record, such as ``line 3``, and the record or a `BadRecord`."""


@dataclass(frozen=True, slots=True)
class BadRecord:
    """A record without usable text.

    Attributes:
        problem: completes a sentence about the record, such as "is not JSON".
        position: such as ``line 3 of a.jsonl``.
    """

    problem: str
    position: str = ""

    def __str__(self) -> str:
        return f"{self.position} {self.problem}"


def read_plain(file: DataFile, on_bytes: OnBytes | None = None) -> Iterator[str]:
    r"""Yields a text file in pieces of a million characters. Line ends become ``\n``.

    Raises:
        UsageError: DATA_BINARY for NUL bytes or an unknown encoding; and as `DataFile.open`.
    """
    remedy = "remove it from the sources or convert it to UTF-8"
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

    Args:
        file: the file.
        file_format: JSON, CSV, Parquet or Arrow.
        text_field: name of the field or column. Dots lead into nested records.
        on_bytes: reports progress.

    Raises:
        UsageError: DATA_EMPTY if the records lack the field, DATA_BINARY if the file is damaged
            beyond single records, CONFIG_INVALID without pyarrow; and as `DataFile.open`.
    """
    is_table = file_format in {Format.PARQUET, Format.ARROW}
    read = {Format.JSON: _json_rows, Format.CSV: _csv_rows}.get(file_format, _table_rows)
    other_fields: dict[str, None] = {}
    has_field = False
    with (
        file.open(on_bytes, seekable=is_table) as stream,
        closing(read(file, stream, text_field)) as rows,
    ):
        for count, (position, record) in enumerate(rows):
            value = _field_of(record, text_field) if isinstance(record, dict) else record
            if not isinstance(value, BadRecord):
                has_field = True
            elif isinstance(record, dict) and not has_field:
                other_fields |= dict.fromkeys(record)
                if count >= _MAX_RECORDS_WITHOUT_FIELD:
                    break
            if _is_chat(value):
                raise _chat_records(file)
            if _is_ids(value):
                yield _ids_of(value, record, f"{position} of {file.name}")
                continue
            problem = _problem_of(value, text_field)
            yield BadRecord(problem, f"{position} of {file.name}") if problem else value
    if other_fields and not has_field:
        raise _no_field(file, text_field, other_fields)


def first_records(file: DataFile, file_format: Format, text_field: str) -> list[str | Ids]:
    """Returns the good ones among the first records. Raises like `read_records`."""
    with closing(read_records(file, file_format, text_field)) as records:
        first = itertools.islice(records, _SAMPLE_RECORDS)
        return [x for x in first if not isinstance(x, BadRecord)]


def _is_ids(value: object) -> bool:
    return isinstance(value, list) and bool(value) and type(value[0]) is int


def _ids_of(values: list[Any], record: object, position: str) -> Ids | BadRecord:
    mask = record.get(_MASK_FIELD) if isinstance(record, dict) else None
    if isinstance(mask, list) and len(mask) == len(values):
        values = list(itertools.compress(values, mask))
    try:
        return np.frombuffer(array.array("q", values), np.int64)
    except (TypeError, OverflowError):
        return BadRecord("has a value that is not a token id", position)


def _is_chat(value: object) -> bool:
    first = value[0] if isinstance(value, list) and value else None
    return isinstance(first, dict) and ("role" in first or "from" in first)


def _chat_records(file: DataFile) -> UsageError:
    return unreadable(
        file.name,
        "holds chat records; render them into a text field with the tokenizer's "
        "apply_chat_template, or name a field of plain text with --text-field",
    )


def _too_long(file: DataFile, position: str) -> UsageError:
    return unreadable(
        file.name,
        f"exceeds the limit of {_MAX_RECORD_CHARACTERS:,} characters at {position}; write shorter "
        "records, one per line, or save a long document as plain text",
    )


def _lines(file: DataFile, text: IO[str], first: int = 1) -> Iterator[str]:
    for number, line in enumerate(iter(lambda: text.readline(_MAX_RECORD_CHARACTERS), ""), first):
        if len(line) == _MAX_RECORD_CHARACTERS:
            raise _too_long(file, f"line {number}")
        yield line


def _field_of(record: dict[str, Any], text_field: str) -> Any:  # noqa: ANN401 - JSON
    value: Any = record
    for name in _path_to(text_field, record):
        if not isinstance(value, dict) or name not in value:
            return BadRecord(f"has no field '{text_field}'")
        value = value[name]
    return value


def _path_to(text_field: str, names: Iterable[str]) -> list[str]:
    """Finds a field by its exact name, or ignoring case and spaces, or as a dotted path."""
    if text_field in names:
        return [text_field]
    similar = [name for name in names if name.strip().lower() == text_field.strip().lower()]
    if not similar and text_field == "text" and _IDS_FIELD in names:
        return [_IDS_FIELD]
    return similar[:1] or text_field.split(".")


def _problem_of(value: object, text_field: str) -> str:
    if isinstance(value, BadRecord):
        return value.problem
    if not isinstance(value, str):
        found = "null" if value is None else f"a value of type {type(value).__name__}"
        return f"has {found} in field '{text_field}'"
    if "\0" in value:
        return "holds a NUL character"
    try:
        value.encode()
    except UnicodeEncodeError:
        return "holds bytes that are not UTF-8, or half a surrogate pair"
    return ""


def _no_field(file: DataFile, text_field: str, fields: Iterable[str]) -> UsageError:
    if text_field == "text" and _CHAT_FIELDS.intersection(fields):
        return _chat_records(file)
    listed = printable(", ".join(itertools.islice(fields, 20))[:400])
    return UsageError(
        Reason.DATA_EMPTY,
        f"data file {file.name} has no field '{text_field}' (fields: {listed}); name the field "
        "that holds the text with --text-field",
        path=file.name,
    )


def _decoded(stream: Any, *, errors: str = "surrogateescape") -> io.TextIOWrapper:  # noqa: ANN401
    """Decodes by the byte-order mark. By default, an invalid byte spoils only its own record."""
    encoding = encoding_of(stream.peek(4))
    return io.TextIOWrapper(stream, encoding, errors if encoding == "utf-8-sig" else "replace")


def _json_rows(file: DataFile, stream: IO[bytes], text_field: str) -> _Rows:
    """Reads JSON lines, an array, indented objects, or one object that wraps the records."""
    with _decoded(stream) as text:
        head = text.read(_PIECE_CHARACTERS)
        is_lines = _is_json_lines(head)
        if is_lines:
            head += text.readline(_MAX_RECORD_CHARACTERS)
        if is_lines and (head.endswith("\n") or len(head) < _MAX_RECORD_CHARACTERS):
            lines = re.findall(r".*\n|.+", head)
            rows = _json_lines(file, itertools.chain(lines, _lines(file, text, len(lines) + 1)))
        else:
            rows = _json_values(file, head, text)
        del head
        first = list(itertools.islice(rows, 2))
        wrapped = _wrapped_records(first[0][1], text_field) if len(first) == 1 else None
        if wrapped is None:
            yield from itertools.chain(first, rows)
        else:
            yield from ((f"record {number}", x) for number, x in enumerate(wrapped, 1))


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
                record = _DECODER.decode(content)
            except (ValueError, RecursionError) as error:
                if content[0] in "{\0" and not line.endswith("\n"):
                    raise IncompleteFileError(file.name, f"line {number} is cut off") from error
                record = BadRecord(f"is not JSON ({getattr(error, 'msg', error)})")
            is_record = isinstance(record, dict | str | BadRecord)
            yield f"line {number}", record if is_record else BadRecord("is not a JSON object")


def _json_values(file: DataFile, buffer: str, text: IO[str]) -> _Rows:
    """Streams values that follow each other. The elements of an outer array count as values.

    So do those of an array in an object that is too large to be parsed whole.
    """
    start = 0
    number = 0
    is_in_array = False
    is_wrapped = False
    while True:
        start = cast("re.Match[str]", _BETWEEN_VALUES.match(buffer, start)).end()
        if buffer[start : start + 1] == ("]" if is_in_array else "["):
            if is_wrapped and is_in_array:
                rest = buffer[start + 1 :] + text.read(_PIECE_CHARACTERS)
                if "[" in rest or not rest.rstrip().endswith("}") or text.read(1):
                    raise _too_long(file, "its outer object")
                return
            start = start + 1
            is_in_array = not is_in_array
            continue
        try:
            record, start = _DECODER.raw_decode(buffer, start)
        except (ValueError, RecursionError) as error:
            # The value may continue beyond the buffer. Doubling it keeps the retries linear.
            buffer = buffer[start:]
            start = 0
            if len(buffer) >= _MAX_RECORD_CHARACTERS:
                wrapper = _WRAPPER.match(buffer[:_PIECE_CHARACTERS])
                if number or is_in_array or not wrapper:
                    raise _too_long(file, f"record {number + 1}") from None
                start = wrapper.end()
                is_wrapped = True
                continue
            room = _MAX_RECORD_CHARACTERS - len(buffer)
            if more := text.read(min(max(len(buffer), _PIECE_CHARACTERS), room)):
                buffer += more
                continue
            if not buffer and not is_in_array:
                return
            raise unreadable(
                file.name,
                f"is not JSON at record {number + 1} ({getattr(error, 'msg', error)}); repair it, "
                "or write one object per line",
            ) from error
        number += 1
        is_record = isinstance(record, dict | str)
        yield f"record {number}", record if is_record else BadRecord("is not a JSON object")


def _wrapped_records(value: object, text_field: str) -> list[Any] | None:
    """Unwraps ``{"data": [...]}``, and the columns that pandas and datasets write."""
    if not isinstance(value, dict):
        return None
    column = _field_of(value, text_field)
    if _is_ids(column) or _is_chat(column):
        return None
    if isinstance(column, dict | list):
        return [{text_field: x} for x in (column.values() if isinstance(column, dict) else column)]
    lists = [x for x in value.values() if x and isinstance(x, list) and isinstance(x[0], dict)]
    is_wrapper = isinstance(column, BadRecord) and len(lists) == 1
    return lists[0] if is_wrapper and not _CHAT_FIELDS.intersection(value) else None


def _csv_header(file: DataFile, text: Iterator[str], text_field: str) -> tuple[list[str], str]:
    """Returns the column names and the delimiter. It reads past a title, comments and ``sep=``."""
    names: list[str] = []
    for line in itertools.islice((x for x in text if x.strip()), _MAX_HEADER_LINES):
        delimiter = max("\t,;" if file.suffix == ".tsv" else ",\t;", key=line.count)
        cells = next(csv.reader([line], delimiter=delimiter), [])
        # A full row is the header. Below it, a cell that reads "text" is data.
        is_full = len(cells) > 1 and all(cells) and not line.startswith("#")
        if _path_to(text_field, cells)[0] in cells:
            return cells, delimiter
        if is_full or (len(cells) > 2 and all(cells[1:])):  # pandas leaves its index unnamed
            raise _no_field(file, text_field, cells)
        names = names or cells
    if names:
        raise _no_field(file, text_field, names)
    return [], ","


def _has_plain_quotes(file: DataFile) -> bool:
    """Whether a TSV file has quotes as ordinary characters. Some writers quote cells as in CSV."""
    with file.open() as stream, _decoded(stream) as text:
        lines, copies = itertools.tee(_lines(file, text))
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
    csv.field_size_limit(_MAX_RECORD_CHARACTERS)
    with _decoded(stream) as text:
        lines = _lines(file, text)
        names, delimiter = _csv_header(file, lines, text_field)
        quote = None if delimiter == "\t" and _has_plain_quotes(file) else '"'
        reader = csv.reader(lines, delimiter=delimiter, quotechar=quote, strict=True)
        for number in itertools.count(1):
            try:
                row = next(reader)
            except StopIteration:
                return
            except csv.Error as error:
                # After a stray quote, the boundaries of the following rows are unknown.
                raise unreadable(
                    file.name, f"is not CSV at row {number} ({error}); check its quotes"
                ) from error
            if not any(cell.strip() for cell in row):
                continue
            if len(row) == len(names):
                yield f"row {number}", dict(zip(names, row, strict=True))
            else:
                yield f"row {number}", BadRecord(f"has {len(row)} of {len(names)} columns")


def _table_rows(file: DataFile, stream: IO[bytes], text_field: str) -> _Rows:
    try:
        import pyarrow  # noqa: PLC0415 - an optional extra
    except ImportError as error:
        raise UsageError(
            Reason.CONFIG_INVALID,
            f"data file {file.name} needs the Python package pyarrow: pip install pyarrow",
        ) from error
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
        names = table.schema_arrow.names
        wanted = _wanted_columns(file, names, text_field)
        batches = table.iter_batches(_BATCH_ROWS, columns=wanted, use_threads=False)
    elif magic == b"ARROW1":
        table = ipc.open_file(stream)
        names = table.schema.names
        batches = map(table.get_batch, range(table.num_record_batches))
    elif magic.startswith(b"\xff\xff\xff\xff"):
        batches = ipc.open_stream(stream)
        names = batches.schema.names
    else:
        raise unreadable(file.name, "is neither Parquet nor Arrow; correct its suffix")
    wanted = _wanted_columns(file, names, text_field)
    for batch in batches:
        for start in range(0, batch.num_rows, _BATCH_ROWS):
            yield batch.select(wanted).slice(start, _BATCH_ROWS)
