"""Records what was read into a corpus and what was skipped."""

import dataclasses
import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import msgspec

from decoupled_diloco.errors import Reason, UsageError
from learner_client.errors import some_of
from learner_client.train.sources.formats import Format
from learner_client.train.sources.names import series_of

SUMMARY_FILE: Final = "sources.json"

_ALWAYS_TOLERATED: Final = 10
_REASONS_SHOWN: Final = 8


@dataclass(slots=True, kw_only=True)
class FileSummary:
    """The contribution of one file.

    Attributes:
        format: the value of its `Format`.
        num_documents: its good records; 1 for plain text or a token shard.
        num_tokens: its tokens, separators included.
        num_bad_records: its skipped records.
    """

    name: str
    format: str
    num_documents: int = 0
    num_tokens: int = 0
    num_bad_records: int = 0


@dataclass(slots=True, kw_only=True)
class Summary:
    """The contents of ``sources.json``.

    Attributes:
        files: the files that were read, in order.
        skipped: the reason for each file that was left out, by name.
        first_bad_record: its position and its problem; empty if there is none.
        separator: what follows each document of a text.
        warnings: doubts about the data.
        notes: further facts, such as the mixture.
    """

    files: list[FileSummary] = field(default_factory=list)
    skipped: dict[str, str] = field(default_factory=dict)
    first_bad_record: str = ""
    separator: str = ""
    warnings: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)

    def extend(self, other: Summary) -> None:
        """Adds the files that were read after these."""
        self.files += other.files
        self.warnings += other.warnings
        self.first_bad_record = self.first_bad_record or other.first_bad_record
        self.separator = self.separator or other.separator

    @property
    def num_documents(self) -> int:
        """Documents of all files."""
        return sum(file.num_documents for file in self.files)

    @property
    def num_bad_records(self) -> int:
        """Skipped records of all files."""
        return sum(file.num_bad_records for file in self.files)

    def check_bad_records(self, max_fraction: float) -> None:
        """Raises UsageError (DATA_BINARY) if more than this fraction of the records is bad.

        Up to ten are tolerated in any case, unless they are the majority.
        """
        num_bad = self.num_bad_records
        num_all = num_bad + self.num_documents
        if num_bad > max(max_fraction * num_all, min(_ALWAYS_TOLERATED, num_all // 2)):
            raise UsageError(
                Reason.DATA_BINARY,
                f"{num_bad:,} of {num_all:,} records are bad; the first, {self.first_bad_record}. "
                f"Repair them, check --text-field, or raise --max-bad-fraction ({max_fraction:g})",
            )

    def warn_of_empty_files(self) -> None:
        """Adds the warnings. An empty text is usual, unless it is one of a series of shards."""
        empty = {x.name: x for x in self.files if not (x.num_documents and x.num_tokens)}
        series = {series_of(x.name) for x in self.files if x.name not in empty}
        numbered = {x for x in series if "*" in x}
        self.warnings += [
            f"{name} holds no documents; if it should, download it again"
            for name, file in empty.items()
            if file.format != Format.TEXT or series_of(name) in numbered
        ]

    def describe(self) -> list[str]:
        """Returns a line for each format that was read and for each reason to skip."""
        lines = []
        for file_format in dict.fromkeys(file.format for file in self.files):
            files = [file for file in self.files if file.format == file_format]
            names = some_of([file.name for file in files])
            num_tokens = sum(file.num_tokens for file in files)
            lines.append(f"read {names} as {file_format}: {num_tokens:,} tokens")
        if self.separator:
            lines.append(f"documents: {self.num_documents:,}, separated by {self.separator}")
        lines += describe_skipped(self.skipped)
        if self.first_bad_record:
            count = self.num_bad_records
            records = "1 bad record:" if count == 1 else f"{count:,} bad records; the first,"
            lines.append(f"warning: skipped {records} {self.first_bad_record}")
        lines += [f"warning: {x}" for x in self.warnings[:_REASONS_SHOWN]]
        if rest := self.warnings[_REASONS_SHOWN:]:
            lines.append(f"warning: {SUMMARY_FILE} has {len(rest):,} more warnings")
        return lines + self.notes

    def save(self, folder: Path) -> None:
        """Writes ``sources.json``."""
        content = json.dumps(dataclasses.asdict(self), indent=2) + "\n"
        (folder / SUMMARY_FILE).write_text(content, encoding="utf-8")


def load_summary(folder: Path) -> Summary | None:
    """Reads ``sources.json``. Training does not need it, so a missing or bad file gives None."""
    try:
        return msgspec.convert(json.loads((folder / SUMMARY_FILE).read_bytes()), Summary)
    except OSError, ValueError, msgspec.ValidationError:
        return None


def describe_skipped(skipped: Mapping[str, str]) -> list[str]:
    """Returns a line for each reason, with the first names."""
    by_reason: dict[str, list[str]] = {}
    for name, reason in skipped.items():
        by_reason.setdefault(reason, []).append(name)
    groups = list(by_reason.items())
    if rest := [name for _, names in groups[_REASONS_SHOWN:] for name in names]:
        groups[_REASONS_SHOWN:] = [("other reasons", rest)]
    return [f"skipped {some_of(names)}: {reason}" for reason, names in groups]
