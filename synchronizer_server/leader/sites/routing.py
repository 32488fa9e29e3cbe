"""Knows the sites and their relays, and decides whose payloads pass through a relay.

A relay carries the ranges of some shards, so a learner treats its address like a shard's. Without
shards, a fragment is one range. Nothing here is stored: relays and learners return in each term.
"""

import asyncio
import itertools
import math
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.wire import malformed
from decoupled_diloco.security.identity import relay_id
from decoupled_diloco.v1 import shard_pb2
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1.types_pb2 import RunOrigin
from synchronizer_server.core.events import PushKey
from synchronizer_server.core.roster import Learner
from synchronizer_server.fragments.pending_pushes import PendingPush
from synchronizer_server.leader.term import LeaderTerm
from synchronizer_server.rpc.limits import counted
from synchronizer_server.shards.description import describe_run
from synchronizer_server.shards.links import Commands, RangedPush, listen
from synchronizer_server.store.run_layout import layout_description

_SETTINGS_OF_RELAYS: Final = (
    "run_id", "num_learners", "num_fragments", "overlap", "strategy", "merge", "granularity",
    "codec_up", "retained_updates", "heartbeat_interval_s", "heartbeat_timeout_s", "push_floor_s",
    "push_timeout_s",
)  # fmt: skip
"""The settings that a relay gets. They omit the outer optimizer, which it need not have."""

# The leader's end of the control stream to one relay.
#
# A link is made when the relay's hello arrives, and `read` then takes its results and heartbeats.
# `assign` gives it ranges. It is ready once it has acknowledged the newest assignment, and is
# discarded when the stream ends or falls silent.


class RelayLink(Commands):
    """One relay, for as long as its stream lasts.

    Attributes:
        address: where the site's learners reach it.
        info: its latest report, whose ``bytes_copied`` it has fetched during this stream.
        run: the fingerprint of the layout that it was given; empty before that.
        assignment: the ranges that it was last assigned.
        is_ready: whether it has acknowledged them.
        heard_at: when its last message came, in the loop's time.
        is_doubted: whether a push has waited for it in vain since then.
    """

    def __init__(self, address: str) -> None:
        super().__init__()
        self.address = address
        self.run = ""
        self.info = shard_pb2.ShardInfo()
        self.assignment: shard_pb2.RelayPlace | None = None
        self.is_ready = self.is_doubted = False
        self.heard_at = asyncio.get_running_loop().time()

    def assign(self, assignment: shard_pb2.RelayPlace) -> None:
        """Tells the relay its ranges, unless it knows them."""

        def acknowledged(result: asyncio.Future[shard_pb2.ControlResponse]) -> None:
            # The answer to an assignment that has been replaced meanwhile proves nothing.
            self.is_ready = self.assignment is assignment and not result.result().reason

        if assignment != self.assignment:
            self.assignment = assignment
            self.is_ready = False
            self.ask(shard_pb2.ControlRequest(place=assignment)).add_done_callback(acknowledged)

    async def read(self, requests: AsyncIterator[pb.RelayRequest], limit_s: float) -> DilocoError:
        """Handles the relay's messages, and returns why the stream ended.

        Raises:
            DilocoError: a message is invalid.
        """
        with suppress(TimeoutError):
            await listen(requests, limit_s, self._take)
            return DilocoError(Reason.UNAVAILABLE, "it ended its stream")
        return DilocoError(Reason.UNAVAILABLE, f"it was silent for {limit_s:g} s")

    def _take(self, request: pb.RelayRequest) -> None:
        if not request.HasField("result"):
            raise malformed("a relay sent a second hello")
        self.heard_at = asyncio.get_running_loop().time()
        self.is_doubted = False
        if request.result.HasField("info"):
            self.info = request.result.info
        self.take(request.result)


@dataclass(slots=True, eq=False)
class Site:
    """One datacenter during this term.

    Attributes:
        relays: its connected relays, by address.
        carriers: by shard, the relay that carries its ranges; empty without a relay.
        bytes_up: bytes of the accepted pushes and sums, and of inner state, that came from there.
        bytes_sent: bytes of updates and inner state that went there, except to connected relays.
        num_sums: sums that were accepted.
        num_arrived: counts the bytes of all its sums as they arrive.
        sent_directly: by learner, the newest global step whose update did not pass a relay.
        sums_after: no push goes to its relays before this time, because a sum has failed.
    """

    name: str
    relays: dict[str, RelayLink] = field(default_factory=dict)
    carriers: Sequence[RelayLink] = ()
    bytes_up: int = 0
    bytes_sent: int = 0
    num_sums: int = 0
    num_arrived: int = 0
    sent_directly: dict[str, int] = field(default_factory=dict)
    sums_after: float = -math.inf

    @property
    def bytes_down(self) -> int:
        """Bytes of all updates and inner state that went there."""
        return self.bytes_sent + sum(x.info.bytes_copied for x in self.relays.values())

    @property
    def is_relayed(self) -> bool:
        """Whether its relays serve."""
        return bool(self.carriers) and all(x.is_ready and not x.is_doubted for x in self.carriers)

    def uses_relays(self, learners: Sequence[Learner]) -> bool:
        """Whether its relays serve, and at least one of these learners is live and uses them."""
        return self.is_relayed and any(
            x.live
            and max(x.known_global_steps, default=0) > self.sent_directly.get(x.learner_id, -1)
            for x in learners
        )

    def count_direct(self, learner_id: str, global_step: int, num_bytes: int) -> None:
        """Counts bytes of an update that a learner gets from the hub itself."""
        self.bytes_sent += num_bytes
        self.sent_directly[learner_id] = max(self.sent_directly.get(learner_id, 0), global_step)

    @property
    def max_parts(self) -> int:
        """The most parts per range that its relays accept. A relay's ranges share its limit."""
        loads = Counter(self.carriers)
        return min(max(link.info.max_parts // count, 1) for link, count in loads.items())


@dataclass(slots=True, eq=False)
class RelayedPush:
    """A push whose ranges a site's relays expect or hold.

    Attributes:
        transfer: the push.
        is_weighed: whether they are valid, and the core has weighed the push.
        released: completes once it is answered, or is to be sent directly.
    """

    transfer: PendingPush
    ranges: RangedPush
    is_weighed: bool = False
    released: asyncio.Future[None] = field(default_factory=asyncio.Future)


@dataclass(slots=True, eq=False)
class Batch:
    """The pushes that one round has pulled through one site's relays at the same time.

    Attributes:
        carriers: its `Site.carriers` at that time.
        pushes: the pushes that are not released yet; a value is None until its header arrives.
        changed: set when a push is weighed or released.
        is_summing: whether a task is summing the pushes.
    """

    site: Site
    carriers: Sequence[RelayLink]
    pushes: dict[PushKey, RelayedPush | None]
    changed: asyncio.Event = field(default_factory=asyncio.Event)
    is_summing: bool = False

    def weighed(self) -> list[RelayedPush]:
        """Returns the pushes that can be summed now."""
        return [x for x in self.pushes.values() if x is not None and x.is_weighed]


class Sites:
    """The sites of one term.

    Attributes:
        serials: numbers the sums, so that no two have the same key.
    """

    def __init__(self, term: LeaderTerm) -> None:
        self._term = term
        self._state = term.state
        self._fragments = term.fragments
        self._sites: dict[str, Site] = {}
        self._relay_ids: Counter[str] = Counter()
        self._batches: dict[PushKey, Batch] = {}
        self.serials = itertools.count(1)

    def __iter__(self) -> Iterator[Site]:
        return iter(sorted(self._sites.values(), key=lambda x: x.name))

    def of(self, learner_id: str | None) -> Site | None:
        """Returns the site that a learner has stated, if any."""
        learner = self._state.roster.find(learner_id or "")
        return self._named(learner.site) if learner is not None and learner.site else None

    def _named(self, name: str) -> Site:
        if name not in self._sites:
            self._sites[name] = Site(name)
        return self._sites[name]

    # -- relays -----------------------------------------------------------------------------------

    def is_relay(self, caller: str) -> bool:
        """Whether a caller's id belongs to a connected relay."""
        return caller in self._relay_ids

    @contextmanager
    def attached(self, name: str, link: RelayLink) -> Iterator[Site]:
        """Counts a relay as a site's, in place of an earlier one at the same address."""
        site = self._named(name)
        if (earlier := site.relays.get(link.address)) is not None:
            self._detach(site, earlier)
        site.relays[link.address] = link
        try:
            with counted(self._relay_ids, relay_id(name)):
                yield site
        finally:
            self._detach(site, link)

    def _detach(self, site: Site, link: RelayLink) -> None:
        link.close("the relay is gone")
        if site.relays.get(link.address) is link:
            del site.relays[link.address]
            site.bytes_sent += link.info.bytes_copied
            site.carriers = ()
        for key in [key for key, batch in self._batches.items() if link in batch.carriers]:
            self.release(key)

    def brief(self, site: Site, origin: RunOrigin) -> None:
        """Divides the ranges among a site's relays, and tells each what it does not know yet."""
        fragments = self._fragments
        layout = self._term.layout
        if layout is None or not (site.relays and fragments.is_serving):
            site.carriers = ()
            return
        links = [site.relays[address] for address in sorted(site.relays)]
        site.carriers = [links[i % len(links)] for i in range(len(fragments.addresses) or 1)]
        for link in links:
            if link.run != layout.fingerprint:
                settings = {x: getattr(self._term.settings, x) for x in _SETTINGS_OF_RELAYS}
                for message in describe_run(layout_description(layout), settings):
                    link.send(shard_pb2.ControlRequest(run=message))
                link.run = layout.fingerprint
                link.assignment = None
            link.assign(
                shard_pb2.RelayPlace(
                    shard_addresses=fragments.addresses,
                    shards=[i for i, x in enumerate(site.carriers) if x is link],
                    addresses=self._term.addresses,
                    origin=RunOrigin(run_uid=origin.run_uid, restored_term=origin.restored_term),
                )
            )

    def route(self, learner_id: str | None) -> tuple[list[str], int] | None:
        """Returns a learner's relay for each range, and their `max_parts`; None without any."""
        if (site := self.of(learner_id)) is None or not site.is_relayed:
            return None
        return [x.address for x in site.carriers], min(site.max_parts, self._fragments.max_parts)

    # -- pushes -----------------------------------------------------------------------------------

    def on_pull(self, key: PushKey) -> tuple[list[str], int] | None:
        """Returns the `route` for a push that can be summed with others of its site, or None."""
        if (route := self.route(key.learner_id)) is not None and key not in self._batches:
            self._open_batch(key)
        return route if key in self._batches else None

    def _open_batch(self, key: PushKey) -> None:
        state = self._state
        site = self.of(key.learner_id)
        round_ = state.round_for(key)
        if site is None or round_ is None or not (pending := round_.pending.get(key.learner_id)):
            return
        if pending.is_early and not state.settings.keeps_delayed_steps:
            return  # The hub must rebase it.
        if state.now < site.sums_after or not self._term.merger.can_sum(key.fragment):
            return
        newest = state.lineage.current(key.fragment).global_step

        def may_be_summed(learner: Learner) -> bool:
            known = learner.known_global_steps[key.fragment : key.fragment + 1]
            return learner.site == site.name and known == (newest,)

        if not may_be_summed(state.roster[key.learner_id]):
            return
        keys = [
            key._replace(learner_id=name, incarnation=x.incarnation)
            for name, x in round_.pending.items()
            if x.asked_at == pending.asked_at and may_be_summed(state.roster[name])
        ]
        if len(keys) > 1:
            self._batches |= dict.fromkeys(keys, Batch(site, site.carriers, dict.fromkeys(keys)))

    def batch_of(self, key: PushKey) -> Batch | None:
        """Returns the batch of a push; None if the push is released or was never relayed."""
        return self._batches.get(key)

    def release(self, key: PushKey) -> bool:
        """Removes a push from its batch. Returns whether the relays expected or held its ranges."""
        if (batch := self._batches.pop(key, None)) is None:
            return False
        batch.changed.set()
        if (push := batch.pushes.pop(key)) is not None:
            push.ranges.forget()
            push.released.set_result(None)
        return push is not None
