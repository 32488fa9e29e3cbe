"""The disk and the worker threads of a simulated server."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any, Final, TypeVar

from decoupled_diloco.errors import DilocoError, Reason
from diloco_fleet.simulation.environment import Environment
from diloco_fleet.simulation.loop import Process, ProcessLoop, complete
from synchronizer_server.runner import Runner

T = TypeVar("T")

CHECKPOINT_EVERY: Final = (1, 2, 2, 3, 5)
"""Small, because a simulation merges each fragment only a few times."""


class Machine(Process):
    """A server process with a disk, which survives it.

    Args:
        environment: its surroundings.
        address: its ``host:port``.

    Attributes:
        disk_full_until: virtual time until which every write that needs room fails.
        disk_hangs_until: virtual time before which no job that uses the disk ends.
        disk_delay_s: how much longer each such job takes.
    """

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

    def disk_runner(self, *, is_instant: bool = False) -> SimulatedRunner:
        """Returns a worker thread of the current run, whose jobs wait for the disk."""
        return SimulatedRunner(self.loop, self.environment, is_instant=is_instant, machine=self)

    def access_disk(self, name: str, access: Callable[[], T]) -> T:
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

    def check_room(self) -> None:
        """Raises DilocoError DISK_FULL while the disk is full."""
        if self.scheduler.now < self.disk_full_until:
            raise DilocoError(Reason.DISK_FULL, "the simulated disk is full")

    def write_file(self, name: str, write: Callable[[], None]) -> None:
        """Like `access_disk`, for a write that needs room."""

        def access() -> None:
            self.check_room()
            write()

        self.access_disk(name, access)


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

    def submit(self, job: Callable[[], T]) -> asyncio.Future[T]:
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
