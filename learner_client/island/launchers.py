"""Connects the launchers of an island's machines with each other, so that they end as one.

A *launcher* is the process of this library that starts one machine's ranks and judges how they end.
The ranks make the connections, and hand them over through a Unix socket. The launchers therefore
need no address or port, and only those whose ranks really form an island depend on each other.
"""

from __future__ import annotations

import contextlib
import os
import socket

from decoupled_diloco.values.nodes import NODES_LABEL
from learner_client.config.launcher_link import (
    FROM_ROOT,
    HELLO,
    LAUNCHER_VARIABLE,
    LINKED_KEY,
    MAX_NODES_VARIABLE,
    TO_ROOT,
)
from learner_client.island.rpc.ranks import Ranks
from learner_client.island.rpc.star import ROOT_RANK
from learner_client.monitoring.progress import log_line


def link_launchers(ranks: Ranks) -> None:
    """Connects the launcher of rank 0 with every other one, if there are any. A collective."""
    name, _, token = os.environ.get(LAUNCHER_VARIABLE, "").partition(":")
    # A torchrun that restarts its ranks is meant to survive the loss of another machine.
    restarts = os.environ.get("TORCHELASTIC_MAX_RESTARTS", "0") != "0"
    launcher = _connect(name, token) if name and not restarts else None
    # An all-gather. An empty name means that a rank has no launcher to link.
    launcher_names = ranks.share(name if launcher else "")
    # Under each other launcher, the lowest rank hands over its own connection to rank 0.
    first_ranks = [
        launcher_names.index(x) for x in set(launcher_names) - {"", launcher_names[ROOT_RANK]}
    ]
    if launcher_names[ROOT_RANK] and first_ranks:
        star = ranks.new_star()  # A TCP connection between rank 0 and each other rank.
        if launcher and ranks.is_root:
            # Marks the island as one that ends as a whole, and admits no replacement machine.
            ranks.group.get_group_store().set(LINKED_KEY, "")
            for rank in first_ranks:
                socket.send_fds(launcher, [token.encode() + FROM_ROOT], [star.descriptor(rank)])
        elif launcher and ranks.rank in first_ranks:
            socket.send_fds(launcher, [token.encode() + TO_ROOT], [star.descriptor(ROOT_RANK)])
    if launcher:
        launcher.detach()  # It stays open, so the launcher sees this process end.


def announce_size(ranks: Ranks) -> dict[str, str]:
    """Returns the labels that state the island's size, and logs it if it may change."""
    labels = {"ranks": str(ranks.world_size)}
    max_nodes = os.environ.get(MAX_NODES_VARIABLE)
    num_nodes = os.environ.get("GROUP_WORLD_SIZE")
    if max_nodes and num_nodes:
        labels[NODES_LABEL] = f"{num_nodes}/{max_nodes}"
        if ranks.is_root:
            log_line(f"diloco: the island trains on {num_nodes} of {max_nodes} nodes")
    return labels


def _connect(name: str, token: str) -> socket.socket | None:
    """Returns a connection to the launcher, or None if this rank cannot reach it."""
    launcher = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with contextlib.suppress(OSError):
        # The leading zero byte selects Linux's abstract namespace, which needs no file.
        launcher.connect(f"\0{name}")
        launcher.send(token.encode() + HELLO, socket.MSG_NOSIGNAL)
        return launcher
    launcher.close()
    return None
