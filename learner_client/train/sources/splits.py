"""Tells the splits of a dataset from the names of its files and folders.

A word such as "dev" or "test" may also belong to a topic. It names a split only beside a training
split, as in ``wiki.train`` and ``wiki.test``. Anywhere else the user must choose the files.
"""

import re
from collections.abc import Collection, Iterator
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


class _Mark(NamedTuple):
    """A split's word on a path.

    Attributes:
        split: the split that it would name.
        place: the folders and the words before it.
        is_alone: whether its name has no other word.
    """

    split: Split
    place: tuple[str, ...]
    is_alone: bool


def _marks(path: str) -> Iterator[_Mark]:
    """Yields the marks on a path, the innermost first."""
    suffix = suffix_of(path)
    # In "wiki.valid", the suffix is the split.
    names = path[: path.lower().rindex(suffix if suffix in BY_SUFFIX else "")].split("/")
    for depth, name in reversed(list(enumerate(names))):
        words = [word for word in words_of(series_of(name)) if word not in _FILLERS]
        for index, word in reversed(list(enumerate(words))):
            if word in SPLITS:
                yield _Mark(
                    SPLITS[word], ("/".join(names[:depth]), *words[:index]), len(words) == 1
                )


def split_of(path: str) -> Split | None:
    """Returns the split that a path seems to name, judging by its innermost such word alone."""
    return next((mark.split for mark in _marks(path)), None)


def splits_among(paths: Collection[str]) -> tuple[dict[str, Split | None], list[str]]:
    """Returns the split of each relative path, and the paths for which that is in doubt."""
    marks = {path: list(_marks(path)) for path in paths}
    patterns = {
        tuple((mark.split, mark.place[1:], mark.is_alone) for mark in own) for own in marks.values()
    }
    if len(patterns) == 1 and len(only := patterns.pop()) == 1:
        # All files are named alike, as c4-validation.0 and c4-validation.1, so none stands out.
        split, _, is_alone = only[0]
        return dict.fromkeys(paths, split if is_alone or split is Split.TRAIN else None), []
    training = {own[0].place for own in marks.values() if own and own[0].split is Split.TRAIN}
    unmarked = {re.sub(r"\d+", "0", path) for path, own in marks.items() if not own}

    def has_train_beside(folder: str) -> bool:
        return any(place[0] == folder or len(place) == 1 for place in training)

    def is_clear(path: str, own: list[_Mark]) -> bool:
        if own[0].split is Split.TRAIN:
            return all(mark.split is Split.TRAIN for mark in own)
        if own[0].place in training or (own[0].is_alone and has_train_beside(own[0].place[0])):
            return True
        # One series of shards, as 00.jsonl beside val.jsonl, is a training split without that word.
        others = " ".join(name for name in unmarked if suffix_of(name) == suffix_of(path))
        is_series = re.fullmatch(r"[^/ ]*0[^/ ]*", others)
        return bool(is_series) and own[0].is_alone and own[0].place == ("",)

    doubtful = [path for path, own in marks.items() if own and not is_clear(path, own)]
    return {path: own[0].split if own else None for path, own in marks.items()}, doubtful
