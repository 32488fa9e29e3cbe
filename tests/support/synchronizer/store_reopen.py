"""A store that is opened again and again, as by a synchronizer that restarts."""

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path

from synchronizer_server.store.disk import DiskStore
from tests.simulation.harness.memory_volume import MemoryVolume
from tests.support.synchronizer.store_scenario import RUN

Reopen = Callable[[], DiskStore]


@contextlib.contextmanager
def reopening(kind: str, path: Path, **options) -> Iterator[Reopen]:
    """Gives the store as a restarted synchronizer finds it; the one before is closed.

    ``kind`` is ``memory`` or a durability. ``options`` are arguments of the store.
    """
    opened: list[DiskStore] = []
    if kind == "memory":
        kind, path = "disk", MemoryVolume().root

    def restart() -> DiskStore:
        if opened:
            opened[-1].close()
        opened.append(DiskStore(path / "store", RUN, durability=kind, **options))
        return opened[-1]

    yield restart
    if opened:
        opened[-1].close()
