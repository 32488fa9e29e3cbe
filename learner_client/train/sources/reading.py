"""Turns files into token ids."""

import itertools
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final

import numpy as np

from learner_client.train.sources.formats import Format
from learner_client.train.sources.listing import ListedFile
from learner_client.train.sources.records import BadRecord, read_plain, read_records
from learner_client.train.sources.streams import OnBytes, unreadable
from learner_client.train.sources.summary import FileSummary, Summary
from learner_client.train.sources.token_shards import MAX_VOCAB_SIZE, Ids, read_ids
from learner_client.train.tokenizer import Tokenizer

_BLANK_LINE: Final = "\n\n"
_BATCH_CHARACTERS: Final = 1 << 20
_BATCH_RECORDS: Final = 4096
_EARLY_CHECK_EVERY: Final = 10_000
_SUSPICIOUS_ZEROS: Final = 1 << 14


@dataclass(frozen=True, slots=True, kw_only=True)
class Reading:
    """How files become tokens.

    Attributes:
        tokenizer: None if all files hold token ids.
        max_bad_fraction: see `Summary.check_bad_records`.
        pieces_at_once: pieces of a plain text that the tokenizer's threads get together.
    """

    tokenizer: Tokenizer | None
    text_field: str
    max_bad_fraction: float
    pieces_at_once: int = 1

    @property
    def vocab_size(self) -> int:
        """The bound on token ids."""
        return self.tokenizer.vocab_size if self.tokenizer else MAX_VOCAB_SIZE


class TokenReader:
    """Tokenizes text and passes token shards through. The end-of-text token follows each document.

    Without such a token, a blank line follows each record and each file. These bytes never change,
    so machines that prepare their own copy of a run's corpus agree on its hash.
    """

    def __init__(self, reading: Reading, on_bytes: OnBytes | None = None) -> None:
        self.summary = Summary()
        self.highest = 0
        self._reading = reading
        self._on_bytes = on_bytes

    def read_file(self, listed: ListedFile) -> Iterator[Ids]:
        """Yields the ids of a file.

        Raises:
            UsageError: DATA_BINARY for an id outside the vocabulary; and as the readers.
        """
        counts = FileSummary(name=listed.file.name, format=listed.format.value)
        return self._counted(counts, self._read_file(listed, counts))

    def read_texts(self, name: str, texts: Iterable[str]) -> Iterator[Ids]:
        """Yields the ids of documents that are in memory."""
        counts = FileSummary(name=name, format=Format.TEXT.value)
        return self._counted(counts, (ids for x in texts for ids in self._document([x], counts)))

    def _counted(self, counts: FileSummary, chunks: Iterator[Ids]) -> Iterator[Ids]:
        self.summary.files.append(counts)
        for ids in chunks:
            self.highest = max(self.highest, int(ids.max(initial=0)))
            if ids.dtype.kind == "i" and (lowest := int(ids.min(initial=0))) < 0:
                why = f"holds the negative token id {lowest}; give ids without labels or padding"
                raise unreadable(counts.name, why)
            if self.highest >= (vocab_size := self._reading.vocab_size):
                raise unreadable(
                    counts.name,
                    f"holds the token id {self.highest}, outside 0 to {vocab_size - 1}; give the "
                    "--tokenizer that wrote it",
                )
            counts.num_tokens += len(ids)
            yield ids

    def _read_file(self, listed: ListedFile, counts: FileSummary) -> Iterator[Ids]:
        file = listed.file
        if listed.layout:
            return self._shard(read_ids(file, listed.layout, self._on_bytes), counts)
        if listed.format is Format.TEXT:
            return self._document(read_plain(file, self._on_bytes), counts)
        records = read_records(file, listed.format, self._reading.text_field, self._on_bytes)
        if listed.holds_ids:
            return self._good(records, np.ndarray, counts)
        return self._records(self._good(records, str, counts))

    def _shard(self, blocks: Iterable[Ids], counts: FileSummary) -> Iterator[Ids]:
        counts.num_documents = 1
        num_zeros = 0
        for ids in blocks:
            runs = ids[len(ids) % _SUSPICIOUS_ZEROS :].reshape(-1, _SUSPICIOUS_ZEROS)
            num_zeros += _SUSPICIOUS_ZEROS * int((runs.max(axis=1) == 0).sum())
            yield ids
        if num_zeros:
            self.summary.warnings.append(
                f"{counts.name} has {num_zeros:,} or more zeros in long runs; unless they are "
                "padding, its download is incomplete"
            )

    def _good[RecordT](
        self, records: Iterable[object], kind: type[RecordT], counts: FileSummary
    ) -> Iterator[RecordT]:
        for number, record in enumerate(records, 1):
            if isinstance(record, kind):
                counts.num_documents += not isinstance(record, str) or bool(record.strip())
                yield record
                continue
            mixed = f"record {number} of {counts.name} mixes text and token ids in one source"
            problem = record.problem if isinstance(record, BadRecord) else mixed
            counts.num_bad_records += 1
            self.summary.first_bad_record = self.summary.first_bad_record or problem
            if counts.num_bad_records % _EARLY_CHECK_EVERY == 0:
                # Bad records may be clustered, so only a majority stops the reading early.
                self.summary.check_bad_records(max(self._reading.max_bad_fraction, 0.5))

    def _document(self, pieces: Iterable[str], counts: FileSummary) -> Iterator[Ids]:
        tokenizer, separator = self._separator()
        has_text = False
        from_first_text = (x for x in pieces if (has_text := has_text or bool(x.strip())))
        while batch := list(itertools.islice(from_first_text, self._reading.pieces_at_once)):
            yield from tokenizer.encode_batch(batch)
        if has_text:
            counts.num_documents += 1
            yield separator

    def _records(self, texts: Iterable[str]) -> Iterator[Ids]:
        tokenizer, separator = self._separator()
        if tokenizer.end_of_text is not None:
            for batch in _batches(text for text in texts if text.strip()):
                documents = tokenizer.encode_batch(batch)
                yield np.concatenate([part for ids in documents for part in (ids, separator)])
            return
        has_text = False
        from_first_text = (x for x in texts if (has_text := has_text or bool(x.strip())))
        for batch in _batches(text + _BLANK_LINE for text in from_first_text):
            yield np.concatenate(tokenizer.encode_batch(batch))
        if has_text:
            yield separator

    def _separator(self) -> tuple[Tokenizer, Ids]:
        """Returns the tokenizer and the ids that end a document, and records the choice."""
        tokenizer = self._reading.tokenizer
        assert tokenizer is not None, "text has a tokenizer"
        if tokenizer.end_of_text is None:
            self.summary.separator = "a blank line"
            return tokenizer, tokenizer.encode(_BLANK_LINE)
        self.summary.separator = tokenizer.decode([tokenizer.end_of_text])
        return tokenizer, np.array([tokenizer.end_of_text], np.uint32)


def _batches(texts: Iterable[str]) -> Iterator[list[str]]:
    """Groups texts, so that the tokenizer can use all cores."""
    batch: list[str] = []
    num_characters = 0
    for text in texts:
        batch.append(text)
        num_characters += len(text)
        if num_characters >= _BATCH_CHARACTERS or len(batch) >= _BATCH_RECORDS:
            yield batch
            batch = []
            num_characters = 0
    if batch:
        yield batch
