"""The simulated Redis: the shipped in-memory lease store and membership, behind the network.

Every call travels alone. A delayed call may therefore be executed long after its caller gave up,
and after later calls.
"""

from __future__ import annotations

import asyncio
import copy
import dataclasses
import functools
from collections.abc import Callable, Coroutine
from types import MethodType
from typing import Any

from decoupled_diloco.errors import DilocoError, Reason
from diloco_fleet.simulation.loop import Process, ProcessLoop, complete
from diloco_fleet.simulation.network import Network
from synchronizer_server.membership.memory import MemoryMembership
from synchronizer_server.membership.memory_lease import MemoryLease
from synchronizer_server.membership.memory_server import MemoryLeaseServer

_Command = Callable[[], Coroutine[Any, Any, object]]


class LeaseStore(Process):
    """One Redis process. Its data survives a kill unless `erase` is called.

    Args:
        network: the links to it.
        timeout_s: how long a client waits for an answer.

    Attributes:
        data: what it holds.
        lease: its commands for the leader lease.
        membership: its commands for learner membership.
        extra_delay_s: returns, for a caller and a command name, how long that call is delayed.
        num_erased: how often it lost its data.
        num_restored: how often it was restored from a backup.
    """

    def __init__(self, network: Network, timeout_s: float) -> None:
        super().__init__(network.scheduler, "redis")
        self.data = MemoryLeaseServer(clock=lambda: network.scheduler.now)
        self.lease = MemoryLease(self.data)
        self.membership = MemoryMembership(server=self.data)
        self.extra_delay_s: Callable[[Process, str], float] = lambda _caller, _name: 0.0
        self.num_erased = self.num_restored = 0
        self._network = network
        self._timeout_s = timeout_s

    def erase(self) -> None:
        """Drops all data."""
        self.num_erased += 1
        self.data.empty()

    def backup(self) -> dict[str, Any]:
        """Returns a copy of all data."""
        names = [field.name for field in dataclasses.fields(self.data) if field.name != "clock"]
        return {name: copy.deepcopy(getattr(self.data, name)) for name in names}

    def restore(self, backup: dict[str, Any]) -> None:
        """Replaces all data with an earlier backup."""
        self.num_restored += 1
        for name, value in backup.items():
            setattr(self.data, name, value)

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
            self.scheduler.call_at(caller.sends_at + delay_s, self._arrive, caller, command, answer)
        caller.point(f"{name}:after")
        timer = caller.call_later(self._timeout_s, complete, answer, _raise_unavailable)
        try:
            result = await answer
        finally:
            timer.cancel()
        caller.point("lease_store_answer")
        return result

    def _arrive(self, caller: ProcessLoop, command: _Command, answer: asyncio.Future[Any]) -> None:
        if self._network.loses(caller.process.name, self.name):
            return
        if self.is_alive:
            self.loop.call_soon(self._execute, caller, command, answer)
        else:
            self.scheduler.call_later(
                self._network.latency_s(), complete, answer, _raise_unavailable
            )

    def _execute(self, caller: ProcessLoop, command: _Command, answer: asyncio.Future[Any]) -> None:
        outcome = self.loop.create_future()
        complete(outcome, lambda: _run_to_end(command()))
        if not self._network.loses(self.name, caller.process.name):
            self.scheduler.call_later(self._network.latency_s(), complete, answer, outcome.result)


class LeaseStoreClient:
    """Forwards the methods of `LeaseStore.lease` or `LeaseStore.membership` over the network.

    Args:
        lease_store: the server.
        commands: one of those two objects.
        caller: the process run that calls.
    """

    def __init__(self, lease_store: LeaseStore, commands: object, caller: ProcessLoop) -> None:
        self._lease_store = lease_store
        self._commands = commands
        self._caller = caller

    def __getattr__(self, name: str) -> Callable[..., Coroutine[Any, Any, object]]:
        """Returns the remote version of a method."""
        method = getattr(self._commands, name)

        def forward(_: object, *args: object, **options: object) -> Coroutine[Any, Any, object]:
            command = functools.partial(method, *args, **options)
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
