"""Disturbs the links of containers: rates by tbf, delay and loss by netem or in user space."""

import os
import re
import select
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from diloco_fleet.chaos.host import Host
from diloco_fleet.chaos.network import packet_delay
from diloco_fleet.chaos.network.packet_delay import READY, make_rules, remove_rules
from diloco_fleet.chaos.network.packet_queue import QUEUE_PACKETS
from diloco_fleet.chaos.scenario import Fault, FaultKind
from diloco_fleet.chaos.undo import Keep

_BURST: Final = ("burst", "32kb", "latency", "400ms")
_LINK: Final = re.compile(r"^(\d+): ([^@:\s]+)@if(\d+):", re.MULTILINE)
_SHAPED: Final = re.compile(
    r"^qdisc (\S+) [0-9a-f]*[1-9a-f][0-9a-f]*: (dev \S+ )?root", re.MULTILINE
)
_BEGIN_S: Final = 20.0
_END_S: Final = 30.0


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkedContainer:
    """A container whose links are disturbed. ``name`` is its name in the scenario."""

    name: str
    container_id: str
    pid: int
    ipv6: bool

    def inside(self, *command: str) -> list[str]:
        """Wraps a command so that it runs in the container's network namespace."""
        return ["nsenter", "--target", str(self.pid), "--net", *command]


@dataclass(frozen=True, slots=True)
class VethPair:
    """The device names at both ends of a container's veth link."""

    inside: str
    outside: str


class Links:
    """Disturbs the links of containers and registers the undo actions.

    If the kernel lacks netem, ``hold`` holds the packets in user space.
    """

    def __init__(self, host: Host, hold: type[PacketDelay] | None = None) -> None:
        self._host = host
        self._hold = hold or PacketDelay
        self._held: dict[int, list[PacketDelay]] = {}

    def refusal(self, fault: Fault) -> str:
        """Returns why the fault cannot be applied to a link; empty if it can."""
        why = self._host.refusal(*discipline(fault))
        if not why or fault.fault is FaultKind.BANDWIDTH:
            return why
        other = packet_delay.refusal(self._host)
        same = other.partition(":")[0] == why.partition(":")[0]
        return f"{why}; {other}" if other and not same else other

    def disturb(self, number: int, fault: Fault, container: LinkedContainer, keep: Keep) -> None:
        """Disturbs every link of a container.

        Raises:
            DilocoError: FAULT_IMPOSSIBLE.
        """
        links = self._links(container)
        how = discipline(fault)
        if fault.fault is not FaultKind.BANDWIDTH and self._host.refusal(*how):
            held = self._hold(self._host, container, links, fault)
            self._held.setdefault(number, []).append(held)
            keep(held.end)
            held.begin()
            return
        for link in links:
            self._shape(container, container.inside(), link.inside, how, keep)
            if goes_both_ways(fault):
                self._shape(container, [], link.outside, how, keep)

    def check(self, number: int) -> None:
        """Checks that a healed fault stayed in effect for its whole duration.

        Raises:
            DilocoError: FAULT_IMPOSSIBLE if it did not.
        """
        problems = [held.problem for held in self._held.pop(number, []) if held.problem]
        if problems:
            raise DilocoError(Reason.FAULT_IMPOSSIBLE, "; ".join(problems))

    def _links(self, container: LinkedContainer) -> list[VethPair]:
        name = container.name
        if self._host.shares_network(container.pid):
            raise _impossible(f"{name} is in the network of the host; give it one of its own")
        text = self._host.run(*container.inside("ip", "-o", "link"))
        ends = {
            (index, peer): device
            for index, device, peer in _LINK.findall(self._host.run("ip", "-o", "link"))
        }
        found = []
        for index, device, peer in _LINK.findall(text):
            if (peer, index) not in ends:
                raise _impossible(f"the other end of {device} of {name} is not on this host")
            found.append(VethPair(inside=device, outside=ends[peer, index]))
        if not found:
            raise _impossible(f"{name} has no link now")
        return found

    def _shape(
        self,
        container: LinkedContainer,
        prefix: Sequence[str],
        device: str,
        how: Sequence[str],
        keep: Keep,
    ) -> None:
        def is_shaped() -> bool:
            try:
                shown = self._host.run(*prefix, "tc", "qdisc", "show", "dev", device)
            except DilocoError as error:
                if "Cannot find device" in error.message:
                    return False
                raise
            return _SHAPED.search(shown) is not None

        def undo() -> None:
            # A restarted container has new, undisturbed links.
            if self._host.owns(container.pid, container.container_id) and is_shaped():
                self._host.run(*prefix, "tc", "qdisc", "del", "dev", device, "root")

        if is_shaped():
            raise _impossible(
                f"{device} of {container.name} is shaped already; remove that qdisc first"
            )
        keep(undo)
        self._host.run(*prefix, "tc", "qdisc", "add", "dev", device, "root", *how)


class PacketDelay:
    """Holds a container's packets in a separate process; see `packet_delay`.

    Attributes:
        problem: why the fault ended early; empty if it did not.
        process: the process, while it exists.
    """

    def __init__(
        self, host: Host, container: LinkedContainer, links: Sequence[VethPair], fault: Fault
    ) -> None:
        self.problem = ""
        self._host = host
        self._name = container.name
        self._both = goes_both_ways(fault)
        self._ipv6 = container.ipv6
        self._devices = [link.outside for link in links]
        self._command = [
            *(sys.executable, "-m", packet_delay.__name__),
            *("--delay-s", str(fault.delay_s or 0.0), "--share", str(fault.share or 0.0)),
            *(["--both"] if self._both else []),
            *(["--ipv6"] if self._ipv6 else []),
            *self._devices,
        ]
        self.process: subprocess.Popen[bytes] | None = None
        self._output = b""

    def begin(self) -> None:
        """Starts the process; returns once packets are held.

        Raises:
            DilocoError: FAULT_IMPOSSIBLE with the process's error message.
        """
        # Use a new session, so that Ctrl-C reaches only the injector, which then ends this process.
        self.process = subprocess.Popen(
            self._command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            start_new_session=True,
        )
        give_up = time.monotonic() + _BEGIN_S
        output = self.process.stdout
        assert output is not None, "a pipe"
        while f"\n{READY}\n".encode() not in self._output:
            wait_s = max(give_up - time.monotonic(), 0.0)
            if not select.select([output], [], [], wait_s)[0]:
                raise _impossible(f"packets of {self._name} are not held within {_BEGIN_S:g} s")
            chunk = os.read(output.fileno(), 1024)
            if not chunk:
                raise _impossible(f"packets of {self._name} cannot be held: {self._last_error()}")
            self._output += chunk

    def end(self) -> None:
        """Ends the process and removes any rules that it left behind.

        Raises:
            DilocoError: FAULT_IMPOSSIBLE if the rules cannot be removed.
        """
        process = self.process
        if process is None:
            return
        if process.returncode is None and process.poll() is not None:
            self.problem = f"packets of {self._name} were not held to the end: {self._last_error()}"
        try:
            process.communicate(timeout=_END_S)  # closes its standard input
        except subprocess.TimeoutExpired:
            process.kill()
            process.communicate()
        # A killed process could not remove its own rules.
        queue = self._output.partition(b"\n")[0]
        if process.returncode != 0 and queue.isdigit():
            rules = make_rules(int(queue), self._devices, both=self._both, ipv6=self._ipv6)
            remove_rules(self._host, rules)
        self.process = None

    def _last_error(self) -> str:
        assert self.process is not None, "it was started"
        assert self.process.stderr is not None, "a pipe"
        lines = self.process.stderr.read().decode(errors="replace").split("\n")
        self.process.wait()
        return next(
            (line for line in reversed(lines) if line), f"exit code {self.process.returncode}"
        )


def discipline(fault: Fault) -> list[str]:
    """Returns the ``tc`` queueing discipline for a fault."""
    if fault.mbit_per_s is not None:
        return ["tbf", "rate", f"{max(round(fault.mbit_per_s * 1000), 1)}kbit", *_BURST]
    limit = ("limit", str(QUEUE_PACKETS))
    if fault.delay_s is not None:
        return ["netem", *limit, "delay", f"{fault.delay_s * 1000:g}ms"]
    assert fault.share is not None, "checked by the scenario"
    return ["netem", *limit, "loss", f"{fault.share * 100:g}%"]


def goes_both_ways(fault: Fault) -> bool:
    """Returns whether the fault affects incoming as well as outgoing packets."""
    return fault.fault is not FaultKind.LOSS


def _impossible(why: str) -> DilocoError:
    return DilocoError(Reason.FAULT_IMPOSSIBLE, why)
