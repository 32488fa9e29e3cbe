"""Hosts round a switch, as network namespaces without names: nothing outlives this process."""

from __future__ import annotations

import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from benchmarks.peers import plain_tcp
from benchmarks.peers.job import LIMIT_S, PORT
from diloco_fleet.chaos.host import Host

HUB: Final = "10.77.0.1"
_QUEUE: Final = ("latency", "100ms")


def address_of(index: int) -> str:
    """Returns the IP address of a host. The hub is number 0, and the workers follow."""
    return f"{HUB.rpartition('.')[0]}.{index + 1}"


def refusal() -> str:
    """Why there can be no such network here; empty where there can."""
    why = Host().refusal("tbf", "rate", "1mbit", "burst", "128kb", *_QUEUE) or Host().missing(
        "hostname"
    )
    return why.replace(" on the host of the engine", "")


class Node:
    """A network and a host name of its own, held by a process that ends with its input."""

    def __init__(self, stack: ExitStack) -> None:
        command = ["unshare", "--net", "--uts", "sh", "-c", "echo; exec cat"]
        holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        stack.enter_context(holder)
        assert holder.stdout is not None
        holder.stdout.readline()  # before this line, its namespaces are still the machine's
        self.pid = holder.pid
        self.enter = ["nsenter", "--target", str(self.pid), "--net", "--uts"]

    def run(self, *commands: str) -> None:
        """Runs programs in it, one after the other."""
        for command in commands:
            Host().run(*self.enter, *command.split())

    def bytes_sent(self, device: str = "eth0") -> int:
        """Bytes sent, including headers and acknowledgements."""
        counters = Path(f"/proc/{self.pid}/net/dev").read_text().partition(f"{device}:")[2]
        return int(counters.split()[8])


class Network:
    """A host for each worker and one, at `HUB`, for what coordinates them."""

    def __init__(self, stack: ExitStack, workers: int) -> None:
        self._switch = Node(stack)
        self._switch.run("ip link add name switch up type bridge")
        self._hosts = [Node(stack) for _ in range(1 + workers)]
        self.hub, *self.workers = self._hosts
        self._mbit = 0.0
        for index, host in enumerate(self._hosts):
            address = address_of(index)
            self._switch.run(
                f"ip link add name port{index} type veth peer name eth0 netns {host.pid}",
                f"ip link set port{index} master switch up",
            )
            host.run(
                f"hostname {address}",  # torchft and gloo advertise it to their peers
                f"ip address add {address}/24 dev eth0",
                "ip link set eth0 up",
                "ip link set lo up",
            )

    def shape(self, mbit: float, num_hosts: int | None = None, burst_bytes: int = 1 << 17) -> None:
        """Gives every host, or the first ones, so many Mbit/s in each direction; 0 for no limit."""
        if mbit == self._mbit:
            return
        self._mbit = mbit
        limit = f"replace dev {{}} root tbf rate {mbit}mbit burst {burst_bytes} {' '.join(_QUEUE)}"
        command = "tc qdisc " + (limit if mbit else "delete dev {} root")
        for link in self._links()[:num_hosts]:
            for node, device in link:
                node.run(command.format(device))

    def _links(self) -> list[list[tuple[Node, str]]]:
        """Returns both ends of each link that `shape` limits."""
        return [[(x, "eth0"), (self._switch, f"port{i}")] for i, x in enumerate(self._hosts)]

    def bytes_sent(self) -> int:
        """By all hosts together."""
        return sum(x.bytes_sent() for x in self._hosts)


class TwoSites(Network):
    """A network whose last workers have a second switch. `shape` limits only the link to that.

    Attributes:
        relay: a further host in the second site.
        relay_address: its IP address.
    """

    def __init__(self, stack: ExitStack, workers: int, far_workers: int) -> None:
        super().__init__(stack, workers + 1)
        self.relay = self.workers.pop()
        self.relay_address = address_of(workers + 1)
        far_hosts = range(len(self._hosts))[-far_workers - 1 :]
        self._switch.run(
            "ip link add name second up type bridge",
            "ip link add name inward type veth peer name outward",
            "ip link set outward master switch up",
            "ip link set inward master second up",
            *(f"ip link set port{index} master second" for index in far_hosts),
        )

    def _links(self) -> list[list[tuple[Node, str]]]:
        return [[(self._switch, "inward"), (self._switch, "outward")]]

    def bytes_across(self) -> tuple[int, int]:
        """Bytes that the link has carried to the hub's site, and from it."""
        return self._switch.bytes_sent("inward"), self._switch.bytes_sent("outward")

    def plain_tcp_s(self, bytes_up: int, bytes_down: int) -> float:
        """Seconds that one connection needs to carry so many bytes to and from the hub at once."""

        def command(node: Node, role: str, num_bytes: int) -> list[str]:
            words = (sys.executable, plain_tcp.__file__, role, HUB, PORT + 1, num_bytes)
            return [*node.enter, *map(str, words)]

        listen = command(self.hub, "listen", bytes_down)
        with subprocess.Popen(listen, stdout=subprocess.PIPE) as listener:
            try:
                assert listener.stdout is not None
                listener.stdout.readline()
                connect = command(self.relay, "connect", bytes_up)
                return float(subprocess.check_output(connect, timeout=LIMIT_S))
            finally:
                listener.kill()
