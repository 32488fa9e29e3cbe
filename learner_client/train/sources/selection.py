"""Chooses the data among the files of a folder or a pattern, by their names.

A folder's files pass through these steps, each of which moves some of them to ``skipped``:

1. Dead files, metadata, caches and unknown suffixes go, and all that a dataset card does not list.
2. The unwanted splits go.
3. One kind of file stays. If several could be the data, the user chooses.
4. Documentation goes, unless the folder is a collection of texts.

A run pins the hash of its corpus, and its pods prepare that corpus at every start. A change to
these steps that chooses other files therefore stops such a run, and needs an upgrade step.
"""

import posixpath
from collections import defaultdict
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from decoupled_diloco.errors import Reason, UsageError, conflict
from learner_client.errors import some_of
from learner_client.train.sources import names
from learner_client.train.sources.formats import BY_SUFFIX, SHARD_SUFFIXES, Format, format_of
from learner_client.train.sources.manifests import Folder, card_of, dead_files, listed_files
from learner_client.train.sources.names import EVALUATION, SPLITS, Split, split_of, splits_among
from learner_client.train.sources.streams import DataFile, IncompleteFileError, suffix_of
from learner_client.train.sources.summary import describe_skipped
from learner_client.train.sources.token_shards import index_name, is_index

REQUESTS_AT_ONCE: Final = 16

_OUTWEIGHS: Final = 10
"""Unreadable shards with this many times the bytes of the chosen files are the real data."""
_UNFINISHED: Final = frozenset({".aria2", ".crdownload", ".incomplete", ".part", ".partial"})
_INDEXED: Final = "token shards with an index"
_CACHE: Final = "a cache of the datasets library"
_DOCUMENTATION: Final = "documentation or script of the dataset"
_FAMILIES_SHOWN: Final = 8


class Selection:
    """The choice of a ``split`` among the files of a folder or pattern, which ``source`` names.

    Attributes:
        formats: the format of each chosen file, by path.
        skipped: the reason for each file that is left out, by name.
    """

    def __init__(self, source: str, files: Folder, text_field: str, split: Split) -> None:
        self.formats: dict[str, Format] = {}
        self.skipped: dict[str, str] = {}
        self._source = source.rstrip("/")
        self._files = files
        self._text_field = text_field
        self._split = split
        self._left = dict(files)

    def choose_matches(self) -> None:
        """Takes a pattern's files, except metadata, caches and splits that a wildcard names."""
        for is_extra, reason in ((names.is_metadata, "metadata"), (names.is_cache, _CACHE)):
            if not all(map(is_extra, self._left)):
                self._skip(filter(is_extra, self._left), reason)
        splits, doubtful = self._splits_by_name(has_card=False)
        # Otherwise the user has named the file or the split.
        if len(splits) > 1 and (doubtful or len(set(splits.values())) > 1):
            self._keep_split(splits, doubtful)
        self._find_formats()

    def choose_in_folder(self) -> None:
        """Takes a folder's data.

        Raises:
            UsageError: DATA_EMPTY without data, CONFIG_CONFLICT if the choice is ambiguous,
                DATA_BINARY for a damaged shard; and as `listed_files` and `dead_files`.
        """
        self._skip(dead_files(self._files), "not part of the table's current data")
        listed = listed_files(self._left)
        self._refuse_traces_of_shards()
        self._skip(filter(names.is_metadata, self._left), "metadata")
        unknown = [path for path, file in self._left.items() if file.suffix not in BY_SUFFIX]
        self._skip(unknown, "unknown suffix")
        if listed:
            self._skip(self._documentation(), _DOCUMENTATION)
            self._skip((path for path in self._left if path not in listed), "not in the card")
            by_name, doubtful = splits_among(self._left)
            splits = {path: listed[path] or by_name[path] for path in self._left}
            self._keep_split(splits, [path for path in doubtful if not listed[path]])
        else:
            self._choose_without_card()
        self._find_formats()
        archives = [path for path in unknown if self._files[path].suffix in SHARD_SUFFIXES]
        if self._size(archives) > _OUTWEIGHS * self._size(self.formats) and not listed:
            raise self._refusal(f"most of the dataset {self._source} cannot be read", archives)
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

    def _choose_without_card(self) -> None:
        self._skip(filter(names.is_cache, self._left), _CACHE)
        has_card = card_of(self._files) is not None
        splits, doubtful = self._splits_by_name(has_card=has_card)
        self._keep_split(splits, doubtful)
        documentation = self._documentation()
        chosen = self._one_family([path for path in self._left if path not in documentation])
        self._refuse_copies(chosen)
        # In a collection of notes or code, a README is a text like any other.
        is_text = all(BY_SUFFIX[self._files[path].suffix] is Format.TEXT for path in chosen)
        if has_card or not is_text or any(map(splits.get, chosen)) or (self.skipped and not chosen):
            self._skip(documentation, _DOCUMENTATION)

    def _documentation(self) -> set[str]:
        files = self._left.items()
        scripts = {path for path, file in files if file.suffix == ".py" and "/" not in path}
        non_shards = (path for path, file in files if file.suffix not in SHARD_SUFFIXES)
        return scripts.union(filter(names.is_documentation, non_shards))

    def _splits_by_name(self, *, has_card: bool) -> tuple[dict[str, Split | None], list[str]]:
        """Like `splits_among`. In the name of a note or a program, "test" is just a word."""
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
        splits, doubtful = splits_among([path for path in self._left if path not in notes])
        if notes and self._split is Split.TRAIN and EVALUATION.issuperset(splits.values()):
            doubtful = list(splits)  # The notes alone would remain.
        return splits | dict.fromkeys(notes), doubtful

    def _keep_split(self, splits: dict[str, Split | None], doubtful: list[str]) -> None:
        if doubtful:
            raise conflict(
                f"{some_of([self._files[path].name for path in doubtful])} may or may not be "
                "validation or test data; give the files one by one, or by a "
                "pattern without quotes"
            )
        if self._split is Split.TRAIN:
            for split, note in ((Split.VALIDATION, "; see --held-out-data"), (Split.TEST, "")):
                self._skip((x for x in splits if splits[x] is split), f"{split} split{note}")
        elif self._split in splits.values():
            others = (path for path in splits if splits[path] is not self._split)
            self._skip(others, f"no {self._split} split")
        elif any(splits.values()):
            tests = [self._files[x].name for x in splits if splits[x] is Split.TEST]
            example = f", such as {tests[0]}" if tests else ""
            raise UsageError(
                Reason.DATA_EMPTY,
                f"{self._source} has no {self._split} split; give --held-out-data the files to "
                f"evaluate on{example}, or leave it out to hold out a part of the training data",
            )

    def _find_formats(self) -> None:
        """Sets ``formats`` for the remaining files. Raises like `format_of`."""
        with ThreadPoolExecutor(REQUESTS_AT_ONCE) as pool:
            found = pool.map(lambda file: format_of(file, self._text_field), self._left.values())
            self.formats = dict(zip(self._left, found, strict=True))

    def _refuse_copies(self, paths: list[str]) -> None:
        """Refuses files that differ only in suffixes, such as an archive and what it held."""
        by_stem: dict[str, DataFile] = {}
        for path in paths:
            file = self._files[path]
            first = by_stem.setdefault(path[: path.lower().rindex(file.suffix)], file)
            is_text = BY_SUFFIX[file.suffix] is Format.TEXT
            if first is not file and (not is_text or first.head() == file.head()):
                raise conflict(
                    f"{file.name} may be a copy of {first.name}; choose the files with a pattern"
                )

    def _one_family(self, paths: list[str]) -> list[str]:
        """Returns the family that is the data, and skips the others."""
        families: defaultdict[str, list[str]] = defaultdict(list)
        indexed = {names.series_of(x) for x in paths if self._index_of(x) in self._files}
        for path in paths:
            families[self._family_of(path, indexed)].append(path)
        if len(families) < 2:
            return paths
        shards = [x for x in families if x != Format.TEXT]
        is_saved = any(posixpath.basename(path) == "state.json" for path in self._files)
        for candidates in (
            [name for name in shards if name == Format.ARROW and is_saved],  # by save_to_disk
            [name for name in shards if name == _INDEXED],
            [name for name in shards if self._split in map(split_of, families[name])],
        ):
            if len(candidates) == 1:
                chosen = families.pop(name := candidates[0])
                others = (path for family in families.values() for path in family)
                self._skip(others, f"another kind of file than the data ({name})")
                return chosen
        # Notes and records of similar size are a collection of loose documents. A much smaller
        # kind, or a ``.json``, may only describe the other, which only the user can tell.
        smaller, larger = sorted(map(self._size, families.values()))[-2:]
        is_loose = families.keys() == {Format.TEXT, Format.JSON} and larger <= _OUTWEIGHS * smaller
        if is_loose and all(self._files[path].suffix != ".json" for path in paths):
            return paths
        choices = [f"{self._patterns(family)} for {name}" for name, family in families.items()]
        raise conflict(
            f"folder {self._source} holds {len(families)} kinds of files that could be the data, "
            f"or a copy of it; give --data one or more of: {'; '.join(choices[:_FAMILIES_SHOWN])}"
        )

    def _family_of(self, path: str, indexed_series: set[str]) -> str:
        if (file_format := BY_SUFFIX[self._files[path].suffix]) is not Format.TOKENS:
            return file_format
        # Masks, labels and offsets are integer arrays too, and differ from ids only in name.
        series = names.series_of(path)
        return _INDEXED if series in indexed_series else f"the arrays {series}"

    def _patterns(self, family: list[str]) -> str:
        depth = "**/" if any("/" in path for path in family) else ""
        endings = {
            names.series_of(path)
            if BY_SUFFIX[self._files[path].suffix] is Format.TOKENS
            else "*" + path[path.lower().rindex(self._files[path].suffix) :]
            for path in family
        }
        return " ".join(f"'{self._source}/{depth}{x}'" for x in sorted(endings))

    def _size(self, paths: Iterable[str]) -> int:
        return sum(self._files[path].size or 1 for path in paths)

    def _skip(self, paths: Iterable[str], reason: str) -> None:
        for path in sorted(paths):
            self.skipped[self._left.pop(path).name] = reason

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
        )
