"""Checks that the nodes of an island form one group, and how fast and by which way they talk."""

import contextlib
import json
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from datetime import timedelta
from pathlib import Path
from typing import Any, Final, NamedTuple

import torch
import torch.distributed as dist
from torch.distributed import TCPStore  # type: ignore[attr-defined]

from decoupled_diloco.errors import DilocoError, Reason, UsageError, conflict
from decoupled_diloco.rpc.channel import Address, is_loopback
from diloco_fleet.doctor import rank
from diloco_fleet.doctor.findings import Finding, IslandCheck, failed, skipped
from diloco_fleet.doctor.nodes import Nodes
from diloco_fleet.doctor.transport import Transport, check_transport, read_transport
from diloco_fleet.view.learner_table import size
from learner_client.train.device import resolve_device

_RANKS_S: Final = 120.0
"""Seconds for the ranks to start, connect and measure."""

POLL_S: Final = 0.1
_ANSWER_S: Final = 10.0
_REMEDY: Final = (
    "start the same command on every node, each with its own PET_NODE_RANK, and let them reach "
    "node 0 on all ports"
)


class Meeting:
    """Lets the nodes exchange values through a store on node 0. Each wait takes up to ``wait_s``.

    Attributes:
        address: where this node reaches the store.

    Raises:
        DilocoError: PORT_IN_USE on node 0, or UNAVAILABLE if that does not answer in time.
    """

    def __init__(self, nodes: Nodes, wait_s: float) -> None:
        self.nodes = nodes
        self.wait_s = wait_s
        self.address = nodes.address
        options: dict[str, Any] = {"timeout": timedelta(seconds=_ANSWER_S)}
        if nodes.index == 0:
            listener = _listen(nodes.address)
            # Its own name may not resolve yet, as in a pod that is not ready.
            host = nodes.address.host if is_loopback(nodes.address) else "127.0.0.1"
            self.address = Address(host, listener.getsockname()[1])
            options |= {"is_master": True, "master_listen_fd": listener.detach()}
        else:
            _wait_for_port(nodes.address, wait_s)
        try:
            self._store = TCPStore(self.address.host, self.address.port, **options)
        except dist.DistError as error:
            raise _unavailable(f"what listens at {self.address} is not node 0") from error

    def share(self, name: str, value: object) -> list[Any]:
        """Returns every node's JSON value, by index. Use each name once.

        Raises:
            DilocoError: UNAVAILABLE if a node does not give its value in time.
        """
        keys = [f"{name}/{index}" for index in range(self.nodes.count)]
        deadline = time.monotonic() + self.wait_s
        missing = []
        try:
            self._store.set(keys[self.nodes.index], json.dumps(value))
            while missing := [i for i, key in enumerate(keys) if not self._store.check([key])]:
                if time.monotonic() > deadline:
                    raise _unavailable(f"{named(missing)} did not arrive within {self.wait_s:g} s")
                time.sleep(POLL_S)
            return [json.loads(self._store.get(key)) for key in keys]
        except dist.DistError as error:
            waiting = f" before {named(missing)} arrived" if missing else ""
            raise _unavailable(f"node 0 has ended{waiting}") from error

    def give_up(self) -> None:
        """Sets `has_given_up` on all nodes."""
        with contextlib.suppress(dist.DistError):
            self._store.set("given up", "")

    @property
    def has_given_up(self) -> bool:
        """Whether a node has called `give_up`, or node 0 has ended."""
        with contextlib.suppress(dist.DistError):
            return self._store.check(["given up"])
        return True

    def close(self) -> None:
        """Leaves. Node 0 first gives the others a moment to read the last values."""
        with contextlib.suppress(dist.DistError):
            self._store.add("left", 1)
            deadline = time.monotonic() + (0.0 if self.nodes.index else 2.0)
            while time.monotonic() < deadline and self._store.add("left", 0) < self.nodes.count:
                time.sleep(POLL_S)
        del self._store


def named(indices: list[int]) -> str:
    """Returns words such as ``node 1`` or ``nodes 1, 2``."""
    return f"node{'s' * (len(indices) > 1)} {', '.join(map(str, indices))}"


def _listen(address: Address) -> socket.socket:
    try:
        host = address.host if is_loopback(address) else ""
        is_dual = not host and socket.has_dualstack_ipv6()
        family = socket.AF_INET6 if is_dual or ":" in host else socket.AF_INET
        return socket.create_server((host, address.port), family=family, dualstack_ipv6=is_dual)
    except OSError as error:
        raise UsageError(
            Reason.PORT_IN_USE,
            f"node 0 cannot listen on port {address.port}: {error.strerror}; give all nodes "
            "another PET_MASTER_PORT",
        ) from error


def _wait_for_port(address: Address, wait_s: float) -> None:
    """The store's own retries would print a stack each, and outlast their timeout."""
    deadline = time.monotonic() + wait_s
    while True:
        try:
            socket.create_connection((address.host, address.port), min(wait_s, _ANSWER_S)).close()
        except OSError as error:
            if time.monotonic() > deadline:
                what = f"node 0 did not answer at {address} within {wait_s:g} s ({error})"
                raise _unavailable(what) from error
            time.sleep(5 * POLL_S)
        else:
            return


def _unavailable(what: str) -> DilocoError:
    return DilocoError(Reason.UNAVAILABLE, f"{what}; {_REMEDY}")


class _Outcome(NamedTuple):
    """What a node's ranks found: seconds per all-reduce unless they failed, and if so why."""

    seconds: float | None
    failure: str
    transport: Transport | None


def examine_island(nodes: Nodes, device: str, wait_s: float) -> list[Finding]:
    """Meets the other nodes, which must make the same call, and returns `check_group`'s findings.

    Only the type of ``device`` counts.
    """
    try:
        kind = "cuda" if resolve_device(device).type == "cuda" else "cpu"
        with closing(Meeting(nodes, wait_s)) as meeting:
            return list(check_group(meeting, kind))
    except DilocoError as error:
        return [failed(IslandCheck.NODES, error, "choose another --device")]


def check_group(meeting: Meeting, device: str) -> Iterator[Finding]:
    """Starts this node's ranks on ``cpu`` or ``cuda``, and yields the findings of all nodes.

    Raises:
        DilocoError: as `Meeting.share`; CONFIG_CONFLICT if the nodes were started differently.
    """
    nodes = meeting.nodes
    num_ranks = nodes.num_ranks or (torch.cuda.device_count() if device == "cuda" else 1)
    own = socket.gethostname(), num_ranks, f"one of {nodes.count} on {device}"
    hosts, counts, kinds = zip(*meeting.share("nodes", own), strict=True)
    if len(set(kinds)) > 1:
        raise conflict(
            f"{', '.join(f'node {i} is {x}' for i, x in enumerate(kinds))}; give all the same "
            "PET_NNODES and --device, and check nvidia-smi"
        )
    first = sum(counts[: nodes.index])
    total = sum(counts)
    listed = ", ".join(f"{count} on {host}" for host, count in zip(hosts, counts, strict=True))
    values = {"nodes": nodes.count, "ranks": total}
    yield Finding(IslandCheck.NODES, f"all nodes are here, with these ranks: {listed}", values)
    store = meeting.address.host, meeting.address.port
    slots = [rank.Slot(first + x, x, total, device, *store, _RANKS_S) for x in range(num_ranks)]
    with tempfile.TemporaryDirectory(prefix="diloco-doctor-") as folder:
        outcome = _run_ranks(meeting, slots, Path(folder))
    outcomes = [_Outcome(a, b, c and Transport(*c)) for a, b, c in meeting.share("ranks", outcome)]
    yield _judge_collective(outcomes, total, device)
    if device != "cuda":
        yield skipped(IslandCheck.TRANSPORT, "NCCL is not used on the CPU, and gloo uses TCP")
        return
    for transport in dict.fromkeys(x.transport for x in outcomes):
        where = named([index for index, x in enumerate(outcomes) if x.transport == transport])
        yield check_transport(transport, where, nodes.count)


def _run_ranks(meeting: Meeting, slots: Sequence[rank.Slot], folder: Path) -> _Outcome:
    logging = {"NCCL_DEBUG": "INFO", "NCCL_DEBUG_SUBSYS": "INIT,NET"}
    with ExitStack() as stack:
        processes = {}
        for slot in slots:
            process = subprocess.Popen(
                [sys.executable, "-P", "-m", rank.__name__, json.dumps(slot)],
                stdin=subprocess.DEVNULL,
                stdout=stack.enter_context((folder / f"out-{slot.rank}").open("w")),
                stderr=subprocess.STDOUT,
                env=os.environ | logging | {"NCCL_DEBUG_FILE": f"{folder}/nccl-{slot.rank}"},
            )
            processes[slot.rank] = stack.enter_context(process)
            stack.callback(process.kill)
        deadline = time.monotonic() + _RANKS_S
        while True:
            codes = {number: x.poll() for number, x in processes.items()}
            is_late = time.monotonic() > deadline
            if any(codes.values()) or None not in codes.values() or is_late or meeting.has_given_up:
                break
            time.sleep(POLL_S)
    outputs = {x: (folder / f"out-{x}").read_text(errors="replace").strip() for x in codes}
    lines = {x: output.rpartition("\n")[2] for x, output in outputs.items()}
    log = "\n".join(x.read_text(errors="replace") for x in folder.glob("nccl-*"))
    if set(codes.values()) == {0}:
        return _Outcome(max(map(float, lines.values())), "", read_transport(log))
    meeting.give_up()
    failures = [f"rank {x} ended with code {code}: {lines[x]}" for x, code in codes.items() if code]
    failures += [f"rank {slots[0].rank}'s node did not finish within {_RANKS_S:g} s"] * is_late
    return _Outcome(None, failures[0] if failures else "", read_transport(log))


def _judge_collective(outcomes: Sequence[_Outcome], num_ranks: int, device: str) -> Finding:
    times = [x.seconds for x in outcomes if x.seconds is not None]
    if len(times) < len(outcomes):
        detail = " / ".join(x.failure for x in outcomes if x.failure)
        return Finding(IslandCheck.COLLECTIVE, detail).fail(
            Reason.UNAVAILABLE,
            "let the nodes reach each other on all ports, name the interface in "
            "NCCL_SOCKET_IFNAME and GLOO_SOCKET_IFNAME, and start at most one rank per GPU",
        )
    if num_ranks == 1:
        return skipped(IslandCheck.COLLECTIVE, "a single rank sends nothing")
    num_bytes = rank.NUM_BYTES[device]
    seconds = max(times)
    # As in nccl-tests: the rate of each link of a ring, which compares with the hardware's.
    bytes_per_s = num_bytes / seconds * 2 * (num_ranks - 1) / num_ranks
    detail = (
        f"an all-reduce of {size(num_bytes)} over {'NCCL' if device == 'cuda' else 'gloo'} takes "
        f"{seconds * 1000:.1f} ms, a bus bandwidth of {size(round(bytes_per_s))}/s"
    )
    return Finding(IslandCheck.COLLECTIVE, detail, {"bus_bytes_per_s": bytes_per_s})
