"""Decides what a corpus is made of and how it is stored, before any file is read whole."""

import logging
import math
import posixpath
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from decoupled_diloco.errors import Reason, UsageError, conflict, invalid
from decoupled_diloco.text import without_credentials
from learner_client.errors import some_of
from learner_client.train.settings import MAX_BAD_FRACTION
from learner_client.train.sources.listing import ListedFile, list_sources
from learner_client.train.sources.names import EVALUATION, Split, split_of
from learner_client.train.sources.summary import Summary
from learner_client.train.sources.token_shards import AUTO, TOKEN_DTYPES
from learner_client.train.tokens.mixture import TURNS
from learner_client.train.tokens.parts import Task, tasks_for

logger = logging.getLogger(__name__)

_FORMATS: Final = (AUTO, "packed", "indexed")
_INDEXED_FROM_BYTES: Final = 1 << 30


@dataclass(frozen=True, slots=True, kw_only=True)
class CorpusOptions:
    """The settings that shape a corpus; see docs/models.md#training-data.

    Attributes:
        text_field: the field of a record that holds the text.
        max_bad_fraction: share of the records that may be skipped.
        token_dtype: the type of ids that have neither header nor index.
        data_weights: a number for each source, or several separated by commas.
        held_out_data: sources to evaluate on.
        held_out_fraction: share of the tokens kept for evaluation, without such sources.
        corpus_format: ``packed``, ``indexed``, or ``auto``, which is indexed with weights.
        prefers_index: whether ``auto`` is also indexed for large data. It must be False where
            other machines prepare their own copy, because a run under way has pinned its format.

    Raises:
        UsageError: CONFIG_INVALID or CONFIG_CONFLICT.
    """

    text_field: str = "text"
    max_bad_fraction: float = MAX_BAD_FRACTION
    token_dtype: str = AUTO
    data_weights: Sequence[str | float] = ()
    held_out_data: Sequence[str] = ()
    held_out_fraction: float = 0.05
    corpus_format: str = AUTO
    prefers_index: bool = False

    def __post_init__(self) -> None:
        if not 0.0 < self.held_out_fraction < 1.0:
            raise invalid(
                f"held-out fraction {self.held_out_fraction} is not between 0 and 1; 0.05 is usual"
            )
        for name, allowed in (("token_dtype", TOKEN_DTYPES), ("corpus_format", _FORMATS)):
            if (value := getattr(self, name)) not in allowed:
                raise invalid(f"{name} is {value!r}; use one of {', '.join(allowed)}")
        if self.data_weights and self.corpus_format == "packed":
            raise conflict("a packed corpus has no weights; leave out corpus_format")


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The work that makes a corpus.

    Attributes:
        held_out: the files to evaluate on, if they are separate.
        shares: each source's fraction of the samples; empty without weights.
        is_indexed: whether the tokens stay in shards.
        summary: the files that are skipped, and notes on the choice.
    """

    train: list[Task]
    held_out: list[Task]
    shares: list[float]
    is_indexed: bool
    summary: Summary


def plan_corpus(sources: Sequence[str], options: CorpusOptions) -> Plan:
    """Lists the sources. Raises like `list_sources`, and CONFIG_INVALID for unusable weights."""
    shares = _shares(options.data_weights, len(sources))
    train, held_out = (
        list_sources(x, options.text_field, token_dtype=options.token_dtype, split=split)
        for x, split in ((sources, Split.TRAIN), (options.held_out_data, Split.VALIDATION))
    )
    reserved = {x.file.identity: x.file.name for x in held_out.listed_files}
    listed_files = [x for x in train.listed_files if x.file.identity not in reserved]
    if sources and not listed_files:
        raise UsageError(
            Reason.DATA_EMPTY,
            "held_out_data takes all files of the data; name a validation split, or leave it out",
        )
    used = {x.file.name for x in (*listed_files, *held_out.listed_files)}
    skipped = {x: why for x, why in (held_out.skipped | train.skipped).items() if x not in used}
    notes = [
        f"{share:.2%} of the samples come from {without_credentials(source)}"
        for source, share in zip(sources, shares, strict=False)
    ]
    notes += [f"held out {some_of(list(reserved.values()))}"] if reserved else []
    warnings = train.warnings + _split_warnings(listed_files, sources)
    is_indexed = _is_indexed(options, sum(x.file.size for x in listed_files))
    return Plan(
        train=tasks_for(listed_files, in_place=is_indexed),
        held_out=tasks_for(held_out.listed_files, in_place=True),
        shares=shares,
        is_indexed=is_indexed,
        summary=Summary(skipped=skipped, warnings=warnings, notes=notes),
    )


def _split_warnings(listed_files: Sequence[ListedFile], sources: Sequence[str]) -> list[str]:
    """Warns of files that a shell may have named along with the training split."""
    given = set(map(posixpath.normpath, sources))
    named = [listed.file.name for listed in listed_files if listed.file.name in given]
    splits = {name: split_of(posixpath.basename(name)) for name in named}
    others = [name for name in named if splits[name] in EVALUATION]
    if not others or Split.TRAIN not in splits.values():
        return []
    return [
        f"the training data include {some_of(others)}; to leave out validation and test splits, "
        "give the folder, or put the pattern in quotes"
    ]


def _is_indexed(options: CorpusOptions, num_bytes: int) -> bool:
    if options.corpus_format != AUTO or options.data_weights:
        return options.corpus_format != "packed"
    is_large = num_bytes >= _INDEXED_FROM_BYTES
    if is_large and not options.prefers_index:
        logger.warning(
            "%.1f GB of data are packed into one file, which every learner reads at each start; "
            "for a new run, give --corpus-format indexed",
            num_bytes / 1e9,
        )
    return is_large and options.prefers_index


def _shares(weights: Sequence[str | float], num_sources: int) -> list[float]:
    words = " ".join(map(str, weights)).replace(",", " ").split()
    try:
        numbers = [float(word.removesuffix("%")) for word in words]
        total = math.fsum(numbers)
    except ValueError, OverflowError:
        numbers = []
        total = math.nan
    is_valid = 0 < total < math.inf and min(numbers) * TURNS >= total
    if words and not (is_valid and len(numbers) == num_sources):
        raise invalid(
            f"data_weights is {','.join(words)!r}; give a number for each of the {num_sources} "
            f"sources, each at least 1/{TURNS} of their sum, and put patterns in quotes"
        )
    return [round(x / total, 8) for x in numbers]
