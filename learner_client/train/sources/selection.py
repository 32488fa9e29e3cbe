"""Chooses the data among the files of a folder or a pattern.

A manifest decides if there is one. Otherwise a folder's files pass through these steps, each of
which moves some of them to ``skipped``:

1. Metadata, caches, unknown suffixes and the unwanted splits go by their names.
2. Files that hold no data go, such as a ``package.json``, and so do second copies.
3. The rest are sorted into families, and one family stays. If several could, the user chooses.
4. Documentation goes, unless the folder is a collection of texts.

A run pins the hash of its corpus, and its pods prepare that corpus at every start. A change to
these steps must therefore never choose other files from the same folder.
"""

from __future__ import annotations

import posixpath
from collections import defaultdict
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Final

from decoupled_diloco.errors import Reason, UsageError
from learner_client.train.sources import names
from learner_client.train.sources.formats import BY_SUFFIX, SHARD_SUFFIXES, Format, format_of
from learner_client.train.sources.manifests import Folder, card_of, listed_files
from learner_client.train.sources.records import first_records
from learner_client.train.sources.splits import EVALUATION, SPLITS, Split, split_of, splits_among
from learner_client.train.sources.streams import IncompleteFileError, suffix_of
from learner_client.train.sources.summary import describe_skipped
from learner_client.train.sources.token_shards import header_layout, index_name, is_index

REQUESTS_AT_ONCE: Final = 16

_OUTWEIGHS: Final = 10
"""A family with this many times the bytes of other files makes them incidental."""
_GENERAL_SUFFIXES: Final = frozenset({".json", ".csv", ".tsv", ".bin", ".npy"})
"""Configurations, statistics and weights have these suffixes too."""
_UNFINISHED: Final = frozenset({".aria2", ".crdownload", ".incomplete", ".part", ".partial"})
_INDEXED: Final = "token shards with an index"
_CACHE: Final = "a cache of the datasets library"
_FAMILIES_SHOWN: Final = 8


class Selection:
    """The choice among the files of one source.

    Args:
        source: the folder or pattern, for messages.
        files: its files, by their path below the folder.
        text_field: the field of a record that holds the text.
        split: the part of the dataset that is wanted.

    Attributes:
        formats: the format of each chosen file, by path.
        skipped: the reason for each file that is left out, by name.
        doubtful: the names of files that look like validation or test data, but are no split.
    """

    def __init__(self, source: str, files: Folder, text_field: str, split: Split) -> None:
        self.formats: dict[str, Format] = {}
        self.skipped: dict[str, str] = {}
        self.doubtful: set[str] = set()
        self._source = source.rstrip("/")
        self._files = files
        self._text_field = text_field
        self._split = split
        self._left = dict(files)

    def choose_matches(self) -> None:
        """Takes a pattern's files, except metadata, caches and splits that a wildcard names."""
        if not all(map(names.is_metadata, self._left)):
            self._skip(filter(names.is_metadata, self._left), "metadata")
        if not all(map(names.is_cache, self._left)):
            self._skip(filter(names.is_cache, self._left), _CACHE)
        splits = self._splits_by_name(has_card=False)
        if len(set(splits.values())) > 1:
            self._keep_split(splits)
        if len(set(map(split_of, self._files))) == 1:
            self.doubtful.clear()  # The pattern names them.
        self._inspect(is_named=True)

    def choose_in_folder(self) -> None:
        """Takes a folder's data.

        Raises:
            UsageError: DATA_EMPTY without data, CONFIG_CONFLICT if the choice is ambiguous,
                DATA_BINARY for a damaged shard; and as `listed_files`.
        """
        listed = listed_files(self._files)
        self._refuse_traces_of_shards()
        self._skip(filter(names.is_metadata, self._left), "metadata")
        unknown = [path for path, file in self._left.items() if file.suffix not in BY_SUFFIX]
        self._skip(unknown, "unknown suffix")
        if listed:
            self._skip(self._documentation(), "documentation or script of the dataset")
            self._skip((x for x in self._left if x not in listed), "not in the dataset's manifest")
            by_name = self._compare(self._left)
            self.doubtful -= {self._files[x].name for x in self._left if listed[x]}
            self._keep_split({path: listed[path] or by_name[path] for path in self._left})
            self._inspect(is_named=True)
        else:
            self._choose_without_manifest(unknown)
        if not self.formats:
            raise self._refusal(f"folder {self._source} holds no training data", self._files)

    def _refuse_traces_of_shards(self) -> None:
        """Refuses an index or an unfinished download whose shard is not there."""
        indexed = {self._index_of(x) for x, y in self._files.items() if y.suffix in SHARD_SUFFIXES}
        for path, file in self._files.items():
            stem, suffix = posixpath.splitext(path)
            if suffix in _UNFINISHED and suffix_of(stem) in SHARD_SUFFIXES:
                raise IncompleteFileError(file.name, "its download has not finished", "finish it")
            if suffix in {".idx", ".index"} and path not in indexed and is_index(file):
                raise IncompleteFileError(file.name, "the shard of this index is missing")

    def _index_of(self, path: str) -> str:
        return posixpath.join(posixpath.dirname(path), index_name(self._files[path]))

    def _choose_without_manifest(self, unknown: list[str]) -> None:
        self._skip(filter(names.is_cache, self._left), _CACHE)
        has_card = card_of(self._files) is not None
        splits = self._splits_by_name(has_card=has_card)
        self._keep_split(splits)
        unread = unknown + self._inspect(is_named=False)
        self._skip_copies()
        documentation = self._documentation()
        chosen = self._one_family([x for x in self.formats if x not in documentation])
        is_text = all(self.formats[x] is Format.TEXT for x in chosen)
        shards = [x for x in unread if self._files[x].suffix in SHARD_SUFFIXES]
        weight = self._size(chosen) if chosen or has_card else self._size(documentation)
        if self._size(shards) > _OUTWEIGHS * weight or (shards and not chosen):
            raise self._refusal(f"most of the dataset {self._source} cannot be read", shards)
        # In a collection of notes or code, a README is a text like any other.
        if has_card or not is_text or any(map(splits.get, chosen)) or (self.skipped and not chosen):
            self._skip(documentation, "documentation or script of the dataset")

    def _documentation(self) -> set[str]:
        return {
            path
            for path, file in self._left.items()
            if (names.is_documentation(path) and file.suffix not in SHARD_SUFFIXES)
            or (file.suffix == ".py" and "/" not in path)
        }

    def _splits_by_name(self, *, has_card: bool) -> dict[str, Split | None]:
        """Returns each file's split. In the name of a note or a program, "test" is just a word."""
        texts = {x for x, file in self._left.items() if BY_SUFFIX.get(file.suffix) is Format.TEXT}
        plain = {x for x in texts if self._left[x].suffix in {".txt", ".text"}}
        named = (set(names.words_of(x.partition(".")[0].partition("/")[0])) for x in plain)
        last_words = {word for x in plain for word in names.words_of(x)[-2:-1]}
        is_dataset = (
            has_card
            or {Split.TRAIN} < set(map(split_of, plain)) - {None}
            or any(words and words <= SPLITS.keys() for words in named)
            or (texts - self._documentation() <= plain and last_words & SPLITS.keys())
        )
        notes = texts - plain if is_dataset else texts
        return self._compare(self._left.keys() - notes) | dict.fromkeys(notes)

    def _compare(self, paths: Iterable[str]) -> dict[str, Split | None]:
        """Returns the splits among some files, and notes the doubtful ones."""
        splits = splits_among(paths, needs_train=self._split is Split.TRAIN)
        suspects = (x for x in splits if split_of(x) in EVALUATION and splits[x] not in EVALUATION)
        self.doubtful = {self._files[x].name for x in suspects}
        return splits

    def _keep_split(self, splits: dict[str, Split | None]) -> None:
        if self._split is Split.TRAIN:
            for split, note in ((Split.VALIDATION, "; see --held-out-data"), (Split.TEST, "")):
                self._skip((x for x in splits if splits[x] is split), f"{split} split{note}")
        elif self._split in splits.values():
            others = (x for x in splits if splits[x] is not self._split)
            self._skip(others, f"no {self._split} split")
        elif any(splits.values()):
            tests = [self._files[x].name for x in splits if splits[x] is Split.TEST]
            example = f", such as {tests[0]}" if tests else ""
            raise UsageError(
                Reason.DATA_EMPTY,
                f"{self._source} has no {self._split} split; give --held-out-data the files to "
                f"evaluate on{example}, or leave it out to hold out a part of the training data",
                path=self._source,
            )

    def _inspect(self, *, is_named: bool) -> list[str]:
        """Finds the formats of the remaining files. Skips and returns those that are not data."""

        def inspect(path: str) -> Format | UsageError:
            try:
                return self._format(path, is_named=is_named)
            except UsageError as error:
                is_lost = isinstance(error, IncompleteFileError)
                is_general = self._files[path].suffix in _GENERAL_SUFFIXES
                if is_named or is_lost or error.reason is Reason.DATA_MISSING or not is_general:
                    raise
                return error

        with ThreadPoolExecutor(REQUESTS_AT_ONCE) as pool:
            found = dict(zip(self._left, pool.map(inspect, self._left), strict=True))
        self.formats = {path: x for path, x in found.items() if isinstance(x, Format)}
        series = {names.series_of(x): y for x, y in self.formats.items() if y is not Format.TEXT}
        for path, result in found.items():
            file = self._files[path]
            usual = series.get(names.series_of(path))
            if isinstance(result, UsageError):
                if usual:
                    raise result
                self._skip([path], result.message.removeprefix(f"data file {file.name} "))
            elif usual is Format.TOKENS and result is not usual:
                raise IncompleteFileError(file.name, "it holds text where its series holds ids")
        return [path for path in found if path not in self.formats]

    def _format(self, path: str, *, is_named: bool) -> Format:
        file = self._files[path]
        file_format = format_of(file, self._text_field)
        if is_named or file.suffix not in _GENERAL_SUFFIXES or file_format is Format.TEXT:
            return file_format
        if file_format is Format.TOKENS:
            header_layout(file, file.head())
        elif file.head() and not first_records(file, file_format, self._text_field):
            why = f"has no text in field '{self._text_field}'; see --text-field"
            raise UsageError(Reason.DATA_EMPTY, f"data file {file.name} {why}")
        return file_format

    def _skip_copies(self) -> None:
        """Keeps one of the files that differ only in suffixes and begin with the same content."""
        by_stem: dict[str, str] = {}
        for path in list(self.formats):
            stem = path[: path.lower().rindex(self._files[path].suffix)]
            first = by_stem.setdefault(stem, path)
            if first != path and self._beginning(first) == self._beginning(path):
                self._skip([path], "a copy of a file of that name in another format")

    def _beginning(self, path: str) -> object:
        file = self._files[path]
        file_format = self.formats[path]
        if file_format not in {Format.TEXT, Format.TOKENS}:
            with suppress(UsageError):
                return [list(x) for x in first_records(file, file_format, self._text_field)]
        return file.head()

    def _one_family(self, paths: list[str]) -> list[str]:
        """Returns the family that is the data, and skips the others."""
        families: defaultdict[str, list[str]] = defaultdict(list)
        indexed = {names.series_of(x) for x in paths if self._index_of(x) in self._files}
        for path in paths:
            families[self._family_of(path, indexed)].append(path)
        if len(families) < 2:
            return paths
        shards = [x for x in families if x != Format.TEXT]
        total = self._size(paths)
        text = self._size(families.get(Format.TEXT, []))
        for candidates in (
            [x for x in shards if x == _INDEXED],
            [x for x in shards if self._split in map(split_of, families[x])],
            shards if total - text > _OUTWEIGHS * text else [],
            [Format.TEXT] if text > _OUTWEIGHS * (total - text) else [],
        ):
            if len(candidates) == 1:
                chosen = families.pop(name := candidates[0])
                others = (path for family in families.values() for path in family)
                self._skip(others, f"another kind of file than the data ({name})")
                return chosen
        if families.keys() == {Format.TEXT, Format.JSON}:
            return paths  # A collection of loose documents is read whole.
        choices = [f"{self._patterns(family)} for {name}" for name, family in families.items()]
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            f"folder {self._source} holds {len(families)} kinds of files that could be the data; "
            f"give --data one or more of: {'; '.join(choices[:_FAMILIES_SHOWN])}",
            path=self._source,
        )

    def _family_of(self, path: str, indexed_series: set[str]) -> str:
        if self.formats[path] is not Format.TOKENS:
            return self.formats[path]
        # Masks, labels and offsets are integer arrays too, and differ from ids only in name.
        series = names.series_of(path)
        return _INDEXED if series in indexed_series else f"the arrays {series}"

    def _patterns(self, family: list[str]) -> str:
        depth = "**/" if any("/" in path for path in family) else ""
        endings = {
            names.series_of(path)
            if self.formats[path] is Format.TOKENS
            else "*" + path[path.lower().rindex(self._files[path].suffix) :]
            for path in family
        }
        return " ".join(f"'{self._source}/{depth}{x}'" for x in sorted(endings))

    def _size(self, paths: Iterable[str]) -> int:
        return sum(self._files[path].size or 1 for path in paths)

    def _skip(self, paths: Iterable[str], reason: str) -> None:
        for path in sorted(paths):
            self.skipped[self._left.pop(path).name] = reason
            self.formats.pop(path, None)

    def _refusal(self, problem: str, paths: Iterable[str]) -> UsageError:
        files = [self._files[path] for path in paths]
        found = "; ".join(describe_skipped({x.name: self.skipped[x.name] for x in files}))
        remedy = (
            "Unpack WebDataset shards and other archives with `tar -xf`"
            if any(x.suffix == ".tar" for x in files)
            else f"A folder's files are read if they end in {' '.join(sorted(BY_SUFFIX))}"
        )
        return UsageError(
            Reason.DATA_EMPTY,
            f"{problem}: {found or 'it is empty'}. {remedy}; convert other files, or give those to "
            "read by name or by a pattern",
            path=self._source,
        )
