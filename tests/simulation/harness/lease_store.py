"""The simulated Redis: the in-memory lease store and membership, behind the network.

Every call travels alone. A delayed call may therefore be executed long after its caller gave up,
and after later calls. With replicas, a call is answered as `RedisClient` answers it: only once a
replica holds its result.
"""

import asyncio
from collections.abc import Callable, Collection, Coroutine
from types import MethodType
from typing import Any, Final

from decoupled_diloco.errors import DilocoError, Reason
from tests.simulation.harness.loop import Process, ProcessLoop, complete
from tests.simulation.harness.memory_lease import MemoryLease, MemoryLeaseServer
from tests.simulation.harness.memory_membership import MemoryMembership
from tests.simulation.harness.network import Network
from tests.simulation.harness.redis_replicas import Primary, Snapshot, restore, snapshot_of

_Command = Callable[[MemoryLeaseServer], Coroutine[Any, Any, object]]

REPLICATED: Final = frozenset(
    {"read", "acquire", "renew", "set_in_sync", "release", "set_quorum", "mark_drained"}
)
"""The calls that wait for a replica."""

_READS: Final = frozenset({"read", "is_seeded", "read_back"})
_WAIT_SHARE: Final = 0.75


class LeaseStore(Process):
    """Redis at one address. Its data survives a kill unless `erase` or `fail_over` is called.

    Args:
        network: the links to it.
        timeout_s: how long a client waits for an answer.

    Attributes:
        data: what the current primary holds.
        primary: that node with its replicas, of which it has none at first.
        extra_delay_s: returns, for a caller and a command name, how long that call is delayed.
        refuses_writes: whether it answers only reads, as Redis does once it cannot save its data.
        num_erased: how often it lost its data.
        num_restored: how often it was restored from a backup.
    """

    def __init__(self, network: Network, timeout_s: float) -> None:
        super().__init__(network.scheduler, "redis")
        self.data = MemoryLeaseServer(clock=lambda: network.scheduler.now)
        self.primary = Primary(self.data, network)
        self._deposed: dict[str, tuple[Primary, float]] = {}
        self.extra_delay_s: Callable[[Process, str], float] = lambda _caller, _name: 0.0
        self.refuses_writes = False
        self.num_erased = self.num_restored = 0
        self._network = network
        self._timeout_s = timeout_s
        self._is_replica_next = False
        self._saved_at: tuple[int, int] | None = None

    def start(self) -> None:
        """Restarts the server. After `fail_over`, a node that was running all along takes over."""
        if not self.is_alive and not self._is_replica_next:
            self.data.started_at = self.scheduler.now
        self._is_replica_next = False
        super().start()

    def erase(self) -> None:
        """Drops all data."""
        self.num_erased += 1
        self.data.empty()

    def backup(self) -> Snapshot:
        """Returns a copy of all data."""
        return snapshot_of(self.data)

    def restore(self, backup: Snapshot) -> None:
        """Replaces all data with an earlier backup, which takes a restart."""
        self.num_restored += 1
        self.data.started_at = self.scheduler.now
        restore(self.data, backup)

    def fall_back(self, saved: Snapshot | None) -> None:
        """Leaves the dead server with the data that it last saved, or with none.

        Unlike `restore`, this never excuses a lost round.
        """
        assert not self.is_alive, "only a restart reads the saved data"
        self.data.empty()
        restore(self.data, saved or {})
        self._saved_at = (self.data.term, self.data.in_sync_revision)

    @property
    def has_old_data(self) -> bool:
        """Whether no leader has written the in-sync set since `fall_back`."""
        return self._saved_at == (self.data.term, self.data.in_sync_revision)

    def fail_over(self, left_behind: Collection[Process] = (), seconds: float = 0.0) -> None:
        """Promotes the most current replica, as Sentinel does. Writes that it lacks are lost.

        Args:
            left_behind: clients that keep reaching the old primary, which has no replicas now.
            seconds: for how long they do.
        """
        self._is_replica_next = not self.is_alive
        deposed = self.primary
        deposed.data = MemoryLeaseServer(clock=self.data.clock, started_at=self.data.started_at)
        self.data.started_at = 0.0
        restore(deposed.data, snapshot_of(self.data))
        self.primary = deposed.promote_replica(self.data)
        for process in left_behind:
            self._deposed[process.name] = (deposed, self.scheduler.now + seconds)

    def heal(self) -> None:
        """Ends all delays, and lets every client reach the current primary."""
        self.extra_delay_s = lambda _caller, _name: 0.0
        self._deposed.clear()
        self.primary.resume_replication()

    async def call(self, caller: ProcessLoop, name: str, command: _Command) -> object:
        """Executes a command remotely and returns its result.

        Raises:
            DilocoError: MEMBERSHIP_UNAVAILABLE without an answer in time, whether or not the
                command was executed; or the command's own error.
        """
        answer = caller.create_future()
        caller.point(f"{name}:before")
        if caller.is_alive:
            delay_s = self._network.latency_s() + self.extra_delay_s(caller.process, name)
            delay_s += self._network.links[caller.process.name, self.name].latency_s
            arrives_at = caller.sends_at + delay_s
            self.scheduler.call_at(arrives_at, self._arrive, caller, name, command, answer)
        caller.point(f"{name}:after")
        timer = caller.call_later(self._timeout_s, complete, answer, _raise_unavailable)
        try:
            result = await answer
        finally:
            timer.cancel()
        caller.point("lease_store_answer")
        return result

    def _arrive(
        self, caller: ProcessLoop, name: str, command: _Command, answer: asyncio.Future[Any]
    ) -> None:
        network = self._network
        ends = (caller.process.name, self.name)
        # Once a call has timed out, the client needs a new connection, and so both directions.
        is_disconnected = self.scheduler.now > network.silent_since(*ends) + self._timeout_s
        if is_disconnected or network.swallows(*ends) or network.loses(*ends):
            return
        if self.is_alive and (name in _READS or not self.refuses_writes):
            self.loop.call_soon(self._execute, caller, name, command, answer)
        else:
            self.scheduler.call_later(
                self._network.latency_s(), complete, answer, _raise_unavailable
            )

    def _execute(
        self, caller: ProcessLoop, name: str, command: _Command, answer: asyncio.Future[Any]
    ) -> None:
        deposed, until = self._deposed.get(caller.process.name, (self.primary, 0.0))
        node = deposed if self.scheduler.now < until else self.primary
        outcome = self.loop.create_future()
        complete(outcome, lambda: _run_to_end(command(node.data)))

        def send(result: Callable[[], object]) -> None:
            network = self._network
            ends = (self.name, caller.process.name)
            if not network.swallows(*ends) and not network.loses(*ends):
                delay_s = network.latency_s() + network.links[ends].latency_s
                self.scheduler.call_later(delay_s, complete, answer, result)

        offset = node.replicate()
        if node.has_replicas and name in REPLICATED and outcome.exception() is None:
            node.wait(
                offset,
                self._timeout_s * _WAIT_SHARE,
                lambda is_acked: send(outcome.result if is_acked else _raise_not_replicated),
            )
        else:
            send(outcome.result)


class LeaseStoreClient:
    """Forwards the methods of an in-memory lease store or membership over the network.

    Args:
        lease_store: the server.
        commands: `MemoryLease` or `MemoryMembership`.
        caller: the process run that calls.
    """

    def __init__(
        self,
        lease_store: LeaseStore,
        commands: type[MemoryLease | MemoryMembership],
        caller: ProcessLoop,
    ) -> None:
        self._lease_store = lease_store
        self._commands = commands
        self._caller = caller

    def __getattr__(self, name: str) -> Callable[..., Coroutine[Any, Any, object]]:
        """Returns the remote version of a method."""
        method: Callable[..., Coroutine[Any, Any, object]] = getattr(self._commands, name)

        def forward(_: object, *args: object, **options: object) -> Coroutine[Any, Any, object]:
            def command(data: MemoryLeaseServer) -> Coroutine[Any, Any, object]:
                return method(self._commands(server=data), *args, **options)

            return self._lease_store.call(self._caller, name, command)

        forward.__name__ = name
        return MethodType(forward, self)


def _run_to_end(command: Coroutine[Any, Any, object]) -> object:
    try:
        command.send(None)
    except StopIteration as end:
        return end.value
    raise AssertionError("commands of the in-memory lease store never wait")


def _raise_unavailable() -> None:
    raise DilocoError(Reason.MEMBERSHIP_UNAVAILABLE, "the simulated Redis does not answer")


def _raise_not_replicated() -> None:
    raise DilocoError(Reason.MEMBERSHIP_UNAVAILABLE, "0 of 1 required replicas acknowledged")
