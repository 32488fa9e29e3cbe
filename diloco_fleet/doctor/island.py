"""Checks that the nodes of an island form one group, and how fast and by which way they talk."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Final, NamedTuple

import torch

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from diloco_fleet.doctor import rank
from diloco_fleet.doctor.findings import Finding, IslandCheck, failed, skipped
from diloco_fleet.doctor.meeting import POLL_S, Meeting, named
from diloco_fleet.doctor.nodes import Nodes
from diloco_fleet.doctor.transport import Transport, check_transport, read_transport
from diloco_fleet.view.learner_table import size
from learner_client.train.device import resolve_device

_RANKS_S: Final = 120.0
"""Seconds for the ranks to start, connect and measure."""


class _Outcome(NamedTuple):
    """What a node's ranks found: seconds per all-reduce unless they failed, and if so why."""

    seconds: float | None
    failure: str
    transport: Transport | None


def examine_island(nodes: Nodes, device: str, wait_s: float) -> list[Finding]:
    """Meets the other nodes, which must make the same call, and returns `check_group`'s findings.

    Args:
        nodes: the island's nodes.
        device: as for ``resolve_device``. Only its type counts.
        wait_s: seconds to wait for another node.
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
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            f"{', '.join(f'node {i} is {x}' for i, x in enumerate(kinds))}; give all the same "
            "PET_NNODES and --device, and check nvidia-smi",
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
    lines = {x: _last_line(folder / f"out-{x}") for x in codes}
    log = "\n".join(x.read_text(errors="replace") for x in folder.glob("nccl-*"))
    if set(codes.values()) == {0}:
        return _Outcome(max(map(float, lines.values())), "", read_transport(log))
    meeting.give_up()
    failures = [f"rank {x} ended with code {code}: {lines[x]}" for x, code in codes.items() if code]
    failures += [f"rank {slots[0].rank}'s node did not finish within {_RANKS_S:g} s"] * is_late
    return _Outcome(None, failures[0] if failures else "", read_transport(log))


def _last_line(path: Path) -> str:
    return path.read_text(errors="replace").strip().rpartition("\n")[2]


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
