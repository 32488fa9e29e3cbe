"""Disturbs the links of containers: rates by tbf, delay and loss by netem or in user space."""

import json
import os
import re
import select
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from decoupled_diloco.errors import DilocoError
from diloco_fleet.chaos.host import Host
from diloco_fleet.chaos.network import packet_delay
from diloco_fleet.chaos.network.packet_delay import READY, make_rules, remove_rules
from diloco_fleet.chaos.network.packet_queue import QUEUE_PACKETS
from diloco_fleet.chaos.scenario import Fault, FaultKind
from diloco_fleet.chaos.undo import ActiveFault, impossible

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


def link_refusal(host: Host, fault: Fault) -> str:
    """Returns why the fault cannot be applied to a link; empty if it can."""
    why = host.refusal(*discipline(fault))
    if not why or fault.fault is FaultKind.BANDWIDTH:
        return why
    other = packet_delay.refusal(host)
    same = other.partition(":")[0] == why.partition(":")[0]
    return f"{why}; {other}" if other and not same else other


def disturb(host: Host, fault: Fault, container: LinkedContainer, active: ActiveFault) -> None:
    """Disturbs every link of a container. If the kernel lacks netem, `PacketDelay` does that.

    Raises:
        DilocoError: FAULT_IMPOSSIBLE.
    """
    links = _veth_pairs(host, container)
    how = discipline(fault)
    if fault.fault is not FaultKind.BANDWIDTH and host.refusal(*how):
        held = PacketDelay(host, container, list(links.values()), fault)
        active.keep(held.end)
        active.checks.append(lambda: held.problem)
        held.wait()
        return

    def is_shaped(prefix: Sequence[str], device: str) -> bool:
        try:
            shown = host.run(*prefix, "tc", "qdisc", "show", "dev", device)
        except DilocoError as error:
            if "Cannot find device" in error.message:
                return False
            raise
        return _SHAPED.search(shown) is not None

    def undo(prefix: Sequence[str], device: str) -> None:
        # A restarted container has new, undisturbed links.
        if host.owns(container.pid, container.container_id) and is_shaped(prefix, device):
            host.run(*prefix, "tc", "qdisc", "del", "dev", device, "root")

    ends = [(container.inside(), device) for device in links]
    ends += [([], device) for device in links.values() if goes_both_ways(fault)]
    for prefix, device in ends:
        if is_shaped(prefix, device):
            why = f"{device} of {container.name} is shaped already; remove that qdisc first"
            raise impossible(why)
        active.keep(partial(undo, prefix, device))
        host.run(*prefix, "tc", "qdisc", "add", "dev", device, "root", *how)


def check_own_network(host: Host, container: LinkedContainer) -> None:
    """Raises DilocoError (FAULT_IMPOSSIBLE) for a container in the host's network."""
    if host.shares_network(container.pid):
        raise impossible(f"{container.name} is in the network of the host; give it one of its own")


def _veth_pairs(host: Host, container: LinkedContainer) -> dict[str, str]:
    """Returns the host's end of each of a container's links, by the device in the container."""
    check_own_network(host, container)
    inside = _LINK.findall(host.run(*container.inside("ip", "-o", "link")))
    outside = _LINK.findall(host.run("ip", "-o", "link"))
    ends = {(index, peer): device for index, device, peer in outside}
    if not inside:
        raise impossible(f"{container.name} has no link now")
    for index, device, peer in inside:
        if (peer, index) not in ends:
            raise impossible(f"the other end of {device} of {container.name} is not on this host")
    return {device: ends[peer, index] for index, device, peer in inside}


class PacketDelay:
    """Holds a container's packets in a separate process; see `packet_delay`.

    Attributes:
        problem: why the fault ended early; empty if it did not.
        process: the process, which starts at once.
    """

    def __init__(
        self, host: Host, container: LinkedContainer, devices: Sequence[str], fault: Fault
    ) -> None:
        self.problem = ""
        self._host = host
        self._name = container.name
        self._rules = partial(
            make_rules, devices=devices, both=goes_both_ways(fault), ipv6=container.ipv6
        )
        line = {"delay_s": fault.delay_s or 0.0, "share": fault.share or 0.0}
        arguments = map(json.dumps, (line, self._rules.keywords))
        # Use a new session, so that Ctrl-C reaches only the injector, which then ends this process.
        self.process = subprocess.Popen(
            [sys.executable, "-m", packet_delay.__name__, *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            start_new_session=True,
        )
        self._output = b""

    def wait(self) -> None:
        """Waits until packets are held.

        Raises:
            DilocoError: FAULT_IMPOSSIBLE with the process's error message.
        """
        give_up = time.monotonic() + _BEGIN_S
        output = self.process.stdout
        assert output is not None, "a pipe"
        while f"\n{READY}\n".encode() not in self._output:
            wait_s = max(give_up - time.monotonic(), 0.0)
            if not select.select([output], [], [], wait_s)[0]:
                raise impossible(f"packets of {self._name} are not held within {_BEGIN_S:g} s")
            if not (chunk := os.read(output.fileno(), 1024)):
                raise impossible(f"packets of {self._name} cannot be held: {self._last_error()}")
            self._output += chunk

    def end(self) -> None:
        """Ends the process and removes any rules that it left behind.

        Raises:
            DilocoError: FAULT_IMPOSSIBLE if the rules cannot be removed.
        """
        process = self.process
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
            remove_rules(self._host, self._rules(int(queue)))

    def _last_error(self) -> str:
        assert self.process.stderr is not None, "a pipe"
        lines = self.process.stderr.read().decode(errors="replace").strip().split("\n")
        code = self.process.wait()
        return lines[-1] or f"exit code {code}"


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
