"""The shipped store on a volume in memory, for tests that are not about the disk."""

from functools import partial
from pathlib import Path

from decoupled_diloco.storage.range_files import RangeFile
from synchronizer_server.store.disk import DiskStore
from tests.simulation.harness.memory_volume import MemoryVolume
from tests.support.synchronizer.store_faults import at_once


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

    def files(self) -> dict[RangeFile, Path]:
        """Returns the checkpoints and log entries on its volume."""
        return {RangeFile.parse(path.name): path for path in self._paths.log.iterdir()}

    def damage(self, fragment: int) -> None:
        """Empties all files of a fragment."""
        for file, path in self.files().items():
            if file.fragment == fragment:
                self.volume.plant(path, b"")
