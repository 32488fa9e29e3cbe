"""Packet delay on real links between network namespaces."""

import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from benchmarks.harness.polling import wait_for
from decoupled_diloco.errors import Reason
from diloco_fleet.chaos.docker import links
from diloco_fleet.chaos.docker.links import LinkedContainer, PacketDelay, disturb
from diloco_fleet.chaos.host import Host
from diloco_fleet.chaos.network import packet_delay
from diloco_fleet.chaos.scenario import Fault, FaultKind
from diloco_fleet.chaos.undo import ActiveFault
from tests.support.chaos.bridged import PATIENCE_S, Bridged, network_of
from tests.support.messages import raises

pytestmark = pytest.mark.integration

DELAY_S = 0.05
ANY: dict[str, Any] = {"who": "random learner", "at_s": (1.0,), "duration_s": 5.0}
LATE = Fault(fault=FaultKind.LATENCY, delay_s=DELAY_S, **ANY)
LOSSY = Fault(fault=FaultKind.LOSS, share=0.3, **ANY)
SLOW = Fault(fault=FaultKind.BANDWIDTH, mbit_per_s=8.0, **ANY)


class WithoutNetem(Host):
    """A host whose kernel lacks netem, whatever that of this machine has."""

    def refusal(self, *probe: str) -> str:
        return "no netem" if probe[:1] == ("netem",) else super().refusal(*probe)


@pytest.fixture
def bridged() -> Iterator[Bridged]:
    why = Host().refusal() or Host().missing("ip", "unshare", "nsenter", "tc")
    if why:
        pytest.skip(f"no links between network namespaces here: {why}")
    with network_of(None), ExitStack() as stack:
        why = packet_delay.refusal(Host())
        if why:
            pytest.skip(f"no packets can be held here: {why}")
        yield Bridged(stack, 3)


Active = defaultdict[int, ActiveFault]


@pytest.fixture
def active(bridged: Bridged) -> Iterator[Active]:
    """The faults by number. Those that a test leaves are undone."""
    made: Active = defaultdict(ActiveFault)
    yield made
    for fault in reversed(made.values()):
        fault.undo()
    assert rules() == []


def rules() -> list[str]:
    programs = [x for x in ("iptables-save", "ip6tables-save") if shutil.which(x)]
    lines = [line for x in programs for line in Host().run(x, "-t", "mangle").splitlines()]
    return [line for line in lines if "NFQUEUE" in line]


def queues() -> int:
    return len(Path("/proc/thread-self/net/netfilter/nfnetlink_queue").read_text().splitlines())


def send(near: socket.socket, far: socket.socket, num_packets: int) -> list[int]:
    """Numbers of datagrams that arrive, as far as they do, in the order in which they do."""
    far.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 << 20)
    far.settimeout(4 * DELAY_S + 1.0)
    for number in range(num_packets):
        near.sendto(number.to_bytes(4, "big"), far.getsockname())
    arrived = []
    try:
        while len(arrived) < num_packets:
            arrived.append(int.from_bytes(far.recv(16), "big"))
    except TimeoutError:
        pass
    return arrived


def test_only_the_targets_traffic_is_delayed(bridged: Bridged, active: Active) -> None:
    """Each direction has the configured delay. Other containers and the host are unaffected."""
    disturb(WithoutNetem(), LATE, bridged.containers[0], active[0])
    assert 2 * DELAY_S <= bridged.rtt_s(0, 1) < 4 * DELAY_S
    assert 2 * DELAY_S <= bridged.rtt_s(2, 0) < 4 * DELAY_S
    assert bridged.rtt_s(1, 2) < DELAY_S
    assert bridged.rtt_s(None, 0) < DELAY_S
    active[0].undo()
    active[0].check()
    assert bridged.rtt_s(0, 1) < DELAY_S
    assert rules() == []
    assert queues() == 0


def test_packets_are_late_by_netem_where_the_kernel_has_it(
    bridged: Bridged, active: Active
) -> None:
    disturb(Host(), LATE, bridged.containers[0], active[0])
    assert (queues() == 0) is (Host().refusal("netem", "delay", "1ms") == "")
    assert 2 * DELAY_S <= bridged.rtt_s(0, 1) < 4 * DELAY_S
    active[0].undo()
    assert bridged.rtt_s(0, 1) < DELAY_S


def test_ipv6_is_late_as_well(bridged: Bridged, active: Active) -> None:
    if not bridged.ipv6:
        pytest.skip("the kernel has no IPv6")
    assert bridged.rtt_s(0, 1, ipv6=True) < DELAY_S
    disturb(WithoutNetem(), LATE, bridged.containers[0], active[0])
    assert 2 * DELAY_S <= bridged.rtt_s(0, 1, ipv6=True) < 4 * DELAY_S
    assert bridged.rtt_s(1, 2, ipv6=True) < DELAY_S


def test_packets_keep_their_order_and_those_that_wait_at_the_end_are_let_go(
    bridged: Bridged, active: Active
) -> None:
    disturb(WithoutNetem(), LATE, bridged.containers[0], active[0])
    near, far = (bridged.socket(index, socket.SOCK_DGRAM) for index in (0, 1))
    assert send(near, far, 500) == list(range(500))
    near.sendto(b"last", far.getsockname())
    active[0].undo()
    far.settimeout(PATIENCE_S)
    assert far.recv(16) == b"last"


def test_a_flow_keeps_its_order_while_it_is_healed(bridged: Bridged, active: Active) -> None:
    disturb(WithoutNetem(), LATE, bridged.containers[0], active[0])
    near, far = (bridged.socket(index, socket.SOCK_DGRAM) for index in (0, 1))
    healed = threading.Event()

    def flow() -> None:
        number = 0
        while not healed.wait(0.001):
            near.sendto(number.to_bytes(4, "big"), far.getsockname())
            number += 1
        near.sendto((1 << 31).to_bytes(4, "big"), far.getsockname())

    sending = threading.Thread(target=flow)
    sending.start()
    arrived = [int.from_bytes(far.recv(16), "big")]
    active[0].undo()
    healed.set()
    while arrived[-1] != 1 << 31:
        arrived.append(int.from_bytes(far.recv(16), "big"))
    sending.join()
    assert arrived == sorted(arrived)


def test_a_stream_still_carries_a_lot(bridged: Bridged, active: Active) -> None:
    """No packet that waits counts against its sender."""
    disturb(WithoutNetem(), LATE, bridged.containers[0], active[0])
    near, far = bridged.connect(0, 1)
    data = bytes(range(256)) * (32 << 10)
    sending = threading.Thread(target=near.sendall, args=(data,))
    begin = time.monotonic()
    sending.start()
    got = bytearray()
    while len(got) < len(data):
        got += far.recv(1 << 20)
    took_s = time.monotonic() - begin
    sending.join()
    assert got == data
    assert took_s < 20.0


def test_a_share_of_what_a_container_sends_is_lost_and_nothing_of_what_it_gets(
    bridged: Bridged, active: Active
) -> None:
    disturb(WithoutNetem(), LOSSY, bridged.containers[0], active[0])
    near, far = (bridged.socket(index, socket.SOCK_DGRAM) for index in (0, 1))
    arrived = send(near, far, 2000)
    # Six standard deviations of a fair draw.
    assert len(arrived) / 2000 == pytest.approx(0.7, abs=0.062)
    assert arrived == sorted(arrived)
    assert send(far, near, 500) == list(range(500))


def test_two_at_once_have_queues_of_their_own_and_both_delays_add_up(
    bridged: Bridged, active: Active
) -> None:
    for index in (0, 1):
        disturb(WithoutNetem(), LATE, bridged.containers[index], active[index])
    assert queues() == 2
    assert 4 * DELAY_S <= bridged.rtt_s(0, 1) < 8 * DELAY_S
    active[0].undo()
    assert 2 * DELAY_S <= bridged.rtt_s(0, 1) < 4 * DELAY_S


def test_healing_leaves_rules_of_others_alone(bridged: Bridged, active: Active) -> None:
    theirs = ("iptables", "-t", "mangle", "-A", "FORWARD", "-j", "NFQUEUE", "--queue-num", "7")
    Host().run(*theirs, "--queue-bypass")
    before = rules()
    disturb(WithoutNetem(), LATE, bridged.containers[0], active[0])
    assert len(rules()) > len(before)
    active[0].undo()
    assert rules() == before
    Host().run(*(x.replace("-A", "-D") for x in theirs), "--queue-bypass")


def test_a_container_that_died_needs_no_healing(bridged: Bridged, active: Active) -> None:
    disturb(WithoutNetem(), LATE, bridged.containers[0], active[0])
    disturb(WithoutNetem(), SLOW, bridged.containers[1], active[1])
    bridged.end(0)
    bridged.end(1)
    active[0].undo()
    active[1].undo()
    assert rules() == []


def test_rules_go_with_a_conductor_that_is_killed(bridged: Bridged) -> None:
    """It had no chance to heal anything."""
    program = f"""
import sys
from diloco_fleet.chaos.docker.links import LinkedContainer, disturb
from diloco_fleet.chaos.undo import ActiveFault
from tests.fleet.chaos.network.test_packet_delay_links import LATE, WithoutNetem
active = ActiveFault()
disturb(WithoutNetem(), LATE, {bridged.containers[0]!r}, active)
print("begun", flush=True)
sys.stdin.read()
"""
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, "-c", program], stdin=pipe, stdout=pipe) as conductor:
        assert conductor.stdout is not None
        assert conductor.stdout.readline() == b"begun\n"
        assert rules()
        conductor.kill()
    wait_for(lambda: not rules() and queues() == 0, "everything is as before")
    assert bridged.rtt_s(0, 1) < DELAY_S


def test_a_holder_that_is_killed_holds_nothing_up_and_is_noticed(
    bridged: Bridged, active: Active, monkeypatch: pytest.MonkeyPatch
) -> None:
    made: list[PacketDelay] = []

    def hold(*arguments: Any) -> PacketDelay:
        made.append(PacketDelay(*arguments))
        return made[-1]

    monkeypatch.setattr(links, "PacketDelay", hold)
    disturb(WithoutNetem(), LATE, bridged.containers[0], active[0])
    assert made[0].process is not None
    made[0].process.send_signal(signal.SIGKILL)
    wait_for(lambda: queues() == 0, "it is dead")
    assert bridged.rtt_s(0, 1) < DELAY_S, "the rules let everything through"
    assert rules()
    active[0].undo()
    assert rules() == []
    with raises(Reason.FAULT_IMPOSSIBLE, "learner-0", "exit code -9"):
        active[0].check()


def test_holder_that_cannot_start_reports_why_and_leaves_no_rules(
    bridged: Bridged, active: Active, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for program in ("ip", "nsenter"):
        (tmp_path / program).symlink_to(str(shutil.which(program)))
    with monkeypatch.context() as patched:
        patched.setenv("PATH", str(tmp_path))
        with raises(Reason.FAULT_IMPOSSIBLE, "learner-0", "iptables"):
            disturb(WithoutNetem(), LATE, bridged.containers[0], active[0])
        active[0].undo()
    assert rules() == []
    assert queues() == 0


def test_rate_limit_applies_both_ways_and_keeps_foreign_qdiscs(
    bridged: Bridged, active: Active
) -> None:
    disturb(WithoutNetem(), SLOW, bridged.containers[0], active[0])
    near, far = bridged.connect(0, 1)
    for sender, receiver in ((near, far), (far, near)):
        begin = time.monotonic()
        sending = threading.Thread(target=sender.sendall, args=(bytes(500_000),))
        sending.start()
        num_bytes = 0
        while num_bytes < 500_000:
            num_bytes += len(receiver.recv(1 << 16))
        sending.join()
        # 8 Mbit/s are 1 MB/s, after a burst of 32 kB.
        assert time.monotonic() - begin > 0.4
    with raises(Reason.FAULT_IMPOSSIBLE, "eth0", "learner-0"):
        disturb(WithoutNetem(), SLOW, bridged.containers[0], active[1])
    active[1].undo()
    assert "tbf" in Host().run("tc", "qdisc", "show", "dev", "v0")
    active[0].undo()
    assert "tbf" not in Host().run("tc", "qdisc", "show", "dev", "v0")


def test_bound_queue_is_not_taken(bridged: Bridged) -> None:
    with packet_delay.bind(30_000) as one, packet_delay.bind(30_000) as other:
        assert (one.number, other.number) == (30_000, 30_001)


def test_a_container_in_the_network_of_the_host_is_refused(bridged: Bridged) -> None:
    """Shaping its links would affect the whole host."""
    process = subprocess.Popen(["sleep", "600"])
    try:
        mine = LinkedContainer(name="learner-9", container_id="/", pid=process.pid, ipv6=False)
        with raises(Reason.FAULT_IMPOSSIBLE, "learner-9", "host"):
            disturb(WithoutNetem(), SLOW, mine, ActiveFault())
    finally:
        process.kill()
        process.wait()
