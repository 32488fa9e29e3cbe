"""Turns the files of a listing into one stream of token ids."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from decoupled_diloco.errors import Reason, UsageError
from learner_client.train.sources.formats import Format
from learner_client.train.sources.listing import Listing
from learner_client.train.sources.records import BadRecord, read_plain, read_records
from learner_client.train.sources.streams import DataFile
from learner_client.train.sources.summary import FileSummary, Summary
from learner_client.train.sources.token_shards import MAX_VOCAB_SIZE, read_ids
from learner_client.train.tokenizer import BYTES, Tokenizer

Ids = npt.NDArray[np.integer[Any]]
OnProgress = Callable[[int, int], None]
"""Receives the stored bytes that were read so far, and the size of all files."""

_BLANK_LINE: Final = "\n\n"
_BATCH_CHARACTERS: Final = 1 << 20
_BATCH_RECORDS: Final = 4096
_EARLY_CHECK_EVERY: Final = 10_000


def tokenizer_for(listing: Listing, tokenizer: Tokenizer) -> Tokenizer | None:
    """Returns the tokenizer of the corpus, or None for token shards whose tokenizer is not named.

    Raises:
        UsageError: CONFIG_CONFLICT if such shards are mixed with text.
    """
    shards = [file for file, file_format in listing.files if file_format is Format.TOKENS]
    if not shards or tokenizer.name != BYTES:
        return tokenizer
    if len(shards) < len(listing.files):
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            f"{shards[0].name} holds token ids and other sources hold text; give the --tokenizer "
            "that wrote the ids, so that both use one vocabulary",
        )
    return None


class TokenReader:
    """Tokenizes text and passes token shards through. The end-of-text token follows each document.

    Without such a token, a blank line follows each record and each file. Release 0.1.0 wrote the
    same bytes, so machines that prepare their own copy of a run's corpus agree on its hash.

    Args:
        tokenizer: None if all files are token shards.
        text_field: the field of a record that holds the text.
        max_bad_fraction: see `Summary.check_bad_records`.
        on_progress: called after every read.

    Attributes:
        summary: what was read so far.
    """

    def __init__(
        self,
        tokenizer: Tokenizer | None,
        *,
        text_field: str,
        max_bad_fraction: float,
        on_progress: OnProgress | None = None,
    ) -> None:
        self.summary = Summary()
        self._tokenizer = tokenizer
        self._text_field = text_field
        self._max_bad_fraction = max_bad_fraction
        self._on_progress = on_progress
        self._total_bytes = self._done_bytes = self._file_end = 0

    def read_files(self, listing: Listing) -> Iterator[Ids]:
        """Yields the ids of all files.

        Raises:
            UsageError: as the readers and `Summary.check_bad_records`.
        """
        self.summary.skipped = listing.skipped
        self._total_bytes = sum(file.size for file, _ in listing.files)
        for file, file_format in listing.files:
            self._file_end += file.size
            entry = FileSummary(name=file.name, format=file_format.value)
            yield from self._counted(entry, self._read_file(file, file_format, entry))
            self._advance(file.size)  # The unused columns of a table are never read.
        self.summary.check_bad_records(self._max_bad_fraction)

    def read_texts(self, name: str, texts: Iterable[str]) -> Iterator[Ids]:
        """Yields the ids of documents that are in memory."""
        entry = FileSummary(name=name, format=Format.TEXT.value)
        return self._counted(entry, (ids for x in texts for ids in self._document([x], entry)))

    def _counted(self, entry: FileSummary, chunks: Iterator[Ids]) -> Iterator[Ids]:
        self.summary.files.append(entry)
        for ids in chunks:
            entry.num_tokens += len(ids)
            yield ids

    def _advance(self, num_bytes: int) -> None:
        self._done_bytes = min(self._done_bytes + num_bytes, self._file_end)
        if self._on_progress:
            self._on_progress(self._done_bytes, self._total_bytes)

    def _read_file(self, file: DataFile, file_format: Format, entry: FileSummary) -> Iterator[Ids]:
        if file_format is Format.TOKENS:
            entry.num_documents = 1
            vocab_size = self._tokenizer.vocab_size if self._tokenizer else MAX_VOCAB_SIZE
            return read_ids(file, vocab_size, self._advance)
        if file_format is Format.TEXT:
            return self._document(read_plain(file, self._advance), entry)
        records = read_records(file, file_format, self._text_field, self._advance)
        return self._records(self._good(records, entry))

    def _good(self, records: Iterable[str | BadRecord], entry: FileSummary) -> Iterator[str]:
        for record in records:
            if isinstance(record, str):
                entry.num_documents += bool(record.strip())
                yield record
                continue
            entry.num_bad_records += 1
            self.summary.first_bad_record = self.summary.first_bad_record or str(record)
            if entry.num_bad_records % _EARLY_CHECK_EVERY == 0:
                # Bad records may be clustered, so only a majority stops the reading early.
                self.summary.check_bad_records(max(self._max_bad_fraction, 0.5))

    def _document(self, pieces: Iterable[str], entry: FileSummary) -> Iterator[Ids]:
        tokenizer, separator = self._separator()
        has_text = False
        for piece in pieces:
            if has_text := has_text or bool(piece.strip()):
                yield tokenizer.encode(piece)
        if has_text:
            entry.num_documents += 1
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
        tokenizer = self._tokenizer
        assert tokenizer is not None, "see tokenizer_for"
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
            batch, num_characters = [], 0
    if batch:
        yield batch
