"""Partitions containers, with a packet filter or by disconnecting them from their networks."""

import json
import sys
from collections.abc import Mapping
from functools import partial
from typing import Any, Final

from docker.models.containers import Container
from docker.models.networks import Network

from diloco_fleet.chaos.conductor import Begin
from diloco_fleet.chaos.docker.fleet import ComposedFleet, engine_errors, exists, networks_of
from diloco_fleet.chaos.docker.links import LinkedContainer, check_own_network
from diloco_fleet.chaos.host import Host
from diloco_fleet.chaos.network import packet_filter
from diloco_fleet.chaos.undo import Keep

_FILTER: Final = (sys.executable, "-IS", packet_filter.__file__)


def filter_refusal(host: Host, fleet: ComposedFleet) -> str:
    """Returns why the containers' packets cannot be filtered; empty if they can."""
    if why := host.refusal() or host.missing("nsenter", "unshare"):
        return why
    if any(settings.get("GlobalIPv6Address") for _, settings in fleet.networks(fleet.names)):
        return "the packet filter needs IPv4, and the fleet's networks have IPv6"
    return host.trial(*_FILTER, "remove", "trial")


def filter_packets(host: Host, fleet: ComposedFleet, action: Begin, keep: Keep) -> None:
    """Runs `packet_filter` from the host, in the network namespace of each isolated container.

    Raises:
        DilocoError: TARGET_NOT_FOUND, FAULT_IMPOSSIBLE.
    """
    one, other = action.groups
    table = f"diloco-chaos-{action.number}"
    addresses = (settings.get("IPAddress") for _, settings in fleet.networks(other))
    rules = {"deny": sorted(filter(None, addresses)), "direction": action.fault.direction}

    def remove(container: LinkedContainer) -> None:
        # A restarted container has a new namespace without the table.
        if host.owns(container.pid, container.container_id):
            host.run(*container.inside(*_FILTER, "remove", table))

    for container in map(fleet.linked, one):
        check_own_network(host, container)
        keep(partial(remove, container))
        host.run(*container.inside(*_FILTER, "apply", table, json.dumps(rules)))


def disconnect(fleet: ComposedFleet, action: Begin, keep: Keep) -> None:
    """Disconnects the first group from every network that it shares with the second.

    A first group with several members gets its own network, with the same aliases.

    Raises:
        DilocoError: the engine rejected a change.
    """
    one, other = action.groups
    elsewhere = dict(fleet.networks(other))
    aliases: dict[str, list[str]] = {}
    for name in one:
        container = fleet.container(name)
        for network_name, settings in networks_of(container).items():
            if network_name in elsewhere:
                aliases.setdefault(name, []).extend(settings.get("Aliases") or ())
                with engine_errors(network_name):
                    network = fleet.client.networks.get(network_name)
                keep(partial(_join, network, container, settings))
                _leave(network, container)
    if len(one) > 1:
        own_name = f"{fleet.project}-chaos-{action.number}"
        with engine_errors(own_name):
            own = fleet.client.networks.create(own_name, internal=True)
        keep(engine_errors(own_name)(own.remove))
        for name, its_aliases in aliases.items():
            container = fleet.container(name)
            keep(partial(_leave, own, container))
            _join(own, container, {"Aliases": its_aliases})


def _join(network: Network, container: Container, settings: Mapping[str, Any]) -> None:
    fixed = settings.get("IPAMConfig") or {}
    # A recreated container is already connected.
    if exists(container) and network.name not in networks_of(container):
        with engine_errors(container.name):
            network.connect(
                container,
                aliases=settings.get("Aliases") or [],
                ipv4_address=fixed.get("IPv4Address"),
                ipv6_address=fixed.get("IPv6Address"),
                driver_opt=settings.get("DriverOpts"),
            )


def _leave(network: Network, container: Container) -> None:
    # The network does not list a stopped container, which would still refer to it.
    if exists(container) and network.name in networks_of(container):
        with engine_errors(container.name):
            network.disconnect(container, force=True)
