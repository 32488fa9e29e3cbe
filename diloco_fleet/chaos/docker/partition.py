"""Partitions containers, with a packet filter or by disconnecting them from their networks."""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from decoupled_diloco.errors import DilocoError, Reason
from diloco_fleet.chaos.conductor import Begin
from diloco_fleet.chaos.docker.fleet import ComposedFleet, call_engine, exists
from diloco_fleet.chaos.host import Host, missing_right
from diloco_fleet.chaos.network import packet_filter
from diloco_fleet.chaos.undo import Keep

if TYPE_CHECKING:
    from docker.client import DockerClient
    from docker.models.containers import Container
    from docker.models.networks import Network

_FILTER: Final = (sys.executable, "-IS", packet_filter.__file__)


class Filters:
    """Runs `packet_filter` from the host, in the network namespaces of containers."""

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


def networks_of(container: Container) -> dict[str, dict[str, Any]]:
    """The networks of a container by name, with its addresses and aliases there."""
    found: dict[str, dict[str, Any]] = container.attrs["NetworkSettings"]["Networks"]
    return found


class Partitions:
    """Partitions the containers of a Compose fleet."""

    def __init__(self, client: DockerClient, fleet: ComposedFleet) -> None:
        self._client = client
        self._fleet = fleet

    def cut(self, number: int, groups: tuple[tuple[str, ...], ...], keep: Keep) -> None:
        """Disconnects the first group from every network that it shares with the second.

        A first group with several members gets its own network, with the same aliases.

        Raises:
            DilocoError: the engine rejected a change.
        """
        one, other = groups
        there = self._fleet.there()
        elsewhere = {
            network
            for name in other
            if name in there
            for network in networks_of(self._fleet.container(name))
        }
        aliases: dict[str, list[str]] = {}
        for name in one:
            container = self._fleet.container(name)
            for network_name, settings in list(networks_of(container).items()):
                if network_name in elsewhere:
                    aliases.setdefault(name, []).extend(settings.get("Aliases") or ())
                    self._take_off(container, network_name, settings, keep)
        if len(one) > 1:
            self._give_network(number, aliases, keep)

    def _take_off(
        self, container: Container, network_name: str, settings: Mapping[str, Any], keep: Keep
    ) -> None:
        network = call_engine(lambda: self._client.networks.get(network_name), network_name)
        fixed = settings.get("IPAMConfig") or {}

        def put_back() -> None:
            # A recreated container is already connected.
            if exists(container) and network_name not in networks_of(container):
                call_engine(
                    lambda: network.connect(
                        container,
                        aliases=settings.get("Aliases") or [],
                        ipv4_address=fixed.get("IPv4Address"),
                        ipv6_address=fixed.get("IPv6Address"),
                        driver_opt=settings.get("DriverOpts"),
                    ),
                    str(container.name),
                )

        keep(put_back)
        call_engine(lambda: network.disconnect(container, force=True), str(container.name))

    def _give_network(self, number: int, aliases: Mapping[str, list[str]], keep: Keep) -> None:
        name = f"{self._fleet.project}-chaos-{number}"
        network = call_engine(lambda: self._client.networks.create(name, internal=True), name)
        keep(lambda: call_engine(network.remove, name))
        for member, names in aliases.items():
            container = self._fleet.container(member)
            keep(partial(self._leave, network, container))
            call_engine(partial(network.connect, container, aliases=names), member)

    @staticmethod
    def _leave(network: Network, container: Container) -> None:
        # The network does not list a stopped container, which would still refer to it.
        if exists(container) and network.name in networks_of(container):
            call_engine(lambda: network.disconnect(container, force=True), str(container.name))
