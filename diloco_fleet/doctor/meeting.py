"""Lets the nodes of an island exchange values, through a store on node 0. Every wait is bounded."""

from __future__ import annotations

import contextlib
import json
import socket
import time
from datetime import timedelta
from typing import Any, Final

import torch.distributed as dist
from torch.distributed import TCPStore  # type: ignore[attr-defined]

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.rpc.channel import Address, is_loopback
from diloco_fleet.doctor.nodes import Nodes

POLL_S: Final = 0.1
_ANSWER_S: Final = 10.0
_REMEDY: Final = (
    "start the same command on every node, each with its own PET_NODE_RANK, and let them reach "
    "node 0 on all ports"
)


class Meeting:
    """Opens the store on node 0, and connects to it elsewhere.

    Args:
        nodes: the island's nodes.
        wait_s: seconds to wait for another node, each time.

    Attributes:
        nodes: as given.
        wait_s: as given.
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
            self._store = _open_store(self.address, options)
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
            num_left = self._store.add("left", 1)
            deadline = time.monotonic() + 2.0
            while not self.nodes.index and num_left < self.nodes.count:
                if time.monotonic() > deadline:
                    break
                time.sleep(POLL_S)
                num_left = self._store.add("left", 0)
        del self._store


def named(indices: list[int]) -> str:
    """Returns words such as ``node 1`` or ``nodes 1, 2``."""
    return f"node{'s' * (len(indices) > 1)} {', '.join(map(str, indices))}"


def _open_store(address: Address, options: dict[str, Any]) -> TCPStore:
    try:
        return TCPStore(address.host, address.port, **options)
    except NotImplementedError:  # In PyTorch 2.6, only the older server takes an open socket.
        return TCPStore(address.host, address.port, use_libuv=False, **options)


def _listen(address: Address) -> socket.socket:
    try:
        if is_loopback(address):
            family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
            return socket.create_server((address.host, address.port), family=family)
        is_dual = socket.has_dualstack_ipv6()
        family = socket.AF_INET6 if is_dual else socket.AF_INET
        return socket.create_server(("", address.port), family=family, dualstack_ipv6=is_dual)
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
