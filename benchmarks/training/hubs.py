"""The processes that coordinate the learners: our synchronizers, or torchft's lighthouse."""

import subprocess
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

from benchmarks.harness.process import DILOCO, SYNCHRONIZER
from benchmarks.harness.process_set import ProcessSet
from benchmarks.peers.job import PORT
from benchmarks.peers.network import HUB, Node, TwoSites, address_of
from benchmarks.training import faults, plan
from benchmarks.training.plan import Row
from diloco_fleet.local.standby import write_key

LEADER: Final = f"{HUB}:{PORT}"
_SPARE_HOST: Final = address_of(3)
STANDBY: Final = f"{_SPARE_HOST}:{PORT}"
_REDIS_PORT: Final = PORT + 1
_RELAY_PORT: Final = PORT + 2
RELAYED_SITE: Final = "second"

Event = tuple[float, Callable[[], object]]
"""A time in steps, and what happens then."""


def addresses_of(row: Row) -> list[str]:
    """Returns those of our synchronizers."""
    return [LEADER, STANDBY] if row.situation == plan.HUB_LOST else [LEADER]


def synchronizer_flags(row: Row, folder: Path, address: str = LEADER) -> list[str]:
    """Returns all flags of one of our synchronizers. The defaults set only timeouts and length."""
    settings: dict[str, Any] = {
        "address": address,
        "store": folder / f"store-{addresses_of(row).index(address)}",
        "num_learners": row.num_learners,
        "total_tokens": row.most_tokens,
        "heartbeat_interval_s": row.step_s,
        "heartbeat_timeout_s": plan.TIMEOUT * row.step_s,
        "push_floor_s": plan.TIMEOUT * row.step_s,
        "push_timeout_s": plan.LONG_TIMEOUT * row.step_s,
        **row.run_settings,
    }
    if row.situation == plan.HUB_LOST:
        settings |= {
            "peers": STANDBY if address == LEADER else LEADER,
            "redis": f"redis://{_SPARE_HOST}:{_REDIS_PORT}",
            "key_file": folder / "key",
            "lease_timeout_s": 2 * plan.TIMEOUT * row.step_s,
        }
    return ["--insecure", *(f"--{k.replace('_', '-')}={v}" for k, v in settings.items())]


class Hubs:
    """Starts those of one row, and ends them when the stack closes.

    Attributes:
        events: the loss of the first site's hub and its return, if the situation has them.
    """

    def __init__(
        self, stack: ExitStack, processes: ProcessSet, network: TwoSites, row: Row, folder: Path
    ) -> None:
        self._processes = processes
        self._network = network
        self._row = row
        self._folder = folder
        self._running: set[str] = set()
        self.events: list[Event] = []
        stack.callback(self.kill_all)

    def start_synchronizers(self) -> None:
        """Starts our leader, and Redis and a standby at the second site if it will be lost."""
        row = self._row
        folder = self._folder
        near = self._network.hub
        far = self._network.relay

        def serve(address: str) -> list[object]:
            return [*SYNCHRONIZER, "serve", *synchronizer_flags(row, folder, address)]

        if row.situation != plan.HUB_LOST:
            self._start_listener("hub", near, serve(LEADER))
            return
        write_key(folder / "key")
        options = ["--port", _REDIS_PORT, "--protected-mode", "no", "--dir", folder]
        self._start_listener("redis", far, ["redis-server", *options], _REDIS_PORT)
        self._start_listener("hub", near, serve(LEADER))
        self._start_listener("standby", far, serve(STANDBY))
        self._plan_loss(faults.ABSENCE, serve(LEADER))

    def start_relay(self) -> None:
        """Starts our relay at the second site."""
        command = [
            *(*DILOCO, "relay", "--insecure", f"--site={RELAYED_SITE}"),
            *(f"--address={_SPARE_HOST}:{_RELAY_PORT}", f"--synchronizer={LEADER}"),
        ]
        self._start_listener("relay", self._network.relay, command, _RELAY_PORT)

    def start_lighthouse(self, torchft: Path) -> None:
        """Starts torchft's. It has no state, so an operator can replace a lost one at once."""
        step_ms = 1000 * self._row.step_s
        command = [
            torchft / "bin/torchft_lighthouse",
            *(f"--bind={LEADER}", "--min_replicas=1", "--quorum_tick_ms=5"),
            f"--join_timeout_ms={plan.LONG_TIMEOUT * step_ms:.0f}",
            f"--heartbeat_timeout_ms={plan.TIMEOUT * step_ms:.0f}",
        ]
        self._start_listener("hub", self._network.hub, command)
        if self._row.situation == plan.HUB_LOST:
            self._plan_loss(faults.START_UP, command)

    def kill_all(self) -> None:
        """Kills those that run."""
        for name in list(self._running):
            self._kill(name)

    def _plan_loss(self, absence: int, command: Sequence[object]) -> None:
        self.events = [
            (faults.HUB_LOST_AT, lambda: self._kill("hub")),
            (faults.HUB_LOST_AT + absence, lambda: self._start("hub", self._network.hub, command)),
        ]

    def _start(self, name: str, host: Node, command: Sequence[object]) -> None:
        self._processes.start(name, [*host.enter, *command])
        self._running.add(name)

    def _start_listener(
        self, name: str, host: Node, command: Sequence[object], port: int = PORT
    ) -> None:
        self._start(name, host, command)
        listeners = [*host.enter, "ss", "-Hltn", f"sport = {port}"]
        self._processes.wait_until(lambda: subprocess.check_output(listeners), name)

    def _kill(self, name: str) -> None:
        self._running.remove(name)
        self._processes.kill(name)
