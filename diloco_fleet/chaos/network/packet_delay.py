"""Delays or drops packets on this machine's bridges, for kernels without netem.

``python -m diloco_fleet.chaos.network.packet_delay LINE LINKS`` takes the arguments of `DelayLine`
and of `make_rules` as JSON objects. It binds an NFQUEUE, adds iptables rules for the links, and
releases each packet after the delay. When standard input closes, it releases all packets and
removes the rules, so it exits with its parent. If this process is killed, the rules pass all
packets until the parent removes them.

The rules match packets that a bridge forwards. A packet held at the sender would count against its
socket's buffer and block further sends.
"""

import errno
import json
import math
import random
import select
import signal
import sys
import time
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from itertools import product
from pathlib import Path
from typing import Final

from decoupled_diloco import presence
from decoupled_diloco.errors import DilocoError
from diloco_fleet.chaos.host import Host
from diloco_fleet.chaos.network.packet_queue import PacketQueue, encode_accept_up_to, encode_drop

READY: Final = "ready"
"""The line printed after the queue number, once the rules are in place."""

_QUEUES: Final = range(20_000, 60_000)
_TRIES: Final = 100
_LOCK_S: Final = 10
_BRIDGES: Final = Path("/proc/sys/net/bridge")


class DelayLine:
    """Drops a share of the packets, and releases the others after a delay, in order. Pure."""

    def __init__(self, *, delay_s: float, share: float) -> None:
        self._delay_s = delay_s
        self._share = share
        self._held: deque[tuple[float, int]] = deque()

    def take(self, packet: int, now_s: float, chance: float) -> bool:
        """Queues a packet, or returns False to drop it. ``chance`` is random, in [0, 1)."""
        if chance < self._share:
            return False
        self._held.append((now_s + self._delay_s, packet))
        return True

    def due(self, now_s: float) -> int | None:
        """Dequeues all due packets and returns the last one; None if none is due."""
        last = None
        while self._held and self._held[0][0] <= now_s:
            last = self._held.popleft()[1]
        return last

    def wait_s(self, now_s: float) -> float | None:
        """Returns the time until the next packet is due; None if none is queued."""
        return max(self._held[0][0] - now_s, 0.0) if self._held else None


Rule = Callable[[str], list[str]]
"""Returns the command that appends (``--append``), checks or deletes exactly one rule."""


def make_rules(queue: int, devices: Iterable[str], *, both: bool, ipv6: bool) -> list[Rule]:
    """Returns the rules that hand the traffic between containers to a queue.

    Args:
        queue: the queue number. Packets pass if the queue has no listener.
        devices: the host ends of the containers' links.
        both: whether to match incoming as well as outgoing packets.
        ipv6: whether to add rules for IPv6.
    """

    def command(program: str, device: str, chain: str, action: str) -> list[str]:
        where = (program, "--wait", str(_LOCK_S), "--table", "mangle", action, chain)
        bridged = ("-m", "physdev", "--physdev-is-bridged", chains[chain], device)
        return [*where, *bridged, "-j", "NFQUEUE", "--queue-num", str(queue), "--queue-bypass"]

    # Each direction uses its own chain. An accepted packet skips the rest of its chain, and must
    # not skip the rules of the receiving container.
    chains = {"FORWARD": "--physdev-in"} | ({"POSTROUTING": "--physdev-out"} if both else {})
    programs = ("iptables", "ip6tables") if ipv6 else ("iptables",)
    return [partial(command, *each) for each in product(programs, devices, chains)]


def remove_rules(host: Host, rules: Iterable[Rule]) -> None:
    """Removes those of the given rules that exist.

    Raises:
        DilocoError: FAULT_IMPOSSIBLE if an existing rule cannot be removed.
    """
    for rule in rules:
        try:
            host.run(*rule("--check"))
        except DilocoError:
            continue
        host.run(*rule("--delete"))


def refusal(host: Host) -> str:
    """Returns why packets cannot be held on this host; empty if they can. Changes nothing."""
    if why := host.refusal() or host.missing("nsenter", "unshare", "ip", "iptables"):
        return why
    switch = _BRIDGES / "bridge-nf-call-iptables"
    if not presence.exists(switch):
        return "the kernel of the host has no br_netfilter, so bridged packets pass no rule"
    if switch.read_text(encoding="ascii").strip() == "0":
        return "bridged packets pass no rule; set net.bridge.bridge-nf-call-iptables=1"
    lacking = "the host has no NFQUEUE or no physdev for iptables: "
    for rule in make_rules(_QUEUES[0], ["probe"], both=True, ipv6=False):
        if why := host.trial(*rule("--append"), lacking=lacking):
            return why
    try:
        with bind(random.choice(_QUEUES)):
            return ""
    except OSError as error:
        return f"the kernel of the host gives no queue of packets (NFQUEUE): {error.strerror}"


def bind(first: int) -> PacketQueue:
    """Binds the first free queue, starting at a number.

    Raises:
        OSError: no queue can be bound.
    """
    for number in range(first, first + _TRIES - 1):
        try:
            return PacketQueue(number)
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
    return PacketQueue(first + _TRIES - 1)


def main(line: str, links: str) -> None:
    """Holds packets until the standard input is closed. Exits with a message if it cannot."""
    host = Host()
    rules = list[Rule]()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    try:
        with bind(random.choice(_QUEUES)) as queue:
            print(queue.number, flush=True)  # noqa: T201
            rules += make_rules(queue.number, **json.loads(links))
            for rule in rules:
                host.run(*rule("--append"))
            print(READY, flush=True)  # noqa: T201
            _serve(queue, DelayLine(**json.loads(line)))
    except DilocoError as error:
        sys.exit(error.message)
    except OSError as error:
        sys.exit(f"packets cannot be held: {error.strerror}")
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        # The queue has no listener now, so the rules pass all packets until they are removed.
        remove_rules(host, rules)


def _serve(queue: PacketQueue, line: DelayLine) -> None:
    """Releases packets as they become due, and all remaining ones at the end."""
    try:
        while True:
            ready, _, _ = select.select([queue, sys.stdin], [], [], line.wait_s(time.monotonic()))
            if sys.stdin in ready:
                return  # the parent never writes, so this is end of file
            now_s = time.monotonic()
            for packet in queue.arrived() if ready else []:
                if not line.take(packet, now_s, random.random()):
                    queue.send(encode_drop(queue.number, packet))
            if (last := line.due(now_s)) is not None:
                queue.send(encode_accept_up_to(queue.number, last))
    finally:
        for packet in queue.arrived():
            line.take(packet, time.monotonic(), 1.0)
        if (last := line.due(math.inf)) is not None:
            queue.send(encode_accept_up_to(queue.number, last))


if __name__ == "__main__":
    main(*sys.argv[1:])
