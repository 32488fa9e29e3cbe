"""Reads a few files into one shard, and records the result so that the work is never repeated."""

import dataclasses
import hashlib
import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any, Final

import msgspec
import numpy as np

from decoupled_diloco import presence
from decoupled_diloco.files import fsync_path, storage_errors, write_file
from learner_client.train.sources.listing import ListedFile
from learner_client.train.sources.reading import Reading, TokenReader
from learner_client.train.sources.streams import OnBytes
from learner_client.train.sources.summary import Summary
from learner_client.train.sources.token_shards import BLOCK_TOKENS, Ids
from learner_client.train.tokens.index import DTYPES, TokenShard, digest_of, dtype_for

PART_BYTES: Final = 1 << 25
"""Stored bytes of small files that are read together. The hash of an index depends on it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Part:
    """The result of a `Task`, with its blocks' digests in hexadecimal and its highest id."""

    shard: TokenShard
    digests: str
    highest: int
    summary: Summary


@dataclass(frozen=True, slots=True)
class Task:
    """Consecutive files of one source. With ``avoids_copy``, one token shard that may stay put."""

    listed_files: list[ListedFile]
    avoids_copy: bool

    @property
    def size(self) -> int:
        """Stored bytes."""
        return sum(x.file.size for x in self.listed_files)

    def key(self, reading: Reading) -> str:
        """Returns a name that changes with anything that the result depends on."""
        tokenizer = reading.tokenizer and (reading.tokenizer.name, reading.tokenizer.end_of_text)
        sourced = ((listed.file, listed.source) for listed in self.listed_files)
        files = [(x.name, x.path, x.size, x.revision, source) for x, source in sourced]
        # Equal types can print differently, as "<u2" and "uint16" do.
        of_shards = (x.layout for x in self.listed_files if x.layout)
        layouts = [(x.dtype.str, x.offset, x.num_tokens) for x in of_shards]
        inputs = ascii((tokenizer, reading.text_field, self.avoids_copy, files, layouts))
        return hashlib.sha256(inputs.encode()).hexdigest()[:32]


def tasks_for(listed_files: Sequence[ListedFile], *, in_place: bool) -> list[Task]:
    """Groups files in a way that depends only on their order and sizes."""
    tasks: list[Task] = []
    room = 0
    for listed in listed_files:
        is_alone = in_place and listed.layout is not None
        if is_alone or room <= 0 or tasks[-1].listed_files[0].source != listed.source:
            tasks.append(Task([], is_alone))
            room = 0 if is_alone else PART_BYTES
        tasks[-1].listed_files.append(listed)
        room -= listed.file.size
    return tasks


def finished_part(task: Task, reading: Reading, folder: Path) -> Part | None:
    """Returns the result that `run_task` left in a folder, if there is one."""
    try:
        values = json.loads((folder / f"{task.key(reading)}.json").read_bytes())
        part = msgspec.convert(values, Part)
    except OSError, ValueError, msgspec.ValidationError:
        return None
    is_lost = part.shard.is_in_folder and not presence.exists(folder / part.shard.location)
    return None if is_lost else part


def run_task(task: Task, reading: Reading, folder: Path, on_bytes: OnBytes) -> None:
    """Reads the files, and leaves the result for `finished_part`. Raises like `TokenReader`."""
    reader = TokenReader(reading, on_bytes)
    key = task.key(reading)
    first = task.listed_files[0]
    chunks = (ids for listed in task.listed_files for ids in reader.read_file(listed))
    with storage_errors(folder, "writing"):
        if task.avoids_copy and first.layout and (location := first.file.location()):
            part = _part(reader, chunks, location, first.layout.dtype, first.layout.offset)
        else:
            width = max(x.layout.dtype.itemsize if x.layout else 4 for x in task.listed_files)
            vocab_size = min(reading.vocab_size, 256**width)
            part = write_part(reader, chunks, folder / f"{key}.npy", vocab_size)
        part = dataclasses.replace(part, shard=dataclasses.replace(part.shard, source=first.source))
        write_file(folder / f"{key}.json", json.dumps(dataclasses.asdict(part)))


def write_part(reader: TokenReader, chunks: Iterable[Ids], path: Path, vocab_size: int) -> Part:
    """Writes the ids that a reader yields to a ``.npy`` file."""
    dtype = DTYPES[dtype_for(vocab_size)]
    with path.open("w+b") as file:
        offset = _write_header(file, dtype, 0)
        file.writelines(ids.astype(dtype, copy=False).data for ids in chunks)
        _write_header(file, dtype, (file.tell() - offset) // dtype.itemsize)
        blocks = iter(lambda: file.read(BLOCK_TOKENS * dtype.itemsize), b"")
        part = _part(reader, (np.frombuffer(x, dtype) for x in blocks), path.name, dtype, offset)
    fsync_path(path)
    return part


def _write_header(file: IO[bytes], dtype: np.dtype[Any], length: int) -> int:
    """Returns the size of the header, which NumPy keeps the same for any length."""
    file.seek(0)
    header = {"descr": dtype.str, "fortran_order": False, "shape": (length,)}
    np.lib.format.write_array_header_1_0(file, header)
    return file.tell()


def _part(
    reader: TokenReader, blocks: Iterable[Ids], location: str, dtype: np.dtype[Any], offset: int
) -> Part:
    digests = b"".join(map(digest_of, blocks))
    shard = TokenShard(
        location=location,
        dtype=dtype.str,
        offset=offset,
        num_tokens=sum(x.num_tokens for x in reader.summary.files),
        digest=hashlib.sha256(digests).hexdigest(),
    )
    return Part(shard=shard, digests=digests.hex(), highest=reader.highest, summary=reader.summary)
