"""Tells the splits of a dataset from their names.

A word such as "dev" or "test" may also belong to a topic, so a name alone proves nothing. It names
a split only if a sibling has a training split's word in the same place.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from enum import StrEnum
from typing import Final, NamedTuple

from learner_client.train.sources.formats import BY_SUFFIX
from learner_client.train.sources.names import series_of, words_of
from learner_client.train.sources.streams import suffix_of


class Split(StrEnum):
    """The parts of a dataset."""

    TRAIN = "train"
    VALIDATION = "validation"
    TEST = "test"


SPLITS: Final = {
    **dict.fromkeys(("train", "training"), Split.TRAIN),
    **dict.fromkeys(("val", "valid", "validation", "dev", "eval"), Split.VALIDATION),
    **dict.fromkeys(("evaluation", "held", "heldout", "holdout"), Split.VALIDATION),
    **dict.fromkeys(("test", "testing"), Split.TEST),
}
EVALUATION: Final = frozenset({Split.VALIDATION, Split.TEST})

_FILLERS: Final = frozenset({"of", "out"})
"""The further words in ``val-001-of-004`` and ``held_out``."""

_Words = tuple[str, ...]


class _Name(NamedTuple):
    """A file or a folder on a file's path.

    Attributes:
        folder: the path of the folder that holds it.
        suffix: the file's suffix, if it names a format.
        words: its words, without numbers and suffixes.
        is_numbered: whether it has a number, as a shard does.
    """

    folder: str
    suffix: str
    words: _Words
    is_numbered: bool

    def marks(self) -> Iterator[tuple[_Words, Split]]:
        """Yields each split that a word could name, with the words before it; the last first."""
        for index in reversed(range(len(self.words))):
            if split := SPLITS.get(self.words[index]):
                yield self.words[:index], split

    @property
    def stem(self) -> _Words:
        """The words that name neither validation nor test data."""
        return tuple(x for x in self.words if SPLITS.get(x) not in EVALUATION)


def split_of(path: str) -> Split | None:
    """Returns the split that a path seems to name, judging by its innermost such word alone."""
    return next((split for name in _names_on(path) for _, split in name.marks()), None)


def splits_among(paths: Iterable[str], *, needs_train: bool = True) -> dict[str, Split | None]:
    """Returns the split of each path, or None if it belongs to none.

    Args:
        paths: relative paths of files, or names of splits.
        needs_train: whether validation and test splits exist only beside a training split. That
            is not so where a manifest lists splits, or the user asks for the validation split.
    """
    names = {path: _names_on(path) for path in paths}
    siblings = _Siblings({name for on_path in names.values() for name in on_path}, needs_train)
    return {path: siblings.split_of(on_path) for path, on_path in names.items()}


def _names_on(path: str) -> list[_Name]:
    """Returns the names on a path, the innermost first."""
    suffix = suffix_of(path)
    suffix = suffix if suffix in BY_SUFFIX else ""  # In "wiki.valid" it is the split.
    parts = path[: path.lower().rindex(suffix)].split("/")
    return [
        _Name(
            "/".join(parts[:depth]),
            suffix,
            tuple(x for x in words_of(series_of(part)) if x not in _FILLERS),
            bool(re.search(r"\d", part)),
        )
        for depth, part in reversed(list(enumerate(parts)))
    ]


class _Siblings:
    """Compares each name of a source with the others in its folder."""

    def __init__(self, names: set[_Name], needs_train: bool) -> None:
        self._needs_train = needs_train
        self._marked: defaultdict[tuple[str, _Words], set[Split]] = defaultdict(set)
        self._whole = {(x.folder, x.words) for x in names}
        self._has_train = any(((), Split.TRAIN) in x.marks() for x in names)
        self._folders_with_train: set[str] = set()
        alike: defaultdict[tuple[str, str], list[_Name]] = defaultdict(list)
        for name in names:
            alike[name.folder, name.suffix].append(name)
            for before, split in name.marks():
                self._marked[name.folder, before].add(split)
                if split is Split.TRAIN:
                    self._folders_with_train.add(name.folder)
        self._unmarked = {key: _unmarked_train_split(x) for key, x in alike.items()}

    def split_of(self, on_path: list[_Name]) -> Split | None:
        """Returns the split of a file, given the names on its path from the innermost."""
        is_train = False
        for name in on_path:
            marks = list(name.marks())
            for before, split in marks:
                rivals = self._marked[name.folder, before] - {split}
                if rivals and (Split.TRAIN in {split, *rivals} or not self._needs_train):
                    return split
            others = [split for _, split in marks if split in EVALUATION]
            if others and not is_train and self._has_counterpart(name):
                return others[0]
            is_train = is_train or len(others) < len(marks)
        return Split.TRAIN if is_train else None

    def _has_counterpart(self, name: _Name) -> bool:
        """Whether there is a training split whose name has another pattern than this one."""
        if name.stem in self._unmarked[name.folder, name.suffix]:
            return True
        if name.stem:  # As in "training_data" and "training_data_val".
            return (name.folder, name.stem) in self._whole and not SPLITS.keys().isdisjoint(
                name.stem
            )
        return self._has_train or name.folder in self._folders_with_train or not self._needs_train


def _unmarked_train_split(siblings: list[_Name]) -> set[_Words]:
    """Returns the stems of the splits that accompany training data without a split's word.

    Such data is one series of shards, as ``00`` beside ``val``, or each of its files has a
    counterpart, as ``wiki`` beside ``wiki.test``.
    """
    plain = [x for x in siblings if x.words == x.stem]
    stems = {x.stem for x in plain}
    if len(stems) == 1 and all(x.is_numbered for x in plain):
        return {*stems, ()}
    return stems if stems <= {x.stem for x in siblings if x.words != x.stem} else set()
