"""The disk and the worker threads of a simulated server."""

import asyncio
import errno
import random
from collections import deque
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, Final

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.storage.range_files import RangeFile
from decoupled_diloco.storage.store_format import RECORD_NAME, TERM_NAME
from synchronizer_server.runner import Runner
from synchronizer_server.store.files import TEMPORARY_SUFFIX
from synchronizer_server.store.volume import Pause
from tests.simulation.harness.environment import Environment
from tests.simulation.harness.loop import Process, ProcessLoop, complete
from tests.simulation.harness.memory_volume import MemoryVolume, os_error

CHECKPOINT_EVERY: Final = (1, 2, 2, 3, 5)
"""Small, because a simulation merges each fragment only a few times."""


class Machine(Process):
    """A server process with a disk, which survives it.

    Args:
        environment: its surroundings.
        address: its ``host:port``.

    Attributes:
        disk: the disk that it uses; subclasses provide it.
        disk_full_until: virtual time until which every write that needs room fails.
        disk_hangs_until: virtual time before which no job that uses the disk ends.
        disk_delay_s: how much longer each such job takes.
    """

    disk: Disk

    def __init__(self, environment: Environment, address: str) -> None:
        super().__init__(environment.scheduler, address.partition(":")[0])
        self.environment = environment
        self.address = address
        self.disk_full_until = 0.0
        self.disk_hangs_until = 0.0
        self.disk_delay_s = 0.0

    @property
    def disk_hangs(self) -> bool:
        """Whether the disk hangs now."""
        return self.scheduler.now < self.disk_hangs_until

    def heal_disk(self) -> None:
        """Ends all faults of the disk."""
        self.disk_full_until = self.disk_hangs_until = self.disk_delay_s = 0.0

    def cut_power(self) -> None:
        """Kills the process, if it is alive, and loses changes that its disk has not synced.

        Shards that defer their syncs lose nothing, because their fall-back is not simulated.
        """
        self.kill()
        if self.environment.has_shards and self.environment.durability != "disk":
            return
        self.environment.counts["power_cuts"] += 1
        self.disk.cut_power(random.Random(self.environment.rng.random()))

    async def wait_for_disk(self) -> None:
        """Waits while the disk hangs, as a process does that opens its files at its start."""
        while self.disk_hangs:  # noqa: ASYNC110  tests may change the time at which it ends
            await asyncio.sleep(0.1)

    def disk_runner(self, *, is_instant: bool = False) -> SimulatedRunner:
        """Returns a worker thread of the current run, whose jobs wait for the disk."""
        return SimulatedRunner(self.loop, self.environment, is_instant=is_instant, machine=self)

    def access_disk[T](self, name: str, access: Callable[[], T]) -> T:
        """Accesses the disk between the fault points ``name:before`` and ``name:after``.

        Raises:
            DilocoError: STORAGE_FAILED if the process died before the access; what that raises.
        """
        loop = self.loop
        loop.point(f"{name}:before")
        if not loop.is_alive:
            raise DilocoError(Reason.STORAGE_FAILED, "the process is dead")
        try:
            result = access()
        except DilocoError:
            raise
        except Exception as error:  # the job may have been cancelled, and then has no reader
            loop.scheduler.fail(error)
            raise
        loop.point(f"{name}:after")
        return result


class Disk(MemoryVolume):
    """A machine's volume. It can be full, and a dead process changes nothing on it.

    Its fault points are ``write_KIND:before``, ``write_KIND:after`` (the file has its name, which
    is not synced yet), ``sync:before``, ``remove_file:before`` and ``remove_file:after``. `kind_of`
    gives the kinds.

    Attributes:
        machine: the machine that it belongs to.
    """

    def __init__(self, machine: Machine) -> None:
        super().__init__()
        self.machine = machine
        self._user: ProcessLoop | None = None

    @property
    def is_in_use(self) -> bool:
        """Whether the run that has mounted it is alive."""
        return self._user is not None and self._user.is_alive

    def mount(self) -> None:
        """Hands it to the machine's current run."""
        self._user = self.machine.loop

    def unmount(self) -> None:
        """Takes it from a run that has ended. Until `mount`, it has no faults."""
        self.release_locks()
        self._user = None

    def on_changed(self, path: Path) -> None:
        """Called once a file has been given its final name, or been removed."""

    def check(self, check: Callable[[], None]) -> None:
        """Fails the simulation if a check raises. The shipped code might catch the error."""
        try:
            check()
        except Exception as error:
            self.machine.scheduler.fail(error)

    def write(
        self,
        path: Path,
        parts: Iterable[bytes | memoryview],
        *,
        sync: bool,
        num_bytes: int,
        pause: Pause | None = None,
    ) -> None:
        """See `Volume`."""
        self._enter(f"write_{kind_of(path)}:before")
        if self.is_in_use and self.machine.scheduler.now < self.machine.disk_full_until:
            raise os_error(errno.ENOSPC)
        super().write(path, parts, sync=sync, num_bytes=num_bytes)

    def sync(self, path: Path) -> None:
        """See `Volume`."""
        self._enter("sync:before")
        super().sync(path)

    def make_folder(self, path: Path) -> None:
        """See `MemoryVolume`."""
        self._enter()
        super().make_folder(path)

    def link(self, source: Path, target: Path) -> None:
        """See `MemoryVolume`."""
        self._enter()
        super().link(source, target)

    def rename(self, source: Path, target: Path) -> None:
        """See `MemoryVolume`."""
        self._enter()
        super().rename(source, target)
        self._leave(target, f"write_{kind_of(target)}:after")

    def remove(self, path: Path) -> None:
        """See `MemoryVolume`."""
        self._enter("remove_file:before")
        super().remove(path)
        self._leave(path, "remove_file:after")

    def _enter(self, point: str = "") -> None:
        """A callback runs to its end even if its process is killed, but must have no effect."""
        if self._user is None:
            return
        if point:
            self._user.point(point)
        if not self._user.is_alive:
            raise os_error(errno.EIO)

    def _leave(self, path: Path, point: str) -> None:
        if self._user is not None:
            self.check(lambda: self.on_changed(path))
            self._user.point(point)


def kind_of(path: Path) -> str:
    """Returns ``record``, ``entry`` or ``checkpoint`` for a file of a round, and else ``file``."""
    name = path.name.removesuffix(TEMPORARY_SUFFIX)
    if (file := RangeFile.parse(name)) is not None:
        return "entry" if file.is_entry else "checkpoint"
    return (
        "record" if RECORD_NAME.fullmatch(name) and TERM_NAME.fullmatch(path.parts[-2]) else "file"
    )


class SimulatedRunner(Runner):
    """Replaces a worker thread: runs jobs in order, each after a drawn duration.

    As in a thread pool, a job that is cancelled while it is queued never runs, and a job that has
    started runs to its end.

    Args:
        loop: the process run that it belongs to.
        environment: its surroundings.
        is_instant: whether its jobs usually take no time.
        machine: the machine whose disk its jobs use, if they use one.

    Attributes:
        hangs_until: virtual time before which no job ends.
    """

    def __init__(
        self,
        loop: ProcessLoop,
        environment: Environment,
        *,
        is_instant: bool = False,
        machine: Machine | None = None,
    ) -> None:
        self.hangs_until = 0.0
        self._loop = loop
        self._machine = machine
        self._environment = environment
        self._is_instant = is_instant or environment.is_instant
        self._jobs: deque[tuple[asyncio.Future[Any], Callable[[], object]]] = deque()

    def submit[T](self, job: Callable[[], T]) -> asyncio.Future[T]:
        """See `Runner`."""
        future = self._loop.create_future()
        self._jobs.append((future, job))
        if len(self._jobs) == 1:
            self._start_next()
        return future

    def close(self) -> None:
        """Has no thread to wait for."""

    def _start_next(self) -> None:
        environment = self._environment
        draw = self._environment.rng.random()
        if self._machine is not None and self._machine.disk_delay_s:
            self._loop.call_later(self._machine.disk_delay_s + 0.005 * draw, self._finish)
        elif environment.is_faulty and draw < (0.005 if self._is_instant else 0.02):
            self._loop.call_later(environment.rng.uniform(0.05, 0.6), self._finish)
        elif self._is_instant:
            self._loop.call_soon(self._finish)
        else:
            self._loop.call_later(0.0005 + 0.005 * draw, self._finish)

    def _finish(self) -> None:
        disk_hangs = self._machine is not None and self._machine.disk_hangs
        if disk_hangs or self._loop.time() < self.hangs_until:
            self._loop.call_later(0.1, self._finish)
            return
        complete(*self._jobs[0])
        self._jobs.popleft()
        while self._jobs and self._jobs[0][0].cancelled():
            self._jobs.popleft()
        if self._jobs:
            self._start_next()
