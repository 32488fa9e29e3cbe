"""A run's corpus: tokens that are written once, read by every learner and identified by hash.

A corpus folder holds ``held_out.bin`` (little-endian token ids), ``corpus.json`` (see
``CorpusInfo``), ``sources.json`` (see ``Summary``) and the tokenizer's files. A packed corpus has
its training tokens in ``train.bin``. An indexed corpus refers to shards (see ``tokens.index``).
A Hugging Face model adds ``model/`` (see ``model_config``). The folder appears whole or not at all.
The hash covers tokens, tokenizer and format, not the paths.
"""

import dataclasses
import hashlib
import json
import os
import platform
import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import astuple, dataclass
from pathlib import Path
from typing import Any, Final

import msgspec
import numpy as np
import numpy.typing as npt

from decoupled_diloco import presence
from decoupled_diloco.config.tables import from_table
from decoupled_diloco.errors import Reason, UsageError, conflict
from decoupled_diloco.files import fsync_path, storage_errors
from decoupled_diloco.text import without_credentials
from learner_client.train.python_docs import python_docs
from learner_client.train.sources.reading import Reading, TokenReader
from learner_client.train.sources.summary import SUMMARY_FILE, load_summary
from learner_client.train.tokenizer import BYTES, Tokenizer, load_tokenizer
from learner_client.train.tokens.assembly import HELD_OUT_FILE, TRAIN_FILE, assemble
from learner_client.train.tokens.cache import CACHE_MB, CachedTokens
from learner_client.train.tokens.index import DTYPES, INDEX_FILE, ShardIndex, dtype_for
from learner_client.train.tokens.mixture import windows_by_source
from learner_client.train.tokens.parts import Part, Task, write_part
from learner_client.train.tokens.plan import CorpusOptions, Plan, plan_corpus
from learner_client.train.tokens.workers import OnProgress, parts_folder, run_tasks

PACKED: Final = 1
INDEXED: Final = 2
"""The format versions."""
INFO_FILE: Final = "corpus.json"

_DEFAULT_SOURCE: Final = f"python-docs {platform.python_version()}"

Tokens = npt.NDArray[np.unsignedinteger[Any]]


@dataclass(frozen=True, slots=True)
class ImageShape:
    """The size of every image of a corpus.

    Raises:
        ValueError: a size is not positive.
    """

    height: int
    width: int
    channels: int

    def __post_init__(self) -> None:
        if min(astuple(self)) <= 0:
            raise ValueError(f"{self} is not the size of an image")

    @property
    def num_values(self) -> int:
        """Pixels times channels."""
        return self.height * self.width * self.channels


@dataclass(frozen=True, slots=True, kw_only=True)
class CorpusInfo:
    """The contents of ``corpus.json``.

    Attributes:
        hash: SHA-256 over format, tokenizer and all tokens; a setting of the run.
        num_tokens: tokens to train on.
        num_held_out_tokens: tokens kept for evaluation; never trained on.
        vocab_size: number of token ids.
        dtype: ``uint8``, ``uint16`` or ``uint32``, of both files.
        tokenizer: ``Tokenizer.name`` of the tokenizer used; empty if the ids came without one.
        sources: a human-readable list of the text's sources.
        num_documents: records, plain text files and token shards that were read.
        format_version: `PACKED` or `INDEXED`.
        images: the image size, for an image corpus (see ``images``). The tokens are then the
            records' values, the vocabulary is the classes, and there is no tokenizer.
    """

    hash: str
    num_tokens: int
    num_held_out_tokens: int
    vocab_size: int
    dtype: str
    tokenizer: str
    sources: tuple[str, ...]
    num_documents: int
    format_version: int = PACKED
    images: ImageShape | None = None

    def num_samples(self, sequence_length: int) -> int:
        """Returns how many windows, or images, there are to train on."""
        if self.images:
            return self.num_tokens // (self.images.num_values + 1)
        return max(self.num_tokens - 1, 0) // sequence_length

    def to_json(self) -> str:
        """Returns the JSON text of ``corpus.json``."""
        values = {k: v for k, v in dataclasses.asdict(self).items() if v is not None}
        return json.dumps(values, indent=2) + "\n"


@dataclass(frozen=True, slots=True, kw_only=True)
class Corpus:
    """An opened corpus.

    Attributes:
        train: ``[num_tokens]`` token ids, a read-only memory map or the shards of an index.
        held_out: ``[num_held_out_tokens]`` token ids, a read-only memory map.
    """

    info: CorpusInfo
    train: Tokens | CachedTokens
    held_out: Tokens
    folder: Path

    def tokenizer(self) -> Tokenizer | None:
        """Rebuilds the tokenizer that made the tokens; None if the corpus has none.

        Raises:
            UsageError: see ``load_tokenizer``.
        """
        return load_tokenizer(self.info.tokenizer, self.folder)


AddFiles = Callable[[Path, CorpusInfo, Tokenizer | None], None]
"""Writes more into a corpus folder before it appears."""


def write_corpus(
    sources: Sequence[str],
    destination: Path,
    tokenizer: Tokenizer,
    *,
    sequence_length: int,
    on_progress: OnProgress | None = None,
    add_files: AddFiles | None = None,
    **settings: Any,  # noqa: ANN401 - the fields of CorpusOptions
) -> CorpusInfo:
    """Reads all sources and writes the corpus folder of a run. It continues an interrupted call.

    Without ``sources`` (see ``list_sources``), it uses the default corpus. With the byte tokenizer,
    token shards set the vocabulary. A text shorter than ``sequence_length`` tokens is refused. For
    ``settings``, see `CorpusOptions`.

    Raises:
        UsageError: as ``plan_corpus`` and ``TokenReader``; CONFIG_CONFLICT when ``destination``
            already holds something.
        DilocoError: DISK_FULL, STORAGE_FAILED, UNAVAILABLE.
    """
    options = CorpusOptions(**settings)
    plan = plan_corpus(sources, options)
    tasks = [*plan.train, *plan.held_out]
    used = _tokenizer_for(tasks, tokenizer) if sources else tokenizer
    tolerated = options.max_bad_fraction
    reading = Reading(tokenizer=used, text_field=options.text_field, max_bad_fraction=tolerated)
    names = tuple(map(without_credentials, sources)) or (_DEFAULT_SOURCE,)
    with parts_folder(destination, tasks) as scratch, new_corpus(destination) as building:
        parts = []
        if not sources:
            reader = TokenReader(reading)
            chunks = reader.read_texts(_DEFAULT_SOURCE, python_docs())
            parts.append(write_part(reader, chunks, scratch / "default.npy", reading.vocab_size))
        parts += run_tasks(tasks, reading, scratch, on_progress or (lambda *_: None))
        _summarize(plan, parts, names, tolerated)
        vocab_size = used.vocab_size if used else 1 + max(x.highest for x in parts)
        dtype = dtype_for(vocab_size)
        fraction = options.held_out_fraction
        sizes = assemble(plan, parts, scratch, building, dtype=dtype, fraction=fraction)
        _check_length(plan, building, *sizes, sequence_length)
        info = CorpusInfo(
            hash="",
            num_tokens=sizes[0],
            num_held_out_tokens=sizes[1],
            vocab_size=vocab_size,
            dtype=dtype,
            tokenizer=used.name if used else "",
            sources=names,
            num_documents=plan.summary.num_documents,
            format_version=INDEXED if plan.is_indexed else PACKED,
        )
        info = describe(building, info)
        plan.summary.save(building)
        if used:
            used.save(building)
        if add_files:
            add_files(building, info, used)
    return info


@contextmanager
def new_corpus(destination: Path) -> Iterator[Path]:
    """Yields a temporary folder that then becomes ``destination``. Raises like `write_corpus`."""
    with storage_errors(destination, "writing"):
        is_empty = presence.is_dir(destination) and not any(destination.iterdir())
        if presence.exists(destination) and not is_empty:
            raise conflict(
                f"{destination} already exists; a corpus is written once: open it, "
                "or choose another folder"
            )
        destination.parent.mkdir(parents=True, exist_ok=True)
        building = destination.with_name(f".{destination.name}.new")
        shutil.rmtree(building, ignore_errors=True)  # A killed process leaves it behind.
        building.mkdir()
        try:
            yield building
            for path in (*building.rglob("*"), building):
                fsync_path(path)
            building.chmod(0o755)
            os.rename(building, destination)
            fsync_path(destination.parent)
        finally:
            shutil.rmtree(building, ignore_errors=True)


def _tokenizer_for(tasks: Sequence[Task], tokenizer: Tokenizer) -> Tokenizer | None:
    """Returns the tokenizer of the corpus, or None for ids whose tokenizer is not named."""
    listed_files = [listed for task in tasks for listed in task.listed_files]
    with_ids = [x.file.name for x in listed_files if x.holds_ids]
    if not with_ids or tokenizer.name != BYTES:
        return tokenizer
    if len(with_ids) < len(listed_files):
        raise conflict(
            f"{with_ids[0]} holds token ids and other sources hold text; give the --tokenizer "
            "that wrote the ids, so that both use one vocabulary"
        )
    return None


def _summarize(plan: Plan, parts: list[Part], names: Sequence[str], max_bad: float) -> None:
    """Completes the plan's summary, and refuses data that is bad or empty as a whole."""
    summary = plan.summary
    for part in parts:
        summary.extend(part.summary)
    summary.check_bad_records(max_bad)
    summary.warn_of_empty_files()
    train = [x.shard for x in parts[: len(parts) - len(plan.held_out)]]
    if not any(x.num_tokens for x in train):
        raise UsageError(
            Reason.DATA_EMPTY, f"no text in {', '.join(names)}; give files that are not empty"
        )
    if count := sum(not x.is_in_folder for x in train):
        summary.notes.append(f"token shards that learners read in place, so keep them: {count:,}")


def _check_length(
    plan: Plan, building: Path, num_tokens: int, num_held_out: int, sequence_length: int
) -> None:
    if num_tokens < sequence_length + 1:
        raise UsageError(
            Reason.DATA_EMPTY,
            f"the text is too short: {num_tokens + num_held_out} tokens, of which {num_held_out} "
            f"are held out; one training sequence takes {sequence_length + 1} "
            "(sequence_length + 1): give more text or lower sequence_length",
        )
    if plan.shares:  # Refuses a weighted source that is too short, or else every learner would.
        windows_by_source(ShardIndex.load(building), sequence_length)


def describe(building: Path, info: CorpusInfo) -> CorpusInfo:
    """Writes ``corpus.json`` beside the tokens; returns ``info`` with their hash."""
    info = dataclasses.replace(info, hash=_hash(building, info, _index_of(building, info)))
    (building / INFO_FILE).write_text(info.to_json(), encoding="utf-8")
    return info


def _hash(folder: Path, info: CorpusInfo, index: ShardIndex | None) -> str:
    header = [info.format_version, info.tokenizer, info.dtype, info.vocab_size, info.num_tokens]
    header += dataclasses.astuple(info.images) if info.images else ()
    digest = hashlib.sha256(json.dumps(header).encode() + (index.identity() if index else b""))
    for name in (HELD_OUT_FILE,) if index else (TRAIN_FILE, HELD_OUT_FILE):
        with (folder / name).open("rb") as file:
            hashlib.file_digest(file, lambda: digest)
    return digest.hexdigest()


def open_corpus(
    folder: Path, expected_hash: str | None = None, *, cache_mb: float = CACHE_MB
) -> Corpus:
    """Opens and verifies a corpus folder. The shards of an index are verified as they are read.

    ``expected_hash`` is the run's corpus hash, if it has one. ``cache_mb`` is the memory for the
    blocks of an indexed corpus, in MB.

    Raises:
        UsageError: DATA_MISSING when the folder or a file of it is missing, DATA_MISMATCH when
            the hash differs from the run's or the files differ from their own description.
        DilocoError: STORAGE_FAILED.
    """
    info = read_info(folder)
    index = _index_of(folder, info)
    train = index or _mapped(folder, TRAIN_FILE, info.dtype, info.num_tokens)
    held_out = _mapped(folder, HELD_OUT_FILE, info.dtype, info.num_held_out_tokens)
    with storage_errors(folder, "reading"):
        found_hash = _hash(folder, info, index)
    if found_hash != info.hash:
        raise _damaged(folder, "its tokens do not have the recorded hash")
    if expected_hash and info.hash != expected_hash:
        raise UsageError(
            Reason.DATA_MISMATCH,
            f"corpus {folder} has hash {info.hash[:12]} where the run has {expected_hash[:12]}; "
            "every learner of a run trains on the same corpus: copy the run's corpus folder here",
        )
    tokens = CachedTokens(train, cache_mb) if isinstance(train, ShardIndex) else train
    return Corpus(info=info, train=tokens, held_out=held_out, folder=folder)


def _index_of(folder: Path, info: CorpusInfo) -> ShardIndex | None:
    with _required(folder, INDEX_FILE):
        try:
            return ShardIndex.load(folder) if info.format_version == INDEXED else None
        except (ValueError, TypeError, KeyError, RecursionError, msgspec.ValidationError) as error:
            raise _damaged(folder, f"{INDEX_FILE} is not a list of shards") from error


def _mapped(folder: Path, name: str, dtype: str, count: int) -> Tokens:
    with _required(folder, name) as path:
        size = path.stat().st_size
    if size != count * DTYPES[dtype].itemsize:
        raise _damaged(folder, f"{name} has {size} bytes where {count} tokens are recorded")
    with storage_errors(path, "reading"):
        return np.memmap(path, dtype=DTYPES[dtype], mode="r")


def describe_sources(folder: Path, info: CorpusInfo) -> list[str]:
    """Returns lines for the user on what a corpus was made of, and what was skipped."""
    summary = load_summary(folder)
    lines = summary.describe() if summary else [f"read {', '.join(info.sources)}"]
    if info.images:
        return [*lines, f"{info.num_samples(1):,} of {info.num_documents:,} images to train on"]
    if not info.tokenizer:
        lines.append(
            f"warning: the ids are taken as they are, with a vocabulary of {info.vocab_size:,}; "
            "without --tokenizer, the model cannot be sampled from or scored"
        )
    sizes = f"{info.num_tokens:,} tokens to train on, {info.num_held_out_tokens:,} held out"
    listed = f"; all files are listed in {folder / SUMMARY_FILE}" if summary else ""
    return [*lines, sizes + listed]


def read_info(folder: Path) -> CorpusInfo:
    """Reads ``corpus.json`` without verifying the tokens. Raises like `open_corpus`."""
    with _required(folder, INFO_FILE) as path:
        return parse_info(path.read_bytes(), folder)


def parse_info(content: bytes, folder: Path | str) -> CorpusInfo:
    """Parses the ``corpus.json`` of a folder. Raises UsageError (DATA_MISMATCH)."""
    try:
        info = from_table(CorpusInfo, json.loads(content), INFO_FILE)
    except (ValueError, TypeError, AttributeError, RecursionError) as error:
        raise _damaged(folder, f"{INFO_FILE} is not the description of a corpus") from error
    counts = (info.num_tokens, info.num_held_out_tokens, info.vocab_size)
    if info.dtype not in DTYPES or min(counts) <= 0:
        raise _damaged(folder, f"{INFO_FILE} holds invalid values")
    if info.format_version not in (PACKED, INDEXED):
        raise _damaged(folder, f"format {info.format_version} is unknown to this version")
    return info


@contextmanager
def _required(folder: Path, name: str) -> Iterator[Path]:
    """Yields the path of a file that every such corpus has."""
    try:
        yield folder / name
    except OSError as error:
        why = f"{folder} is not a corpus: {name} is missing; give the run's corpus folder"
        raise UsageError(Reason.DATA_MISSING, why) from error


def _damaged(folder: Path | str, why: str) -> UsageError:
    return UsageError(
        Reason.DATA_MISMATCH,
        f"corpus {folder} is damaged: {why}; write it again from its sources",
    )
