"""Finds damaged files while the process still has their contents in memory, and rewrites them."""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from decoupled_diloco.errors import DilocoError
from decoupled_diloco.storage.locations import read_if_exists
from synchronizer_server.runner import Runner
from synchronizer_server.store.files import FileContents, WriterLock, holds, write_durably

logger = logging.getLogger(__name__)

INTERVAL_S: Final = 10.0
"""Seconds between two passes in the background."""

_LONG_PASS_S: Final = 5.0
_PAUSE_FACTOR: Final = 50
_MAX_PAUSE_S: Final = 60.0
"""A background check is followed by a pause of `_PAUSE_FACTOR` times its duration, up to this."""


class Originals(FileContents):
    """The parts of each file, as it was last written or read under a store's lock."""

    def __init__(self, lock: WriterLock) -> None:
        self._lock = lock

    def read(self, path: Path) -> bytes | None:
        """Returns and remembers a file's contents; None without it. Raises STORAGE_FAILED."""
        if data := read_if_exists(path):
            self[path] = (data,)
        return data

    def write(self, path: Path, *parts: bytes) -> None:
        """Replaces a file durably. Raises DISK_FULL, STORAGE_FAILED or STORE_REMOVED."""
        self._lock.check()
        write_durably(path, *parts)
        self[path] = parts

    def checks(self) -> list[Check]:
        """Returns the checks of all files, for a `Scrubber`."""
        return [partial(self._check, path) for path in self]

    def _check(self, path: Path) -> Damage | None:
        with contextlib.suppress(OSError), path.open("rb") as content:
            if holds(content, *self.get(path, ())):
                return None
        return Damage(f"{path} is damaged or missing", partial(self._repair, path))

    def _repair(self, path: Path) -> bool:
        # The file may have been replaced or removed on purpose while it was checked.
        if path not in self or self._check(path) is None:
            return False
        self.write(path, *self[path])
        return True


class Damage(NamedTuple):
    """A file that has failed its check.

    Attributes:
        problem: names the file and what is wrong with it.
        repair: makes the store whole again, or raises DilocoError. It returns False for a false
            alarm, since a commit may replace or remove a file while it is checked.
    """

    problem: str
    repair: Callable[[], bool]


Check = Callable[[], Damage | None]
"""Reads some files, beside the commits. It blocks, and does not raise."""


@dataclass(eq=False)
class Scrubber:
    """Checks and repairs the store of a synchronizer or of a shard.

    Attributes:
        checks: yields the checks of one pass. Each is drawn only just before it runs.
        reader: runs the checks, and nothing that a round waits for.
        writer: runs the repairs, in order with the store's other writes.
        report: receives the message of each finding, and an empty one after a pass without any.
    """

    checks: Callable[[], Iterable[Check]]
    reader: Runner
    writer: Runner
    report: Callable[[str], None]

    async def run(self) -> None:
        """Repeats slow passes until it is cancelled."""
        while True:
            await asyncio.sleep(INTERVAL_S)
            await self.scrub(_PAUSE_FACTOR)

    async def scrub_at_stop(self) -> None:
        """Makes the last pass. A long one is announced, since a scheduler may cut it short."""
        text = "checking the store before the stop; a kill now loses no round, but may leave damage"
        notice = asyncio.get_running_loop().call_later(_LONG_PASS_S, logger.info, text)
        try:
            await self.scrub()
        finally:
            notice.cancel()

    async def scrub(self, pause_factor: float = 0.0) -> None:
        """Makes one pass, by default at full speed."""
        is_intact = True
        for check in self.checks():
            began = time.monotonic()
            damage = await self.reader.submit(check)
            pause_s = min(pause_factor * (time.monotonic() - began), _MAX_PAUSE_S)
            if damage is not None and (message := await self._repair(damage)):
                is_intact = False
                logger.warning("%s", message)
                self.report(message)
            del check, damage  # They may hold a state that has been replaced.
            await asyncio.sleep(pause_s)
        if is_intact:
            self.report("")

    async def _repair(self, damage: Damage) -> str:
        try:
            if not await self.writer.submit(damage.repair):
                return ""
        except DilocoError as error:
            return f"{damage.problem}. It could not be repaired yet: {error.message}"
        return f"{damage.problem}. The store was repaired from memory. Check its disk"
