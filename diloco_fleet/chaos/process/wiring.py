"""Routes the connections of a ``diloco run`` fleet through proxies, and disturbs these links."""

import dataclasses
from collections.abc import Callable
from functools import partial
from itertools import product
from typing import Final
from urllib.parse import urlsplit

from decoupled_diloco.config.loading import ENV_PREFIX
from diloco_fleet.chaos.conductor import Begin
from diloco_fleet.chaos.network.proxy import ProxiedLink, Proxies, Way
from diloco_fleet.chaos.scenario import FaultKind
from diloco_fleet.chaos.targets import is_relay
from diloco_fleet.chaos.undo import Keep, impossible
from diloco_fleet.local.plan import Plan
from diloco_fleet.local.process import ProcessSpec
from diloco_fleet.local.standby import REDIS

_ADDRESS_VARIABLES: Final = (f"{ENV_PREFIX}REDIS", f"{ENV_PREFIX}ADDRESS")

NO_LINK: Final = "no link connects the two groups, so the partition would cut nothing"

_BYTES_PER_MBIT: Final = 125_000.0


class Wiring:
    """The links of a planned fleet, one for each pair of client and server.

    Attributes:
        links: by the names of client and server.
    """

    def __init__(self, proxies: Proxies, plan: Plan) -> None:
        self._proxies = proxies
        self._listens = dict(
            zip((spec.name for spec in plan.synchronizers), plan.addresses, strict=True)
        )
        if plan.redis is not None:
            url = urlsplit(plan.redis.url)
            self._listens[REDIS] = f"{url.hostname}:{url.port}"
        self.links: dict[tuple[str, str], ProxiedLink] = {}
        self._disturbances: dict[ProxiedLink, list[Callable[[], None]]] = {}

    def wired(self, spec: ProcessSpec) -> ProcessSpec:
        """Returns the process with proxy addresses in place of its peers' addresses."""
        environment = dict(spec.environment)
        for name in environment.keys() & _ADDRESS_VARIABLES:
            environment[name] = self._replaced(spec.name, environment[name])
        if spec.is_user_command:  # Its flags are its own.
            return dataclasses.replace(spec, environment=environment)
        command = list(spec.command)
        flag = "--peers" if spec.name in self._listens else "--address"
        if is_relay(spec.name):
            flag = "--synchronizer"
        if flag in command:
            index = command.index(flag) + 1
            command[index] = self._replaced(spec.name, command[index])
        if "--advertise" in command:
            # Advertise a proxy, so that peers cannot bypass their links.
            index = command.index("--advertise") + 1
            command[index] = self._advertised(spec.name, command[index])
        return dataclasses.replace(spec, command=tuple(command), environment=environment)

    def _advertised(self, name: str, address: str) -> str:
        """Returns the address of the link from the other synchronizer to this one."""
        other = next(x for x in self._listens if x not in {name, REDIS})
        return self._link(other, name, address).address

    def _link(self, connects: str, listens: str, address: str) -> ProxiedLink:
        if (connects, listens) not in self.links:
            self.links[connects, listens] = self._proxies.link(f"{connects} to {listens}", address)
        return self.links[connects, listens]

    def _replaced(self, connects: str, text: str) -> str:
        for listens, address in self._listens.items():
            if address in text:
                text = text.replace(address, self._link(connects, listens, address).address)
        return text

    def reserve_peer_links(self, pid_of: Callable[[str], int | None]) -> None:
        """Keeps all other processes off the links between synchronizers. Call it after `wired`.

        Synchronizers tell learners their own and their peers' addresses, which are those of these
        links. A learner would otherwise bypass a fault on its own links.
        """
        for (connects, listens), link in self.links.items():
            if connects in self._listens and listens != REDIS:
                link.reserve(partial(pid_of, connects))

    def routes(self, sender: str, receiver: str) -> list[tuple[ProxiedLink, Way]]:
        """Returns the links that carry bytes from one process to another, each with that way."""
        ways = {(sender, receiver): Way.UP, (receiver, sender): Way.DOWN}
        return [(self.links[pair], way) for pair, way in ways.items() if pair in self.links]

    def links_of(self, process: str) -> list[ProxiedLink]:
        """Every link of a process."""
        return [link for pair, link in self.links.items() if process in pair]

    def inject(self, action: Begin, keep: Keep) -> None:
        """Partitions, delays, throttles or resets the links of an action's targets.

        Raises:
            DilocoError: FAULT_IMPOSSIBLE for a partition that would cut no link.
        """
        fault = action.fault
        if fault.fault is FaultKind.PARTITION:
            one, other = action.groups
            pairs = list(product(other, one)) if fault.direction.drops_inbound else []
            pairs += product(one, other) if fault.direction.drops_outbound else ()
            routes = [route for pair in pairs for route in self.routes(*pair)]
            if not routes:
                raise impossible(NO_LINK)
            for link, way in routes:
                self._disturb(link, partial(link.silence, way), keep)
            return
        for link in (link for name in action.groups[0] for link in self.links_of(name)):
            if fault.delay_s is not None:
                self._disturb(link, partial(link.delay, fault.delay_s), keep)
            elif fault.mbit_per_s is not None:
                self._disturb(link, partial(link.limit, fault.mbit_per_s * _BYTES_PER_MBIT), keep)
            else:
                self._disturb(link, partial(link.reset), keep)

    def _disturb(self, link: ProxiedLink, disturbance: Callable[[], None], keep: Keep) -> None:
        """Disturbs a link. Disturbances can overlap, and the undo of one keeps the others."""
        overlapping = self._disturbances.setdefault(link, [])

        def heal() -> None:
            link.heal()
            for other in overlapping:
                if other is not disturbance:
                    other()
            overlapping.remove(disturbance)  # Last, so that a failure above can be retried.

        keep(heal)
        overlapping.append(disturbance)
        disturbance()
