"""The enumeration of lasting faults.

A *party* is a process, or all learners of a site. It is named after its role before the fault. A
*case* is a hub, a quorum and faults, written as ``plain/2/leader-to-east:cut,redis:slow``. Faults
before a ``+`` are *earlier* ones, which end as the others begin.
"""

import itertools
from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum, auto
from typing import Final


class Party(StrEnum):
    """Whom a fault hits."""

    LEADER = auto()
    STANDBY = auto()
    REDIS = auto()
    EAST = auto()
    WEST = auto()
    LEADER_SHARD = auto()
    """The first of the leader's two shards."""
    OTHER_SHARD = auto()
    """The second."""
    STANDBY_SHARD = auto()
    """The first of the standby's two shards."""
    RELAY = auto()
    """The relay of the site `EAST`."""


class Harm(StrEnum):
    """What a fault does. The first four can hit a link."""

    CUT = auto()
    SMALL_PACKETS = auto()
    """The link drops every full-size packet."""
    LOSSY = auto()
    SLOW = auto()
    FROZEN = auto()
    STALLING = auto()
    """The process freezes again and again, for longer than the leader lease lasts."""
    CRASHING = auto()
    """The process dies again and again, soon after each start."""
    STARTING = auto()
    """A site's learners start anew. Like the shipped trainer, they first ask for the settings."""
    DISK_FULL = auto()
    DISK_HUNG = auto()
    DISK_SLOW = auto()


class Hub(StrEnum):
    """The processes that serve the two sites."""

    PLAIN = auto()
    SHARDS = auto()
    RELAY = auto()
    RELAY_SHARDS = auto()
    ALONE = auto()
    ALONE_SHARDS = auto()

    @property
    def has_standby(self) -> bool:
        """Whether it has a standby, and so an election in Redis."""
        return self not in {Hub.ALONE, Hub.ALONE_SHARDS}

    @property
    def has_shards(self) -> bool:
        """Whether each synchronizer has two shards."""
        return self in {Hub.SHARDS, Hub.RELAY_SHARDS, Hub.ALONE_SHARDS}

    @property
    def has_relay(self) -> bool:
        """Whether the site `Party.EAST` has a relay, and two learners instead of one."""
        return self in {Hub.RELAY, Hub.RELAY_SHARDS}

    @property
    def parties(self) -> set[Party]:
        """The parties of a fleet with this hub."""
        is_present = {
            Party.STANDBY: self.has_standby,
            Party.REDIS: self.has_standby,
            Party.LEADER_SHARD: self.has_shards,
            Party.OTHER_SHARD: self.has_shards,
            Party.STANDBY_SHARD: self.has_shards and self.has_standby,
            Party.RELAY: self.has_relay,
        }
        return {x for x in Party if is_present.get(x, True)}


SITES: Final = (Party.EAST, Party.WEST)
SLOWING: Final = frozenset({Harm.SLOW, Harm.LOSSY, Harm.STALLING, Harm.DISK_SLOW})
"""The harms after which a party or a link still works."""
CUTTING: Final = frozenset({Harm.CUT, Harm.SMALL_PACKETS})
"""The harms after which a link carries no tensors."""

_OF_LINKS: Final = (Harm.CUT, Harm.SLOW)
_OF_PACKETS: Final = (Harm.SMALL_PACKETS, Harm.LOSSY)
_OF_RESTARTS: Final = (Harm.CRASHING, Harm.STARTING)
_OF_PROCESSES: Final = (Harm.FROZEN, Harm.SLOW, Harm.STALLING)
_OF_DISKS: Final = (Harm.DISK_FULL, Harm.DISK_HUNG, Harm.DISK_SLOW)


def harms_of(party: Party) -> tuple[Harm, ...]:
    """Returns what can happen to a party itself."""
    if party is Party.REDIS:  # It has one thread, so a hung or slow disk freezes or slows it.
        return (*_OF_PROCESSES, Harm.DISK_FULL)
    has_disk = party not in {*SITES, Party.RELAY}
    return _OF_PROCESSES + _OF_DISKS * has_disk


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault of a party, or of its link to ``peer`` in one direction or in both."""

    harm: Harm
    party: Party
    peer: Party | None = None
    is_mutual: bool = False

    def __str__(self) -> str:
        joint = "-and-" if self.is_mutual else "-to-"
        return f"{joint.join(self.parties)}:{self.harm}"

    @property
    def parties(self) -> tuple[Party, ...]:
        """The party, or the two ends of the link."""
        return (self.party,) if self.peer is None else (self.party, self.peer)

    @classmethod
    def parse(cls, text: str) -> Fault:
        """Reads what ``str`` returns. Raises ValueError for anything else."""
        where, _, what = text.partition(":")
        party, _, peer = where.replace("-and-", "-to-").partition("-to-")
        fault = cls(Harm(what), Party(party), Party(peer) if peer else None, "-and-" in where)
        harms = _OF_LINKS + _OF_PACKETS if peer else harms_of(fault.party) + _OF_RESTARTS
        if fault.harm not in harms:
            raise ValueError(f"{where} cannot be {what}; choose from {', '.join(harms)}")
        return fault


@dataclass(frozen=True, slots=True)
class Case:
    """A fleet, and the faults that all begin at one moment.

    Attributes:
        hub: the fleet's hub.
        num_sites: how many of the two sites the quorum needs.
        faults: the faults; none for a healthy fleet.
        earlier: faults of disks or cut links, which last for a while and end at that moment.
    """

    hub: Hub
    num_sites: int
    faults: tuple[Fault, ...]
    earlier: tuple[Fault, ...] = ()

    def __str__(self) -> str:
        phases = (self.earlier, self.faults) if self.earlier else (self.faults,)
        return f"{self.hub}/{self.num_sites}/{'+'.join(','.join(map(str, x)) for x in phases)}"

    @classmethod
    def parse(cls, text: str) -> Case:
        """Reads what ``str`` returns. Raises ValueError for anything else."""
        parts = text.split("/")
        if len(parts) != 3 or parts[1] not in {"1", "2"}:
            raise ValueError("expected HUB/1/FAULTS or HUB/2/FAULTS, as in plain/1/leader:frozen")
        earlier, faults = (
            tuple(Fault.parse(x) for x in text.split(",") if x)
            for text in parts[2].rpartition("+")[::2]
        )
        case = cls(Hub(parts[0]), int(parts[1]), faults, earlier)
        if any(x.harm not in {Harm.CUT, *_OF_DISKS} for x in earlier):
            raise ValueError("only a cut link or a fault of a disk can end; choose one before +")
        if absent := {x for fault in earlier + faults for x in fault.parties} - case.hub.parties:
            raise ValueError(f"the hub {case.hub} has no {min(absent)}; choose another hub")
        return case

    @property
    def kind(self) -> str:
        """The sort of its faults, under which summaries count it."""
        if self.earlier:
            return "after another"
        if any(x.harm is Harm.STARTING for x in self.faults):
            return "sites starting"
        if not self.faults:
            return "no fault"
        fault, *others = self.faults
        if fault.harm in _OF_PACKETS:
            return f"link {fault.harm.replace('_', ' ')}"
        if others:
            return "several links cut"
        if fault.harm in _OF_DISKS:
            return fault.harm.replace("_", " ")
        return f"{'process' if fault.peer is None else 'link'} {fault.harm}"


_Link = tuple[Party, Party]

_HUB_LINKS: Final = (
    (Party.LEADER, Party.STANDBY),
    (Party.LEADER, Party.REDIS),
    (Party.STANDBY, Party.REDIS),
)
_EAST_LINKS: Final = ((Party.LEADER, Party.EAST), (Party.STANDBY, Party.EAST))
_SHARD_LINKS: Final = (
    (Party.LEADER, Party.LEADER_SHARD),
    (Party.LEADER_SHARD, Party.OTHER_SHARD),
    (Party.LEADER_SHARD, Party.EAST),
)
_STANDBY_SHARD_LINKS: Final = (
    (Party.STANDBY, Party.STANDBY_SHARD),
    (Party.LEADER_SHARD, Party.STANDBY_SHARD),
    (Party.STANDBY_SHARD, Party.EAST),
)
_RELAY_LINKS: Final = (
    (Party.RELAY, Party.EAST),
    (Party.RELAY, Party.LEADER),
    (Party.RELAY, Party.STANDBY),
)

_TARGETS: Final[dict[Hub, tuple[tuple[Party, ...], tuple[_Link, ...]]]] = {
    Hub.PLAIN: ((Party.LEADER, Party.STANDBY, Party.REDIS, Party.EAST), _HUB_LINKS + _EAST_LINKS),
    Hub.SHARDS: (
        (Party.LEADER, Party.STANDBY, Party.LEADER_SHARD, Party.STANDBY_SHARD),
        _HUB_LINKS[:2] + _SHARD_LINKS + _STANDBY_SHARD_LINKS,
    ),
    Hub.RELAY: ((Party.LEADER, Party.RELAY), _EAST_LINKS[:1] + _RELAY_LINKS),
    Hub.RELAY_SHARDS: ((), ((Party.RELAY, Party.LEADER_SHARD),)),
    Hub.ALONE: ((Party.LEADER,), ()),
    Hub.ALONE_SHARDS: ((Party.LEADER_SHARD,), _SHARD_LINKS[:2]),
}
"""The parties and links whose single faults each hub has. The two sites are alike, and so are two
shards of a synchronizer. Other links carry nothing."""


def all_cases() -> list[Case]:
    """Returns the whole enumeration, with a healthy fleet of each hub."""
    cases: list[Case] = []
    for hub, (parties, links) in _TARGETS.items():
        faults = [Fault(harm, party) for party in parties for harm in harms_of(party)]
        faults += [x for link in links for harm in _OF_LINKS for x in _directions(harm, link)]
        for chosen in ((), *((x,) for x in faults)):
            cases += _with_quorums(hub, chosen)
    for chosen in _cuts():
        cases += _with_quorums(Hub.PLAIN, chosen)
    for chosen in (*_packet_faults(), *_restarts()):
        cases += _with_quorums(Hub.PLAIN, chosen)
    return cases + [Case(Hub.PLAIN, 1, later, earlier) for earlier, later in _sequences()]


def _of_both_sites(harm: Harm, party: Party) -> Iterator[tuple[Fault, ...]]:
    """Yields a fault of a synchronizer's links to all sites, in each direction and in both."""
    yield from zip(*(_directions(harm, (party, x)) for x in SITES), strict=True)


def _packet_faults() -> Iterator[tuple[Fault, ...]]:
    for harm in _OF_PACKETS:
        for link in (_HUB_LINKS[0], *_EAST_LINKS):
            yield from ((x,) for x in _directions(harm, link))
        yield from _of_both_sites(harm, Party.LEADER)


def _restarts() -> Iterator[tuple[Fault, ...]]:
    """Yields the processes that keep crashing, and the faults during which all sites start."""
    yield from ((Fault(Harm.CRASHING, x),) for x in (Party.LEADER, Party.STANDBY, Party.EAST))
    starts = tuple(Fault(Harm.STARTING, x) for x in SITES)
    of_leader = [(Fault(x, Party.LEADER),) for x in (Harm.FROZEN, Harm.DISK_HUNG)]
    for faults in (*of_leader, *_of_both_sites(Harm.CUT, Party.LEADER)):
        yield faults + starts


def _sequences() -> Iterator[tuple[tuple[Fault, ...], tuple[Fault, ...]]]:
    """Yields earlier and later faults, after which either synchronizer may be the one that works.

    The earlier ones stop both synchronizers, so that no round lies between them and the later ones.
    """

    def ways_to_stop(party: Party) -> list[tuple[Fault, ...]]:
        of_disk = [(Fault(x, party),) for x in (Harm.DISK_FULL, Harm.DISK_HUNG)]
        return [*of_disk, tuple(Fault(Harm.CUT, party, x, is_mutual=True) for x in SITES)]

    for first, second in itertools.product(*map(ways_to_stop, (Party.LEADER, Party.STANDBY))):
        yield first + second, first
        yield first + second, second


def _directions(harm: Harm, link: _Link) -> tuple[Fault, Fault, Fault]:
    return Fault(harm, *link), Fault(harm, *link[::-1]), Fault(harm, *link, is_mutual=True)


def _with_quorums(hub: Hub, faults: tuple[Fault, ...]) -> list[Case]:
    """The default quorum, and also both sites if a fault treats them differently."""
    hit = {x for fault in faults for x in fault.parties}
    matters = bool(hit & {*SITES, Party.RELAY})
    return [Case(hub, num_sites, faults) for num_sites in ((1, 2) if matters else (1,))]


def _cuts() -> Iterator[tuple[Fault, ...]]:
    """Yields every set of several cut links in the plain hub, up to a swap of the sites.

    Each comes three times: cut both ways, and with either end of every link unable to send.
    """
    for in_hub in _subsets(_HUB_LINKS):
        for east, west in itertools.combinations_with_replacement(_subsets(_EAST_LINKS)[::-1], 2):
            links = (*in_hub, *east, *((x, Party.WEST) for x, _ in west))
            if len(links) > 1:
                yield from zip(*(_directions(Harm.CUT, x) for x in links), strict=True)


def _subsets(links: tuple[_Link, ...]) -> list[tuple[_Link, ...]]:
    return [x for size in range(len(links) + 1) for x in itertools.combinations(links, size)]
