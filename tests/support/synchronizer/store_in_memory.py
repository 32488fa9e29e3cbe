"""The shipped store on a volume in memory, for tests that are not about the disk."""

from __future__ import annotations

from functools import partial
from pathlib import Path

from decoupled_diloco.storage.fragment_log import FileId
from synchronizer_server.store import DiskStore
from synchronizer_server.store.logs import at_once
from tests.simulation.harness.memory_volume import MemoryVolume


class StoreInMemory(DiskStore):
    """Keeps only its newest record, and writes checkpoints within a commit.

    Closing opens it anew, so that a test can hand it to the next synchronizer.
    """

    def __init__(self, run_id: str = "run", volume: MemoryVolume | None = None, **options) -> None:
        self.volume = volume or MemoryVolume()
        options = {"keep_rounds": 1, "keep_terms": 1, "background": at_once, **options}
        self._open = partial(super().__init__, self.volume.root, run_id, **options)
        self._open()

    def close(self) -> None:
        super().close()
        self._open()

    def files(self) -> dict[FileId, Path]:
        """Returns the checkpoints and log entries on its volume."""
        return {_file_at(path): path for _, path in self._paths.fragments()}

    def damage(self, fragment: int) -> None:
        """Empties all files of a fragment."""
        for file, path in self.files().items():
            if file.fragment == fragment:
                self.volume.plant(path, b"")


def _file_at(path: Path) -> FileId:
    kind, fragment, global_step = path.stem.split("-")
    term = path.parent.name.removeprefix("term-")
    return FileId(int(term), int(fragment), int(global_step), is_entry=kind == "gradient")
