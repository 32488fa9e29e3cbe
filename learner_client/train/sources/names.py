"""Reads a file's role from its name: its series, its split, or that it only accompanies data.

A word such as "dev" or "test" may also belong to a topic. It names a split only beside a training
split, as in ``wiki.train`` and ``wiki.test``. Anywhere else the user must choose the files.
"""

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from enum import StrEnum
from pathlib import PurePosixPath
from typing import Final, NamedTuple

from learner_client.train.sources.formats import BY_SUFFIX
from learner_client.train.sources.streams import suffix_of

_DOCUMENTATION: Final = re.compile(
    r"(readme|licen[cs]e|copying|notice|citation|changelog|datasheet|requirements)(\W.*)?"
)
_METADATA: Final = re.compile(
    r"(dataset_infos?|dataset_dict|state|corpus|tokenizer(_config)?|vocab)\.json"
    r"|(merges|vocab|(md5|sha\d*|check)sums?)\.txt"
    r"|.*\.(idx|ds\.(index|metadata|loss))"
)
_CACHE: Final = re.compile(r"cache-[\da-f]{16}(_\d+_of_\d+)?\.arrow")
_NUMBER: Final = re.compile(r"(?<![a-z\d])[\da-f-]{16,}(?![a-z\d])|\d+")
_ONE_OF: Final = re.compile(r"(.*?)(\d+)[-_]of[-_](\d{3,7})(?!\d)[^/]*")
_UPLOAD_HASH: Final = re.compile(r"(?<=\d)-[\da-f]{16}(?=\.)")


def is_documentation(path: str) -> bool:
    """Whether a file is a README, a license or the like."""
    return bool(_DOCUMENTATION.fullmatch(PurePosixPath(path).name.lower()))


def is_metadata(path: str) -> bool:
    """Whether a file is a manifest, an index, a list of checksums or part of a tokenizer."""
    return bool(_METADATA.fullmatch(PurePosixPath(path).name.lower()))


def is_cache(path: str) -> bool:
    """Whether ``Dataset.map`` or the like left a file. Its name does not tell of which split."""
    return bool(_CACHE.fullmatch(PurePosixPath(path).name))


def words_of(name: str) -> list[str]:
    """Returns the runs of letters in a name, in lower case."""
    return re.findall("[a-z]+", name.lower())


def series_of(path: str) -> str:
    """Returns a glob pattern for the file names that differ from this one only in numbers."""
    return re.sub(r"\*+", "*", _NUMBER.sub("*", PurePosixPath(path).name))


def incomplete_series(names: Iterable[str]) -> Iterator[str]:
    """Describes each series of names like ``00001-of-00004`` that has gaps or leftovers."""
    found: defaultdict[tuple[str, str], set[int]] = defaultdict(set)
    shards: dict[str, str] = {}
    for name in names:
        if match := _ONE_OF.fullmatch(name):
            found[match[1], match[3]].add(int(match[2]))
            if (other := shards.setdefault(_UPLOAD_HASH.sub("", name), name)) != name:
                yield f"a shard was written twice, as {other} and as {name}"
    totals: dict[str, str] = {}
    for (prefix, total), numbers in found.items():
        if (other := totals.setdefault(prefix, total)) != total:
            yield f"the shards {prefix}* were written twice, as {other} and as {total} files"
        if len(numbers) < (count := int(total)):
            first = next(x for x in range(int(count in numbers), count) if x not in numbers)
            yield (
                f"shard {prefix}{first:0{len(total)}}-of-{total} is missing, and "
                f"{len(numbers)} of {count} are there"
            )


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
                place = "/".join(names[:depth]), *words[:index]
                yield _Mark(SPLITS[word], place, is_alone=len(words) == 1)


def split_of(path: str) -> Split | None:
    """Returns the split that a path seems to name, judging by its innermost such word alone."""
    return next((mark.split for mark in _marks(path)), None)


def splits_among(paths: Collection[str]) -> tuple[dict[str, Split | None], list[str]]:
    """Returns the split of each relative path, and the paths for which that is in doubt."""
    marks = {path: list(_marks(path)) for path in paths}
    patterns = {tuple((x.split, x.place[1:], x.is_alone) for x in own) for own in marks.values()}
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
