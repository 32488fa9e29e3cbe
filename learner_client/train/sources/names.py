"""Reads a file's role from its name: its series, or that it only accompanies data."""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import PurePosixPath
from typing import Final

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
