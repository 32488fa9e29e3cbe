"""The `process` injector: injects faults into a fleet on this machine.

A running fleet is found by its run directory and has no proxies, so only its processes and files
can be targets. `own_fleet` adds the faults that need a fleet which was started for them.
"""

import time
from abc import abstractmethod
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import ClassVar, Final

from redis import Redis, RedisError

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.processes import descendants, parent_of
from diloco_fleet.chaos import pidfd
from diloco_fleet.chaos.conductor import Begin
from diloco_fleet.chaos.injector import Injector
from diloco_fleet.chaos.process import disks
from diloco_fleet.chaos.sample import Sample
from diloco_fleet.chaos.scenario import OF_NODES, SIGNALS, Fault, FaultKind
from diloco_fleet.chaos.targets import is_shard
from diloco_fleet.chaos.undo import ActiveFault, impossible, not_found
from diloco_fleet.chaos.watch import Watch, with_answers
from diloco_fleet.local.process import Restart
from diloco_fleet.local.settings import Resolved, begun_in, resolve_resumed, stored_fleet
from diloco_fleet.local.supervisor import Phase
from diloco_fleet.report.records import RunMetrics, read_metrics
from diloco_fleet.run_files import FleetFile, RunFiles, is_running, is_synchronizer, read_fleet

ON_LINKS: Final = frozenset(
    {FaultKind.PARTITION, FaultKind.LATENCY, FaultKind.BANDWIDTH, FaultKind.REDIS_LOSS}
)
"""Faults that require proxies between the processes."""

_REDIS_S: Final = 5.0


class LocalInjector(Injector):
    """Signals the processes of a ``diloco run`` fleet and disturbs its files.

    Attributes:
        files: the run directory.
    """

    name: ClassVar[str] = "process"
    files: RunFiles
    _resolved: Resolved
    _redis_url: str = ""

    @abstractmethod
    def describe(self) -> FleetFile:
        """Returns the supervisor and its processes as they are now."""

    @property
    @abstractmethod
    def ended(self) -> str:
        """Why the fleet has ended; empty while it runs."""

    def pids(self) -> dict[str, int]:
        """Returns the pid of each running process, by name."""
        return {x.name: x.pid for x in self.describe().processes if x.pid is not None}

    def refusal(self, fault: Fault) -> str:
        """See `Injector.refusal`."""
        if fault.fault in OF_NODES:
            return "local processes have no node to evict them from; use restart"
        if fault.fault is FaultKind.LOSS:
            return (
                "a TCP proxy cannot drop single packets; use latency or bandwidth, or injector "
                "docker"
            )
        return ""

    def look(self) -> Sample:
        """See `Injector.look`."""
        sample = Sample(
            at_s=time.monotonic(),
            running=frozenset(self.pids()),
            restarts={x.name: x.restarts for x in self.describe().processes},
            ended=self.ended,
        )
        return with_answers(sample, self._watch.answers())

    def metrics(self) -> RunMetrics:
        """See `Injector.metrics`."""
        return read_metrics(self.files.metrics)

    def sync_interval(self) -> int:
        """See `Injector.sync_interval`."""
        expected = self._resolved.run.value.sync_interval
        return int(begun_in(self.files).get("sync_interval", expected))

    def recipe(self) -> str:
        """See `Injector.recipe`."""
        return self._resolved.run.value.recipe

    def _inject(self, action: Begin, active: ActiveFault) -> None:
        kind = action.fault.fault
        if kind is FaultKind.SNAPSHOTS_HANG:
            folder = stored_fleet(self.files.config).snapshots or self.files.snapshots
            if not isinstance(folder, Path):
                raise impossible(f"{folder} is no folder, so it cannot hang")
            active.keep(partial(disks.end_hang, folder))
            disks.hang(folder)
            return
        for name in action.groups[0]:
            if kind in SIGNALS:
                with self._open(name) as process:
                    pidfd.send_signal(process, SIGNALS[kind])
            elif kind is FaultKind.FREEZE:
                # Its descendants stop too, such as the ranks of a torchrun job.
                self._each_in_tree(name, lambda process: active.keep(pidfd.Frozen(process).thaw))
            elif kind is FaultKind.DISK_FULL:
                active.keep(partial(disks.make_room, self._store_of(name)))
                disks.fill(self._store_of(name))
            elif kind is FaultKind.DAMAGE:
                disks.damage(self._store_of(name))
            else:
                self._empty_redis()

    @contextmanager
    def _open(self, name: str) -> Iterator[int]:
        """Opens a process of the fleet, to send it a signal."""
        try:
            if (pid := self.pids().get(name)) is None:
                raise ProcessLookupError(name)
            with _open_child(pid, self.describe().pid) as process:
                yield process
        except ProcessLookupError as error:
            raise not_found(f"{name} is not running now, so it cannot be a target") from error
        except PermissionError as error:
            raise impossible(f"{name} belongs to another user: {error.strerror}") from error

    def _each_in_tree(self, name: str, act: Callable[[int], None]) -> None:
        """Calls ``act`` with a process's descriptor, and then with each descendant's descriptor."""
        with self._open(name) as process:
            act(process)
        root = self.pids().get(name)
        for pid, parent in descendants(root).items() if root is not None else ():
            with suppress(ProcessLookupError), _open_child(pid, parent) as process:
                act(process)

    def _store_of(self, name: str) -> Path:
        numbers = [int(x) for x in name.split("-") if x.isdigit()]
        if is_shard(name):
            index, replica = (*numbers, 0)[:2]
            return self.files.shard_store_of(replica, index)
        return self.files.store_of(numbers[0] if numbers else 0)

    def _empty_redis(self) -> None:
        try:
            with Redis.from_url(self._redis_url, socket_timeout=_REDIS_S) as client:
                client.flushall()
        except RedisError as error:
            raise DilocoError(
                Reason.MEMBERSHIP_UNAVAILABLE, f"Redis cannot be emptied: {error}"
            ) from error


def _open_child(pid: int, parent_pid: int) -> AbstractContextManager[int]:
    """Opens a pidfd for a child of a process, or for a command under that child's reaper."""

    def is_child() -> bool:
        parent = parent_of(pid)
        return parent is not None and parent_pid in (parent, parent_of(parent))

    return pidfd.opened(pid, is_child)


class AttachedInjector(LocalInjector):
    """Injects faults into the fleet of a run directory, and leaves it running.

    Raises:
        UsageError: RUN_NOT_FOUND if no fleet is running there, CONFIG_INVALID for its settings.
    """

    def __init__(self, files: RunFiles) -> None:
        super().__init__()
        self.files = files
        self._at_first = read_fleet(files.fleet)
        if not is_running(files):
            raise UsageError(
                Reason.RUN_NOT_FOUND, f"no fleet is running in {files.root}; start one first"
            )
        self.names = frozenset(process.name for process in self._at_first.processes)
        self._resolved = resolve_resumed({}, {}, None, files.config)
        with suppress(OSError):  # Only a Redis that the fleet started has this file.
            lines = files.redis_config.read_text(encoding="utf-8").splitlines()
            values = dict(line.partition(" ")[::2] for line in lines)
            self._redis_url = f"redis://:{values['requirepass']}@{values['bind']}:{values['port']}"

    def describe(self) -> FleetFile:
        """See `LocalInjector.describe`. A fleet whose run directory is gone has no processes."""
        with suppress(UsageError):
            return read_fleet(self.files.fleet)
        return replace(self._at_first, processes=())

    @property
    def ended(self) -> str:
        """See `LocalInjector.ended`."""
        if not is_running(self.files):
            return "its `diloco run` has ended"
        fleet = self.describe()
        if not fleet.processes:
            return "its run directory is gone"
        return "" if fleet.state == Phase.RUNNING else f"its `diloco run` is {fleet.state}"

    def refusal(self, fault: Fault) -> str:
        """See `Injector.refusal`."""
        kind = fault.fault
        if kind is FaultKind.REDIS_EMPTY and not self._redis_url:
            return "the fleet uses an external Redis, which must not be emptied"
        restart = self._resolved.fleet.value.restart
        is_failure = restart == Restart.ON_FAILURE and kind is FaultKind.KILL
        if kind in SIGNALS and restart != Restart.ALWAYS and not is_failure:
            return f"the target would not be restarted: the fleet runs with --restart {restart}"
        if kind is FaultKind.DISK_FULL:
            return "the store of a running fleet has no small disk; run without --attach"
        if kind in ON_LINKS:
            return "the links of a running fleet are direct; run without --attach"
        if fault.is_scripted:
            return "a running fleet was started without fault points; run without --attach"
        return super().refusal(fault) or self._out_of_reach()

    def _out_of_reach(self) -> str:
        """Returns why the fleet's processes cannot be signalled from here; empty if they can."""
        for pid in self.pids().values():
            try:
                with _open_child(pid, self.describe().pid) as process:
                    pidfd.send_signal(process, 0)
            except ProcessLookupError:
                continue
            except PermissionError:
                return "its processes belong to another user"
            return ""
        return "its processes are not on this machine; run `diloco chaos` on theirs"

    def _reach_fleet(self) -> Watch:
        names = sorted(filter(is_synchronizer, self.names))
        return Watch(dict(zip(names, self._at_first.address.split(","), strict=True)))
