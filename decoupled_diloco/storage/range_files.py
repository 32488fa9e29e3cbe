"""The files in a shard's store: checkpoints and log entries of its ranges.

    shard-1-of-4.fragment-0003.term-00000001.step-0000000099.checkpoint
    shard-1-of-4.fragment-0003.term-00000001.step-0000000123.entry

A shard writes no round records. Each file is named after the version that it produces, and an entry
names its base, so the synchronizer's record suffices to find them. A file that no record leads to
has no effect. The digests in these files cover only the range.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Container, Iterator
from contextlib import ExitStack, contextmanager
from io import BufferedIOBase
from pathlib import Path
from typing import Final, NamedTuple, Self

from decoupled_diloco.codecs import Payload
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Layout, Range, Share, ranges_of
from decoupled_diloco.outer import FragmentState, OuterStep
from decoupled_diloco.outer_registry import MissingOptimizerError
from decoupled_diloco.storage import fragment_files
from decoupled_diloco.storage.store_format import SHARDED_FORMAT, SHARDS_FOLDER, seal, unseal
from decoupled_diloco.values.versions import Version

_NAME: Final = re.compile(
    r"shard-(\d{1,3})-of-(\d{1,3})\.fragment-(\d{4,18})\.term-(\d{8,20})\.step-(\d{10,20})"
    r"\.(entry|checkpoint)"
)
_MAX_LINE_BYTES: Final = 4096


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
        share = Share(shard, num_shards)
        position = Position(term, global_step)
        return cls(share, fragment, position, match[6] == "entry")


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
def using(file: RangeFile) -> Iterator[None]:
    """Raises ``STORE_LOST`` if a file is missing, and ``STORE_CORRUPT`` if a reader refuses it."""
    try:
        yield
    except FileNotFoundError:
        raise DilocoError(Reason.STORE_LOST, f"{file.name} is missing") from None
    except MissingOptimizerError:
        raise
    except (ValueError, KeyError, DilocoError) as error:
        if isinstance(error, DilocoError) and error.reason is Reason.STORE_TOO_NEW:
            raise
        why = error.message if isinstance(error, DilocoError) else error
        raise DilocoError(Reason.STORE_CORRUPT, f"{file.name} is damaged: {why}") from error


def read_base(file: RangeFile, content: BufferedIOBase) -> Position:
    """Returns the version that a log entry starts from. Call it within `using`."""
    base = Position.of(fragment_files.read_entry_base(content)[0])
    if base >= file.position:
        raise ValueError("it does not build on an earlier version")
    return base


def apply_file(file: RangeFile, content: BufferedIOBase, before: Rebuilt | None) -> Rebuilt:
    """Reads a checkpoint, or applies a log entry to ``before``. Call it within `using`."""
    if not file.is_entry:
        facts = unseal(content.readline(_MAX_LINE_BYTES), (SHARDED_FORMAT,))
        if facts["name"] != file.name:
            raise ValueError(f"it was written as {facts['name']}")
        size = facts["num_bytes"]
        checksum = facts["content_checksum"]
        return Rebuilt(file.position, fragment_files.read_checkpoint(content, size, checksum))
    entry = fragment_files.read_entry(content)
    base = Position.of(entry.base)
    if before is None or (before.position, file.position) != (base, Position.of(entry.result)):
        raise ValueError("it belongs to other versions")
    state, update, _ = entry.step.apply(before.state)
    if not state.is_version(entry.result):
        raise entry.mismatch()
    return Rebuilt(file.position, state, base, entry.step, update)


def files_leading_to(
    checkpoint: RangeFile,
    existing: Container[RangeFile],
    base_of: Callable[[RangeFile], Position],
    held: Position | None = None,
) -> list[RangeFile]:
    """Returns the files that rebuild a version, oldest first.

    Args:
        checkpoint: names the version. The file need not exist.
        existing: the files of the store.
        base_of: returns the base of a log entry, or raises as `using`.
        held: a version in memory, from which the entries may start instead of a checkpoint.
    """
    entries: list[RangeFile] = []
    while checkpoint.position != held:
        if checkpoint in existing:
            return [checkpoint, *reversed(entries)]
        entries.append(checkpoint._replace(is_entry=True))
        checkpoint = checkpoint._replace(position=base_of(entries[-1]))
    return entries[::-1]


class StoredShards:
    """Reads whole fragments from a snapshot, or from the shards' stores in ``STORE/shards/``.

    Args:
        store: the directory of the snapshot or of the synchronizer's store.
        layout: the run's layout.
        num_shards: the number of shards that its newest record names.

    Attributes:
        missing: the shards of which no file was found.
    """

    def __init__(self, store: Path, layout: Layout, num_shards: int) -> None:
        self._layout = layout
        self._num_shards = num_shards
        paths = sorted([*store.glob("shard-*"), *(store / SHARDS_FOLDER).glob("*/shard-*")])
        self._paths = {file: path for path in paths if (file := RangeFile.parse(path.name))}
        found = {file.share for file in self._paths}
        shares = (Share(shard, num_shards) for shard in range(num_shards))
        self.missing = [x.shard for x in shares if x not in found and x.num_parameters(layout)]

    def __len__(self) -> int:
        return len(self._paths)

    def open(
        self, fragment: int, version: Version, stack: ExitStack
    ) -> Callable[[], FragmentState]:
        """Opens the files of a version at once, and returns a function that reads them, once.

        Raises:
            DilocoError: STORE_LOST or STORE_CORRUPT, also from that function.
        """
        opened: list[tuple[Range, list[tuple[RangeFile, BufferedIOBase]]]] = []
        for part in ranges_of(self._layout, fragment, self._num_shards):
            share = Share(part.shard, self._num_shards)
            target = RangeFile(share, fragment, Position.of(version), is_entry=False)
            files = [target]  # Reported as missing if the version has no log entry either.
            if target._replace(is_entry=True) in self._paths:
                files = files_leading_to(target, self._paths, self._base_of)
            opened.append((part, [(x, stack.enter_context(self._open(x))) for x in files]))

        def read() -> FragmentState:
            whole = FragmentState.empty(self._layout.fragments[fragment].num_elements)
            for part, contents in opened:
                rebuilt = None
                for file, content in contents:
                    with using(file):
                        rebuilt = apply_file(file, content, rebuilt)
                assert rebuilt is not None, "the first file is a checkpoint"
                whole.put(part.start, rebuilt.state)
            if not whole.is_version(version):
                why = f"the shards' ranges of fragment {fragment} are not version {version}"
                raise DilocoError(Reason.STORE_CORRUPT, why)
            return whole

        return read

    def _open(self, file: RangeFile) -> BufferedIOBase:
        with using(file):
            if file not in self._paths:
                raise FileNotFoundError(file.name)
            return self._paths[file].open("rb")

    def _base_of(self, entry: RangeFile) -> Position:
        with self._open(entry) as content, using(entry):
            return read_base(entry, content)
