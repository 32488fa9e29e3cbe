"""A run's corpus: tokens that are written once, read by every learner and identified by hash.

A corpus folder holds ``train.bin`` and ``held_out.bin`` (little-endian token ids),
``corpus.json`` (see ``CorpusInfo``), ``sources.json`` (see ``Summary``) and the tokenizer's files.
A Hugging Face model adds ``model/`` (see ``architecture``). The folder appears whole or not at all.
The hash covers tokens, tokenizer and format, not the paths.
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
import os
import platform
import shutil
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any, Final

import numpy as np
import numpy.typing as npt

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.storage.files import fsync_path, storage_errors
from learner_client.train.images import ImageShape
from learner_client.train.python_docs import python_docs
from learner_client.train.sources.listing import Listing, list_sources
from learner_client.train.sources.reading import OnProgress, TokenReader, tokenizer_for
from learner_client.train.sources.streams import without_credentials
from learner_client.train.sources.summary import MAX_BAD_FRACTION, SUMMARY_FILE, load_summary
from learner_client.train.sources.token_shards import MAX_VOCAB_SIZE
from learner_client.train.tokenizer import Tokenizer, load_tokenizer

FORMAT_VERSION: Final = 1
TRAIN_FILE: Final = "train.bin"
HELD_OUT_FILE: Final = "held_out.bin"
INFO_FILE: Final = "corpus.json"

_ALL_FILE = "all.tmp"
_HELD_OUT_PIECE = 4096
_MAX_HELD_OUT_PIECES = 64
_COPY_TOKENS = 1 << 22
DTYPES: Final[dict[str, np.dtype[Any]]] = {
    "uint8": np.dtype("<u1"),
    "uint16": np.dtype("<u2"),
    "uint32": np.dtype("<u4"),
}

Tokens = npt.NDArray[np.unsignedinteger[Any]]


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
        format_version: version of the folder's format.
        images: the image size, for an image corpus (see ``image_corpus``). The tokens are then the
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
    format_version: int = FORMAT_VERSION
    images: ImageShape | None = None

    def num_samples(self, sequence_length: int) -> int:
        """Returns how many windows, or images, there are to train on."""
        if self.images:
            return self.num_tokens // (self.images.num_values + 1)
        return num_windows(self.num_tokens, sequence_length)

    def to_json(self) -> str:
        """Returns the JSON text of ``corpus.json``."""
        values = {k: v for k, v in dataclasses.asdict(self).items() if v is not None}
        return json.dumps(values, indent=2) + "\n"


@dataclass(frozen=True, slots=True, kw_only=True)
class Corpus:
    """An opened corpus.

    Attributes:
        info: the contents of ``corpus.json``.
        train: ``[num_tokens]`` token ids, a read-only memory map.
        held_out: ``[num_held_out_tokens]`` token ids, a read-only memory map.
        folder: the corpus folder.
    """

    info: CorpusInfo
    train: Tokens
    held_out: Tokens
    folder: Path

    def tokenizer(self) -> Tokenizer | None:
        """Rebuilds the tokenizer that made the tokens; None if the corpus has none.

        Raises:
            UsageError: see ``load_tokenizer``.
        """
        return load_tokenizer(self.info.tokenizer, self.folder)


def num_windows(num_tokens: int, sequence_length: int) -> int:
    """Returns how many windows there are in ``num_tokens`` training tokens."""
    return max(num_tokens - 1, 0) // sequence_length


def write_corpus(
    sources: Sequence[str],
    destination: Path,
    tokenizer: Tokenizer,
    *,
    sequence_length: int,
    held_out_fraction: float = 0.05,
    text_field: str = "text",
    max_bad_fraction: float = MAX_BAD_FRACTION,
    on_progress: OnProgress | None = None,
    add_files: Callable[[Path, CorpusInfo, Tokenizer | None], None] | None = None,
) -> CorpusInfo:
    """Reads all sources and writes the corpus folder of a run.

    The held-out tokens are pieces spread evenly over the text, so that they resemble it.

    Args:
        sources: see ``list_sources``. If empty, the default corpus is used.
        destination: the folder to create; its parents are created too.
        tokenizer: makes the tokens. With the byte tokenizer, token shards set the vocabulary.
        sequence_length: tokens per training sequence, to refuse a text that is too short.
        held_out_fraction: share of the tokens kept for evaluation, above 0 and below 1.
        text_field: the field of a record that holds the text.
        max_bad_fraction: share of the records that may be skipped.
        on_progress: called as the files are read.
        add_files: writes more into the folder before it appears.

    Raises:
        UsageError: DATA_MISSING, DATA_EMPTY, DATA_BINARY (see ``list_sources`` and
            ``TokenReader``); CONFIG_INVALID for a fraction out of range; CONFIG_CONFLICT when
            ``destination`` already holds something.
        DilocoError: DISK_FULL, STORAGE_FAILED.
    """
    if not 0.0 < held_out_fraction < 1.0:
        raise UsageError(
            Reason.CONFIG_INVALID,
            f"held-out fraction {held_out_fraction} is not between 0 and 1; 0.05 is usual",
        )
    listing = list_sources(sources, text_field)
    used = tokenizer_for(listing, tokenizer)
    reader = TokenReader(
        used, text_field=text_field, max_bad_fraction=max_bad_fraction, on_progress=on_progress
    )
    with new_corpus(destination) as building:
        unsplit = _write_tokens(building, sources, reader, listing, used)
        num_held_out = _num_held_out(unsplit, held_out_fraction, sequence_length)
        info = _split(building, unsplit, num_held_out)
        reader.summary.save(building)
        if used:
            used.save(building)
        if add_files:
            add_files(building, info, used)
    return info


@contextmanager
def new_corpus(destination: Path) -> Iterator[Path]:
    """Yields a temporary folder that then becomes ``destination``. Raises like `write_corpus`."""
    with storage_errors(destination, "writing"):
        _refuse_occupied(destination)
        destination.parent.mkdir(parents=True, exist_ok=True)
        building = Path(tempfile.mkdtemp(prefix=f".{destination.name}.", dir=destination.parent))
        try:
            yield building
            _publish(building, destination)
        finally:
            shutil.rmtree(building, ignore_errors=True)


def _refuse_occupied(destination: Path) -> None:
    occupied = any(destination.iterdir()) if destination.is_dir() else destination.exists()
    if occupied:
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            f"{destination} already exists; a corpus is written once: open it, "
            "or choose another folder",
            path=destination,
        )


def dtype_for(vocab_size: int) -> str:
    """Returns the smallest of `DTYPES` that holds ``vocab_size`` ids."""
    return "uint8" if vocab_size <= 1 << 8 else "uint16" if vocab_size <= 1 << 16 else "uint32"


def _write_tokens(
    building: Path,
    sources: Sequence[str],
    reader: TokenReader,
    listing: Listing,
    tokenizer: Tokenizer | None,
) -> CorpusInfo:
    """Writes all tokens to one file, and describes them as if none were held out."""
    names = tuple(map(without_credentials, sources))
    if sources:
        chunks = reader.read_files(listing)
    else:
        names = (f"python-docs {platform.python_version()}",)
        chunks = reader.read_texts(names[0], python_docs())
    dtype = dtype_for(tokenizer.vocab_size if tokenizer else MAX_VOCAB_SIZE)
    num_tokens = highest = 0
    with (building / _ALL_FILE).open("wb") as file:
        for ids in chunks:
            file.write(ids.astype(DTYPES[dtype], copy=False).data)
            num_tokens, highest = num_tokens + len(ids), max(highest, int(ids.max(initial=0)))
    return CorpusInfo(
        hash="",
        num_tokens=num_tokens,
        num_held_out_tokens=0,
        vocab_size=tokenizer.vocab_size if tokenizer else highest + 1,
        dtype=dtype,
        tokenizer=tokenizer.name if tokenizer else "",
        sources=names,
        num_documents=reader.summary.num_documents,
    )


def _num_held_out(info: CorpusInfo, held_out_fraction: float, sequence_length: int) -> int:
    """Returns how many tokens to hold out; refuses a text too short to train on the rest."""
    num_all = info.num_tokens
    if num_all == 0:
        raise UsageError(
            Reason.DATA_EMPTY,
            f"no text in {', '.join(info.sources)}; give files that are not empty",
        )
    num_held_out = max(2, round(num_all * held_out_fraction))
    if num_all - num_held_out < sequence_length + 1:
        raise UsageError(
            Reason.DATA_EMPTY,
            f"the text is too short: {num_all} tokens, of which {num_held_out} are held out; "
            f"one training sequence takes {sequence_length + 1} (sequence_length + 1): "
            "give more text or lower sequence_length",
            num_tokens=num_all,
        )
    return num_held_out


def _split(building: Path, info: CorpusInfo, num_held_out: int) -> CorpusInfo:
    """Cuts all tokens into ``train.bin`` and ``held_out.bin`` and writes ``corpus.json``."""
    tokens = np.memmap(building / _ALL_FILE, dtype=DTYPES[info.dtype], mode="r")
    num_all, dtype = len(tokens), dtype_for(info.vocab_size)
    num_pieces = min(max(num_held_out // _HELD_OUT_PIECE, 1), _MAX_HELD_OUT_PIECES)
    with (
        (building / TRAIN_FILE).open("wb") as train,
        (building / HELD_OUT_FILE).open("wb") as held_out,
    ):
        for index in range(num_pieces):
            start, stop = num_all * index // num_pieces, num_all * (index + 1) // num_pieces
            share = num_held_out * (index + 1) // num_pieces - num_held_out * index // num_pieces
            _copy(tokens[start : stop - share], train, dtype)
            _copy(tokens[stop - share : stop], held_out, dtype)
    del tokens
    (building / _ALL_FILE).unlink()
    info = dataclasses.replace(
        info, dtype=dtype, num_tokens=num_all - num_held_out, num_held_out_tokens=num_held_out
    )
    return describe(building, info)


def _copy(tokens: Tokens, file: IO[bytes], dtype: str) -> None:
    for start in range(0, len(tokens), _COPY_TOKENS):
        file.write(tokens[start : start + _COPY_TOKENS].astype(DTYPES[dtype], copy=False).data)


def describe(building: Path, info: CorpusInfo) -> CorpusInfo:
    """Writes ``corpus.json`` beside the two files; returns ``info`` with their hash."""
    info = dataclasses.replace(info, hash=_hash(building, info))
    (building / INFO_FILE).write_text(info.to_json(), encoding="utf-8")
    return info


def _hash(folder: Path, info: CorpusInfo) -> str:
    header = [info.format_version, info.tokenizer, info.dtype, info.vocab_size, info.num_tokens]
    header += dataclasses.astuple(info.images) if info.images else ()
    digest = hashlib.sha256(json.dumps(header).encode())
    for name in (TRAIN_FILE, HELD_OUT_FILE):
        with (folder / name).open("rb") as file:
            while chunk := file.read(1 << 20):
                digest.update(chunk)
    return digest.hexdigest()


def _publish(building: Path, destination: Path) -> None:
    for path in building.rglob("*"):
        fsync_path(path)
    fsync_path(building)
    building.chmod(0o755)
    os.rename(building, destination)
    fsync_path(destination.parent)


def open_corpus(folder: Path, expected_hash: str | None = None) -> Corpus:
    """Opens a corpus folder and verifies every byte of it.

    Args:
        folder: a folder that ``write_corpus`` wrote.
        expected_hash: the run's corpus hash. None or empty skips the comparison.

    Raises:
        UsageError: DATA_MISSING when the folder or a file of it is missing, DATA_MISMATCH when
            the hash differs from the run's or the files differ from their own description.
        DilocoError: STORAGE_FAILED.
    """
    info = read_info(folder)
    arrays: list[Tokens] = []
    for name, count in ((TRAIN_FILE, info.num_tokens), (HELD_OUT_FILE, info.num_held_out_tokens)):
        try:
            size = (folder / name).stat().st_size
        except OSError as error:
            raise _missing(folder, name) from error
        if size != count * DTYPES[info.dtype].itemsize:
            raise _damaged(folder, f"{name} has {size} bytes where {count} tokens are recorded")
        with storage_errors(folder / name, "reading"):
            arrays.append(np.memmap(folder / name, dtype=DTYPES[info.dtype], mode="r"))
    with storage_errors(folder, "reading"):
        found_hash = _hash(folder, info)
    if found_hash != info.hash:
        raise _damaged(folder, "its tokens do not have the recorded hash")
    if expected_hash and info.hash != expected_hash:
        raise UsageError(
            Reason.DATA_MISMATCH,
            f"corpus {folder} has hash {info.hash[:12]} where the run has {expected_hash[:12]}; "
            "every learner of a run trains on the same corpus: copy the run's corpus folder here",
            path=folder,
        )
    return Corpus(info=info, train=arrays[0], held_out=arrays[1], folder=folder)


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
    return [
        *lines,
        sizes + (f"; all files are listed in {folder / SUMMARY_FILE}" if summary else ""),
    ]


def read_info(folder: Path) -> CorpusInfo:
    """Reads ``corpus.json`` without verifying the tokens. Raises like `open_corpus`."""
    try:
        text = (folder / INFO_FILE).read_text(encoding="utf-8")
    except UnicodeDecodeError as error:
        raise _damaged(folder, f"{INFO_FILE} is not text") from error
    except OSError as error:
        raise _missing(folder, INFO_FILE) from error
    try:
        values = json.loads(text)
        images = ImageShape(**values["images"]) if "images" in values else None
        info = CorpusInfo(**{**values, "sources": tuple(values["sources"]), "images": images})
        counts = (info.num_tokens, info.num_held_out_tokens, info.vocab_size)
        well_formed = info.dtype in DTYPES and all(type(n) is int and n > 0 for n in counts)
    except (ValueError, TypeError, KeyError, RecursionError) as error:
        raise _damaged(folder, f"{INFO_FILE} is not the description of a corpus") from error
    if not well_formed:
        raise _damaged(folder, f"{INFO_FILE} holds invalid values")
    if info.format_version != FORMAT_VERSION:
        raise _damaged(
            folder, f"format {info.format_version} is not format {FORMAT_VERSION} of this version"
        )
    return info


def _missing(folder: Path, name: str) -> UsageError:
    return UsageError(
        Reason.DATA_MISSING,
        f"{folder} is not a corpus: {name} is missing; give the run's corpus folder",
        path=folder,
    )


def _damaged(folder: Path, why: str) -> UsageError:
    return UsageError(
        Reason.DATA_MISMATCH,
        f"corpus {folder} is damaged: {why}; write it again from its sources",
        path=folder,
    )
