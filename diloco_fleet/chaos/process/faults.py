"""Injects and heals faults in local processes: signals, links, disks and clocks."""

import os
import shutil
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import product
from operator import methodcaller
from pathlib import Path
from typing import Final, Protocol

from redis import Redis, RedisError

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.files import storage_errors, write_atomically
from decoupled_diloco.processes import descendants, parent_of
from decoupled_diloco.storage.snapshots import MANIFEST
from decoupled_diloco.storage.store_format import LOG_FOLDER, RUN_FILE
from diloco_fleet.chaos import pidfd
from diloco_fleet.chaos.conductor import Arm, Begin
from diloco_fleet.chaos.network.proxy import ProxiedLink
from diloco_fleet.chaos.pidfd import Frozen
from diloco_fleet.chaos.process import disks
from diloco_fleet.chaos.process.point_faults import PointFaults
from diloco_fleet.chaos.process.wiring import Wiring
from diloco_fleet.chaos.scenario import OF_NODES, SCRIPTED, Fault, FaultKind
from diloco_fleet.chaos.targets import REST, is_shard, targets_synchronizers
from diloco_fleet.chaos.undo import Undo
from diloco_fleet.local.settings import stored_fleet
from diloco_fleet.run_files import RunFiles

_BYTES_PER_MBIT: Final = 125_000.0
_REDIS_S: Final = 5.0

_ON_LINKS: Final = frozenset(
    {FaultKind.PARTITION, FaultKind.LATENCY, FaultKind.BANDWIDTH, FaultKind.REDIS_LOSS}
)
_NO_LINK: Final = "no link connects the two groups, so the partition would cut nothing"
_SIGNALS: Final = {FaultKind.KILL: signal.SIGKILL, FaultKind.RESTART: signal.SIGTERM}


class ProcessFleet(Protocol):
    """The processes of a fleet, however they were started."""

    files: RunFiles

    @property
    def parent_pid(self) -> int:
        """The pid of the supervisor that started the processes."""

    def pids(self) -> dict[str, int | None]:
        """Returns each process's pid by name; None if it is not running."""


def no_such_fault_because(fault: Fault, *, attached: bool) -> str:
    """Returns why the process injector cannot inject a fault; empty if it can."""
    if fault.fault in OF_NODES:
        return "local processes have no node to evict them from; use restart"
    if fault.fault is FaultKind.LOSS:
        return (
            "a TCP proxy cannot drop single packets; use latency or bandwidth, or injector docker"
        )
    if fault.fault is FaultKind.DISK_FULL:
        if attached:
            return "the store of a running fleet has no small disk; run without --attach"
        return disks.no_disk_because()
    if fault.fault is FaultKind.PARTITION and not attached:
        named = [target for group in fault.groups for target in group]
        # Every link has a synchronizer at one end.
        if not any(x == REST or targets_synchronizers(x) for x in named):
            return _NO_LINK
    if attached and fault.fault in _ON_LINKS:
        return "the links of a running fleet are direct; run without --attach"
    if attached and fault.is_scripted:
        return "a running fleet was started without fault points; run without --attach"
    return ""


@contextmanager
def open_child(pid: int, parent_pid: int) -> Iterator[int]:
    """Opens a pidfd for a child of a process, or for a command under that child's reaper.

    Yields:
        The pidfd. Signals sent through it never reach a process that reused the pid.

    Raises:
        ProcessLookupError: the process is gone or has another parent.
    """
    descriptor = pidfd.open_process(pid)
    try:
        # The pid cannot go to another process while the descriptor is open and it is alive.
        parent = parent_of(pid)
        if parent is None or parent_pid not in (parent, parent_of(parent)):
            raise ProcessLookupError(pid)
        yield descriptor
    finally:
        os.close(descriptor)


class ProcessFaults:
    """Injects faults into processes and keeps the undo actions by injection number.

    Args:
        fleet: the processes.
        wiring: the proxied links between them; None if they connect directly.
        points: the fleet's fault points; None if it has none.
        redis_url: the URL of Redis; empty if there is none.
    """

    def __init__(
        self,
        fleet: ProcessFleet,
        wiring: Wiring | None,
        points: PointFaults | None,
        redis_url: str,
    ) -> None:
        self._fleet = fleet
        self._wiring = wiring
        self._points = points
        self._redis_url = redis_url
        self._undo = Undo()

    def begin(self, action: Begin) -> None:
        """Injects a fault; see `Injector.begin`."""
        fault = action.fault
        number = action.number
        names = [name for group in action.groups for name in group]
        if fault.fault in _SIGNALS:
            for name in names:
                with self._open(name) as process:
                    pidfd.send_signal(process, _SIGNALS[fault.fault])
        elif fault.fault is FaultKind.FREEZE:
            for name in names:
                # Its descendants stop too, such as the ranks of a torchrun job.
                self._each_in_tree(name, lambda fd: self._undo.add(number, Frozen(fd).thaw))
        elif fault.fault is FaultKind.REDIS_EMPTY:
            self._empty_redis()
        elif fault.fault is FaultKind.DISK_FULL:
            for folder in map(self._store_of, names):
                self._undo.add(number, partial(disks.make_room, folder))
                disks.fill(folder)
        elif fault.fault is FaultKind.DAMAGE:
            for name in names:
                damage(self._store_of(name))
        elif fault.fault is FaultKind.SNAPSHOTS_HANG:
            folder = self._snapshots()
            self._undo.add(number, partial(end_hang, folder))
            hang(folder)
        elif fault.fault in SCRIPTED:
            for name in names:
                self._script(number, fault, name)
        else:
            self._disturb(action)

    def _script(self, number: int, fault: Fault, name: str) -> None:
        assert self._points is not None, "refused else"
        if fault.fault is FaultKind.DISK_HANG:
            self._undo.add(number, partial(self._points.release_disk, name))
            self._points.hang_disk(name, self._store_of(name))
        else:
            assert fault.offset_s is not None, "checked"
            self._undo.add(number, partial(self._points.set_clock_right, name))
            self._points.set_clock_wrong(name, fault.offset_s)

    def _disturb(self, action: Begin) -> None:
        wiring = self._wiring
        fault = action.fault
        assert wiring is not None, "refused else"
        self._undo.add(action.number, lambda: wiring.heal(action.number))
        if fault.fault is FaultKind.PARTITION:
            one, other = action.groups
            pairs = list(product(other, one)) if fault.direction.drops_inbound else []
            pairs += product(one, other) if fault.direction.drops_outbound else ()
            routes = [route for pair in pairs for route in wiring.routes(*pair)]
            if not routes:
                raise DilocoError(Reason.FAULT_IMPOSSIBLE, _NO_LINK)
            for link, way in routes:
                wiring.disturb(action.number, [link], methodcaller("silence", way))
            return
        for name in action.groups[0]:
            wiring.disturb(action.number, wiring.links_of(name), lambda link: _apply(fault, link))

    def arm(self, action: Arm) -> None:
        """Arms a fault point; see `Injector.arm`."""
        assert self._points is not None, "refused else"
        self._undo.add(action.number, partial(self._points.disarm, action.number))
        self._points.arm(action.number, action.process)

    def heal(self, number: int) -> None:
        """Heals one injection; see `Injector.heal`."""
        try:
            self._undo.heal(number)
        finally:
            self._thaw_at_points(number)

    def heal_all(self) -> list[str]:
        """Heals all injections; see `Injector.heal_all`."""
        unhealed = self._undo.heal_all()
        self._thaw_at_points(None)
        return unhealed

    @contextmanager
    def _open(self, name: str) -> Iterator[int]:
        """Opens a process of the fleet, to send it a signal."""
        pid = self._fleet.pids().get(name)
        try:
            if pid is None:
                raise ProcessLookupError(name)
            with open_child(pid, self._fleet.parent_pid) as process:
                yield process
        except ProcessLookupError as error:
            raise DilocoError(
                Reason.TARGET_NOT_FOUND, f"{name} is not running now, so it cannot be a target"
            ) from error
        except PermissionError as error:
            raise DilocoError(
                Reason.FAULT_IMPOSSIBLE, f"{name} belongs to another user: {error.strerror}"
            ) from error

    def _each_in_tree(self, name: str, act: Callable[[int], None]) -> None:
        """Calls ``act`` with the descriptor of a process, then with that of each descendant."""
        with self._open(name) as process:
            act(process)
        root = self._fleet.pids().get(name)
        for pid, parent in descendants(root).items() if root is not None else ():
            with suppress(ProcessLookupError), open_child(pid, parent) as process:
                act(process)

    def _thaw_at_points(self, number: int | None) -> None:
        """Resumes processes that stopped themselves at a fault point, even after healing."""
        triggered = self._points.triggered() if self._points is not None else {}
        for name in [who for x, who in triggered.items() if number in {None, x}]:
            # A process that has exited needs no signal.
            with suppress(DilocoError):
                self._each_in_tree(name, lambda x: pidfd.send_signal(x, signal.SIGCONT))

    def _store_of(self, name: str) -> Path:
        files = self._fleet.files
        numbers = [int(x) for x in name.split("-") if x.isdigit()]
        if is_shard(name):
            index, replica = (*numbers, 0)[:2]
            return files.shard_store_of(replica, index)
        return files.store_of(numbers[0] if numbers else 0)

    def _snapshots(self) -> Path:
        files = self._fleet.files
        folder = stored_fleet(files.config).snapshots or files.snapshots
        if not isinstance(folder, Path):
            raise DilocoError(Reason.FAULT_IMPOSSIBLE, f"{folder} is no folder, so it cannot hang")
        return folder

    def _empty_redis(self) -> None:
        try:
            with Redis.from_url(self._redis_url, socket_timeout=_REDIS_S) as client:
                client.flushall()
        except RedisError as error:
            raise DilocoError(
                Reason.MEMBERSHIP_UNAVAILABLE, f"Redis cannot be emptied: {error}"
            ) from error


def _apply(fault: Fault, link: ProxiedLink) -> None:
    if fault.fault is FaultKind.REDIS_LOSS:
        link.reset()
    elif fault.delay_s is not None:
        link.delay(fault.delay_s)
    elif fault.mbit_per_s is not None:
        link.limit(fault.mbit_per_s * _BYTES_PER_MBIT)


# Damages a file of a store, and makes a folder of snapshots hang. Neither needs privileges.


def damage(store: Path) -> None:
    """Flips a bit in the newest checkpoint, or in the run's description if shards hold those.

    Raises:
        DilocoError: STORAGE_FAILED, DISK_FULL.
    """
    written_at = {store / RUN_FILE: 0.0}
    for path in (*store.glob(f"group-*/{LOG_FOLDER}/*.checkpoint"), *store.glob("*.checkpoint")):
        with suppress(FileNotFoundError):  # The store removes old ones.
            written_at[path] = path.stat().st_mtime
    victim = max(written_at, key=written_at.__getitem__)

    def write(copy: Path) -> None:
        shutil.copyfile(victim, copy)
        with copy.open("r+b") as file:
            middle = copy.stat().st_size // 2
            (byte,) = os.pread(file.fileno(), 1, middle)
            os.pwrite(file.fileno(), bytes([byte ^ 1]), middle)

    # A copy takes its place, so that the snapshots which link to the file stay intact.
    write_atomically(victim, write)


def hang(snapshots: Path) -> None:
    """Makes every listing of the snapshots wait in the kernel, on a pipe in place of a manifest.

    Raises:
        DilocoError: STORAGE_FAILED.
    """
    pipe = _pipe_in(snapshots)
    with storage_errors(pipe, "creating"), suppress(FileExistsError):
        pipe.parent.mkdir(parents=True, exist_ok=True)
        os.mkfifo(pipe)


def end_hang(snapshots: Path) -> None:
    """Ends `hang`. The waiting readers see an empty manifest, which they skip."""
    pipe = _pipe_in(snapshots)
    with storage_errors(pipe, "removing"), suppress(FileNotFoundError):
        # While a writer holds the pipe, no reader can begin to wait for the next one.
        descriptor = os.open(pipe, os.O_RDWR)
        try:
            shutil.rmtree(pipe.parent)
        finally:
            os.close(descriptor)


def _pipe_in(snapshots: Path) -> Path:
    return snapshots / "0.0" / MANIFEST  # No run has a term 0.
