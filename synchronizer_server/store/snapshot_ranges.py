"""The model in a snapshot: the files of a log, beside the record.

Shards write one checkpoint for each range. These can be read into the ranges of any other number of
shards, or into whole fragments.
"""

import io
import re
import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from decoupled_diloco.codecs import Payload
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.files import storage_errors
from decoupled_diloco.layout import Layout, Range, Share, ranges_of
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.storage import locations, objects
from decoupled_diloco.storage.locations import read_if_exists
from decoupled_diloco.storage.range_files import RangeFile, RangeFiles, apply_file, using
from decoupled_diloco.storage.snapshots import MANIFEST
from decoupled_diloco.storage.store_format import RUN_FILE, SHARDED_FORMAT, described_layout, seal
from decoupled_diloco.values.urls import Url
from decoupled_diloco.values.versions import Version
from synchronizer_server.store.envelope import Envelope, decode_run
from synchronizer_server.store.files import check_range_file, write_shared

_TOKEN: Final = re.compile(r"[0-9a-f]{16}")


@dataclass(frozen=True, slots=True)
class SnapshotRanges:
    """The range files of one snapshot. Methods block, and raise DilocoError if the storage fails.

    Attributes:
        folder: the snapshot's folder or URL.
        num_shards: the number of shards whose ranges it holds.
    """

    folder: Path | Url
    num_shards: int

    @property
    def location(self) -> str:
        """The folder, as another process can find it."""
        return str(self.folder if isinstance(self.folder, Url) else self.folder.absolute())

    def encode(self) -> bytes:
        """Returns the contents of a file that points to this snapshot, for `pending_restore`."""
        return seal(
            {"format": SHARDED_FORMAT, "location": self.location, "num_shards": self.num_shards}
        )

    def file(self, shard: int, fragment: int, version: Version) -> RangeFile:
        """Returns the checkpoint of a range."""
        return RangeFile.of(Share(shard, self.num_shards), fragment, version)

    # -- finding the folder -----------------------------------------------------------------------

    def mark(self) -> str:
        """Puts a marker into the folder, and returns its token."""
        token = secrets.token_hex(8)
        self.write(_marker(token), [b"this snapshot is being written\n"])
        return token

    def unmark(self, token: str) -> None:
        """Removes a marker."""
        locations.remove([self.folder / _marker(token)])

    def find(self, token: str = "") -> None:
        """Raises unless this process sees the marker, or without a token the complete snapshot."""
        if not read_if_exists(self.folder / (_marker(token) if token else MANIFEST)):
            raise DilocoError(Reason.SNAPSHOT_NOT_FOUND, f"the snapshot is not at {self.folder}")

    # -- ranges -----------------------------------------------------------------------------------

    def write(self, name: str, parts: Sequence[Payload]) -> None:
        """Writes a whole file durably."""
        write_shared(self.folder / name, *parts)

    def read(self, layout: Layout, fragment: int, version: Version, wanted: Range) -> FragmentState:
        """Returns the state of any range of a fragment, from the files that overlap it.

        Raises:
            DilocoError: STORE_LOST or STORE_CORRUPT, naming the file.
        """
        state = FragmentState.empty(wanted.num_elements)
        for part in ranges_of(layout, fragment, self.num_shards):
            start = max(part.start, wanted.start)
            stop = min(part.stop, wanted.stop)
            if start < stop:
                stored = self._read(self.file(part.shard, fragment, version), part.num_elements)
                state.put(
                    start - wanted.start, stored.within(start - part.start, stop - part.start)
                )
                del stored  # before the next file is read
        return state

    def _read(self, file: RangeFile, num_elements: int) -> FragmentState:
        path = self.folder / file.name
        # Outside `using`, which would report an outage as damage.
        source = io.BytesIO(objects.read(path)) if isinstance(path, Url) else path
        with (
            storage_errors(Path(file.name)),
            using(file.name),
            source.open("rb") if isinstance(source, Path) else source as content,
        ):
            state = apply_file(file, content, None).state
            if len(state.published) != num_elements:
                raise ValueError("it holds a range of another length")
        return state

    def verify(self, envelope: Envelope, pinned: Path) -> None:
        """Raises STORE_LOST or STORE_CORRUPT for a file of the model.

        Objects are not downloaded for this. Their checksums are compared when they are read.

        Args:
            envelope: the snapshot's record.
            pinned: a local folder with the files that the synchronizer wrote itself.
        """
        versions = list(enumerate(envelope.record.versions))
        if envelope.num_shards == 1:
            _check_files(pinned, [self.file(0, *version) for version in versions])
            return
        described: Any = decode_run(read_if_exists(pinned / RUN_FILE) or b"")[1]["layout"]
        layout = described_layout(described)
        targets = [
            self.file(part.shard, fragment, version)
            for fragment, version in versions
            for part in ranges_of(layout, fragment, self.num_shards)
        ]
        if isinstance(self.folder, Path):
            _check_files(self.folder, targets)
        elif missing := {target.name for target in targets} - objects.sizes(self.folder).keys():
            raise DilocoError(Reason.STORE_LOST, f"{min(missing)} is missing")


def _check_files(folder: Path, targets: Sequence[RangeFile]) -> None:
    with storage_errors(folder):
        files = RangeFiles(folder, folder.iterdir())
        for target in targets:
            for file in files.leading_to(target):
                with files.reading(file) as content:
                    check_range_file(file, content)


def _marker(token: str) -> str:
    if not _TOKEN.fullmatch(token):
        raise DilocoError(Reason.MALFORMED, f"{token[:40]!r} is not the token of a snapshot")
    return f"writing-{token}"
