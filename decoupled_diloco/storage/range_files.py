"""The files of a log: checkpoints and log entries of ranges.

    shard-1-of-4.fragment-0003.term-00000001.step-0000000099.checkpoint
    shard-1-of-4.fragment-0003.term-00000001.step-0000000123.entry

A synchronizer without shards is shard 0 of 1, whose one range is the whole fragment. Each file is
named after the version that it produces, and an entry names its base, so the versions in a round
record suffice to find them. A file that no record leads to has no effect. The digests in these
files cover only the range.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from io import BufferedIOBase
from pathlib import Path
from typing import Final, NamedTuple, Self

from decoupled_diloco.codecs import Payload
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Share
from decoupled_diloco.outer import FragmentState, OuterStep
from decoupled_diloco.outer_registry import MissingOptimizerError
from decoupled_diloco.storage import fragment_files
from decoupled_diloco.storage.store_format import SHARDED_FORMAT, seal, unseal
from decoupled_diloco.values.versions import Version

WHOLE: Final = Share(0, 1)
"""The share of a synchronizer that holds the fragments itself."""

_NAME: Final = re.compile(
    r"shard-(\d{1,3})-of-(\d{1,3})\.fragment-(\d{4,18})\.term-(\d{8,20})\.step-(\d{10,20})"
    r"\.(entry|checkpoint)"
)


class Position(NamedTuple):
    """A version without its digest. Later versions compare as greater."""

    term: int
    global_step: int

    @classmethod
    def of(cls, version: Version) -> Self:
        """Returns the position of a version."""
        return cls(version.term, version.global_step)


class RangeFile(NamedTuple):
    """Identifies the checkpoint of a version of a range, or the log entry that produces it."""

    share: Share
    fragment: int
    position: Position
    is_entry: bool

    @classmethod
    def of(cls, share: Share, fragment: int, version: Version) -> Self:
        """Returns the checkpoint of a version. It also names the version if no such file exists."""
        return cls(share, fragment, Position.of(version), False)

    def checkpoint_at(self, position: Position) -> RangeFile:
        """Returns the checkpoint of a version of the same range."""
        return RangeFile(self.share, self.fragment, position, False)

    def entry_at(self, position: Position) -> RangeFile:
        """Returns the log entry of a version of the same range."""
        return RangeFile(self.share, self.fragment, position, True)

    @property
    def name(self) -> str:
        """Its name in the store."""
        shard, num_shards = self.share
        term, global_step = self.position
        return (
            f"shard-{shard}-of-{num_shards}.fragment-{self.fragment:04d}.term-{term:08d}."
            f"step-{global_step:010d}.{'entry' if self.is_entry else 'checkpoint'}"
        )

    @classmethod
    def parse(cls, name: str) -> Self | None:
        """Returns the file with this name, or None for any other name."""
        if (match := _NAME.fullmatch(name)) is None:
            return None
        shard, num_shards, fragment, term, global_step = map(int, match.groups()[:-1])
        position = Position(term, global_step)
        return cls(Share(shard, num_shards), fragment, position, match[6] == "entry")


class Rebuilt(NamedTuple):
    """A version of a range.

    Attributes:
        position: its term and global step.
        state: its vectors.
        base: the version before it, if it comes from a log entry.
        step: the outer step of that entry.
        update: the scales and codes of that step's update.
    """

    position: Position
    state: FragmentState
    base: Position | None = None
    step: OuterStep | None = None
    update: memoryview | None = None


def encode_checkpoint(file: RangeFile, state: FragmentState) -> list[Payload]:
    """Returns the parts of a checkpoint: a sealed line, then a safetensors file."""
    parts = fragment_files.encode_checkpoint(state, "", file.fragment, Version(*file.position, b""))
    facts = {
        "format": SHARDED_FORMAT,
        "name": file.name,
        "num_bytes": sum(map(len, parts)),
        "content_checksum": fragment_files.checksum_of(parts),
    }
    return [seal(facts), *parts]


@contextmanager
def using(path: Path | str) -> Iterator[None]:
    """Raises ``STORE_LOST`` if a file is missing, and ``STORE_CORRUPT`` if a reader refuses it."""
    try:
        yield
    except FileNotFoundError:
        raise DilocoError(Reason.STORE_LOST, f"{path} is missing", path=path) from None
    except MissingOptimizerError:
        raise
    except (ValueError, KeyError, DilocoError) as error:
        if isinstance(error, DilocoError) and error.reason is Reason.STORE_TOO_NEW:
            raise
        why = error.message if isinstance(error, DilocoError) else error
        raise DilocoError(Reason.STORE_CORRUPT, f"{path} is damaged: {why}", path=path) from error


def read_facts(checkpoint: RangeFile, content: BufferedIOBase) -> tuple[int, str]:
    """Reads the size and checksum in a checkpoint's first line. Call it within `using`."""
    facts = unseal(content.readline(fragment_files.MAX_LINE_BYTES), (SHARDED_FORMAT,))
    if facts["name"] != checkpoint.name:
        raise ValueError(f"it was written as {facts['name']}")
    return facts["num_bytes"], facts["content_checksum"]


def apply_file(file: RangeFile, content: BufferedIOBase, before: Rebuilt | None) -> Rebuilt:
    """Reads a checkpoint, or applies a log entry to ``before``. Call it within `using`."""
    if not file.is_entry:
        state = fragment_files.read_checkpoint(content, *read_facts(file, content))
        return Rebuilt(file.position, state)
    entry = fragment_files.read_entry(content)
    base = Position.of(entry.base)
    if before is None or (before.position, file.position) != (base, Position.of(entry.result)):
        raise ValueError("it belongs to other versions")
    state, update, _ = entry.repeat(before.state)
    return Rebuilt(file.position, state, base, entry.step, update)


class RangeFiles:
    """Finds the files that rebuild a version, by following each log entry back to its base.

    Its methods block. They raise as `using`, or ``OSError`` for a file that cannot be read.

    Args:
        folder: where a missing file should have been.
        paths: the files that exist. Those with other names are ignored.
    """

    def __init__(self, folder: Path, paths: Iterable[Path]) -> None:
        self.folder = folder
        self._index(paths)

    def _index(self, paths: Iterable[Path]) -> None:
        ranges: defaultdict[tuple[Share, int], dict[RangeFile, Path]] = defaultdict(dict)
        for path in paths:
            if (file := RangeFile.parse(path.name)) is not None:
                ranges[file.share, file.fragment][file] = path
        self._ranges = ranges
        self._bases: dict[RangeFile, Position] = {}

    def __contains__(self, file: RangeFile) -> bool:
        return file in self._ranges[file.share, file.fragment]

    def paths(self) -> dict[RangeFile, Path]:
        """Returns all files."""
        found: dict[RangeFile, Path] = {}
        for files in list(self._ranges.values()):
            found.update(files)
        return found

    def path(self, file: RangeFile) -> Path:
        """Returns where a file is, or would be."""
        return self._ranges[file.share, file.fragment].get(file) or self.folder / file.name

    @contextmanager
    def reading(self, file: RangeFile) -> Iterator[BufferedIOBase]:
        """Opens a file, within `using`."""
        path = self.path(file)
        with using(path), path.open("rb") as content:
            yield content

    def base_of(self, entry: RangeFile) -> Position:
        """Returns the version that a log entry starts from."""
        if (base := self._bases.get(entry)) is None:
            with self.reading(entry) as content:
                base = Position.of(fragment_files.read_entry_base(content)[0])
                if base >= entry.position:
                    raise ValueError("it does not build on an earlier version")
            self._bases[entry] = base
        return base

    def leading_to(self, target: RangeFile, held: Position | None = None) -> list[RangeFile]:
        """Returns the newest checkpoint that a version builds on, and the log entries after it.

        Args:
            target: names the version.
            held: a version in memory, from which the entries may start instead of a checkpoint.
        """
        existing = self._ranges[target.share, target.fragment]
        entries: list[RangeFile] = []
        position = target.position
        while position != held:
            if (checkpoint := target.checkpoint_at(position)) in existing:
                return [checkpoint, *reversed(entries)]
            if (entry := target.entry_at(position)) not in existing:
                why = f"neither {self.path(checkpoint)} nor {self.path(entry)} exists"
                raise DilocoError(Reason.STORE_LOST, why, path=self.path(checkpoint))
            entries.append(entry)
            position = self.base_of(entry)
        return entries[::-1]
