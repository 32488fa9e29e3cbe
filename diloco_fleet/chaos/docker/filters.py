"""Partitions containers with a packet filter, which leaves their other traffic alone."""

from __future__ import annotations

import json
import sys
from functools import partial
from typing import TYPE_CHECKING, Final

from decoupled_diloco.errors import DilocoError, Reason
from diloco_fleet.chaos.conductor import Begin
from diloco_fleet.chaos.docker.fleet import ComposedFleet
from diloco_fleet.chaos.docker.partition import networks_of
from diloco_fleet.chaos.host import Host, missing_right
from diloco_fleet.chaos.network import packet_filter
from diloco_fleet.chaos.undo import Keep

if TYPE_CHECKING:
    from docker.models.containers import Container

_FILTER: Final = (sys.executable, "-IS", packet_filter.__file__)


class Filters:
    """Runs `packet_filter` from the host, in the network namespaces of containers.

    Args:
        host: the machine that runs the containers.
        fleet: the containers.
    """

    def __init__(self, host: Host, fleet: ComposedFleet) -> None:
        self._host = host
        self._fleet = fleet

    def refusal(self) -> str:
        """Returns why the containers' packets cannot be filtered; empty if they can."""
        if why := self._host.refusal() or self._host.missing("nsenter", "unshare"):
            return why
        if self._addresses(self._fleet.there(), "GlobalIPv6Address"):
            return "the packet filter needs IPv4, and the fleet's networks have IPv6"
        try:
            self._host.run("unshare", "--net", *_FILTER, "remove", "trial")
        except DilocoError as error:
            return missing_right(error) or error.message
        return ""

    def cut(self, action: Begin, keep: Keep) -> None:
        """Drops the traffic between the action's groups, in each container of the first group.

        Raises:
            DilocoError: TARGET_NOT_FOUND, FAULT_IMPOSSIBLE.
        """
        one, other = action.groups
        table = f"diloco-chaos-{action.number}"
        rules = {
            "deny": self._addresses(self._fleet.there().intersection(other), "IPAddress"),
            "allow": [],
            "remote_ports": [],
            "local_ports": [],
            "direction": action.fault.direction,
        }
        for name in one:
            pid = self._fleet.pid(name)
            if self._host.shares_network(pid):
                why = f"{name} is in the network of the host; give it one of its own"
                raise DilocoError(Reason.FAULT_IMPOSSIBLE, why)
            keep(partial(self._remove, self._fleet.container(name), pid, table))
            self._run_in(pid, "apply", table, json.dumps(rules))

    def _addresses(self, names: frozenset[str], kind: str) -> list[str]:
        networks = (networks_of(self._fleet.container(name)) for name in names)
        return sorted(x[kind] for each in networks for x in each.values() if x.get(kind))

    def _remove(self, container: Container, pid: int, table: str) -> None:
        # A restarted container has a new namespace without the table.
        if self._host.owns(pid, str(container.id)):
            self._run_in(pid, "remove", table)

    def _run_in(self, pid: int, *arguments: str) -> None:
        self._host.run("nsenter", "--target", str(pid), "--net", *_FILTER, *arguments)
