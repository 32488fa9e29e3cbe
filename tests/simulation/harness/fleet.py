"""The processes of one simulation: synchronizers, a lease store, relays and learners."""

import itertools
import random
from collections import Counter
from collections.abc import Sequence

from decoupled_diloco.layout import Role, TensorSpec, layout_in
from decoupled_diloco.settings import RunSettings
from synchronizer_server.store.envelope import Durability
from tests.simulation.harness.environment import Environment
from tests.simulation.harness.learner import SimulatedLearner
from tests.simulation.harness.lease_store import LeaseStore
from tests.simulation.harness.lineages import Key
from tests.simulation.harness.loop import Process, Scheduler
from tests.simulation.harness.network import Network
from tests.simulation.harness.oracle import Oracle
from tests.simulation.harness.relay import SimulatedRelay
from tests.simulation.harness.rpc import Rpc
from tests.simulation.harness.slabs import SMALL_SLAB
from tests.simulation.harness.synchronizer import SimulatedSynchronizer


class SimulatedFleet:
    """A simulated fleet without any faults; `Faults` adds those.

    Args:
        settings: settings of the run.
        num_synchronizers: how many may lead.
        rng: decides speeds, latencies and whether the last learner is hostile.
        num_shards: shards per synchronizer; 0 for none. They need `small_slabs`.
        sites: the site of each learner, or "" for none. By default no learner has one.
        num_relays: relays per site.
        durability: the setting of every synchronizer.

    Attributes:
        shards: the shards of all synchronizers.
        relays: the relays of all sites.
    """

    def __init__(
        self,
        settings: RunSettings,
        num_synchronizers: int,
        rng: random.Random,
        num_shards: int = 0,
        *,
        sites: Sequence[str] = (),
        num_relays: int = 1,
        durability: Durability = "disk",
    ) -> None:
        self.settings = settings
        self.scheduler = Scheduler()
        self.counts: Counter[str] = Counter()
        self.network = Network(self.scheduler, random.Random(rng.random()))
        self.lease_store = LeaseStore(self.network, settings.lease_timeout_s / 2)
        layout = layout_in(settings, _tensors(settings, has_shards=num_shards > 0))
        self.oracle = Oracle(settings, layout, self.lease_store, self.counts, durability)
        self.oracle.has_standby = num_synchronizers > 1
        self.environment = environment = Environment(
            settings=settings,
            layout=layout,
            addresses=tuple(f"s{i}:50051" for i in range(num_synchronizers)),
            scheduler=self.scheduler,
            rpc=Rpc(self.network),
            lease_store=self.lease_store,
            oracle=self.oracle,
            rng=random.Random(rng.random()),
            counts=self.counts,
            durability=durability,
            has_shards=num_shards > 0,
            has_relays=any(sites),
        )
        self.synchronizers = [
            SimulatedSynchronizer(environment, x, num_shards) for x in environment.addresses
        ]
        self.shards = [shard for x in self.synchronizers for shard in x.shards]
        step_s = rng.uniform(0.15, 0.4)
        self.learners = [
            SimulatedLearner(environment, f"l{i}", step_s * rng.choice((1.0, 1.0, 1.3, 2.0)))
            for i in range(settings.num_learners)
        ]
        self.learners[-1].is_hostile = len(self.learners) > 2 and rng.random() < 0.2
        self.learners[0].knows_shards = not num_shards or rng.random() < 0.7
        for learner, site in zip(self.learners, sites, strict=False):
            learner.site = site
            learner.knows_shards |= bool(site)
        self.relays = [
            SimulatedRelay(environment, site, number)
            for site in sorted(set(sites) - {""})
            for number in range(num_relays)
        ]

    @property
    def processes(self) -> tuple[Process, ...]:
        """All processes that should be running."""
        return (self.lease_store, *self.synchronizers, *self.shards, *self.relays, *self.learners)

    def learners_of(self, site: str) -> list[SimulatedLearner]:
        """Returns the learners of a site."""
        return [x for x in self.learners if x.site == site]

    def start(self) -> None:
        """Starts all processes within the next 0.6 virtual seconds."""
        rng = self.environment.rng
        self.lease_store.start()
        for server in (*self.synchronizers, *self.shards, *self.relays):
            self.scheduler.call_later(rng.uniform(0.0, 0.3), server.start)
        for learner in self.learners:
            self.scheduler.call_later(rng.uniform(0.0, 0.6), learner.start)

    def cut(self, here: Process, there: Process, seconds: float) -> None:
        """Like `Network.cut`; a synchronizer's shards are on its side."""
        sides = (
            (x, *x.shards) if isinstance(x, SimulatedSynchronizer) else (x,) for x in (here, there)
        )
        for a, b in itertools.product(*sides):
            self.network.cut(a.name, b.name, seconds)

    def leader(self) -> SimulatedSynchronizer | None:
        """Returns the synchronizer that serves as leader; None if none or several do."""
        leaders = [x for x in self.synchronizers if x.engine is not None and x.is_leader]
        return leaders[0] if len(leaders) == 1 else None

    def tip_of(self, synchronizer: SimulatedSynchronizer) -> Key | None:
        """Returns the newest record in a synchronizer's store."""
        return self.oracle.lineages.tips.get(synchronizer.identity.store_id)

    def is_healthy(self) -> bool:
        """Returns whether all processes run, one synchronizer leads and the others are in sync."""
        leader = self.leader()
        if leader is None or leader.engine is None or not all(x.is_running for x in self.processes):
            return False
        state = leader.engine.core.state
        live = {learner.learner_id for learner in state.roster.live()}
        return (
            state.committed > 0
            and (not self.oracle.has_standby or self._is_replicated(leader))
            and all(x.has_all_shards for x in self.synchronizers)
            and all(learner.learner_id in live for learner in self.learners)
        )

    def _is_replicated(self, leader: SimulatedSynchronizer) -> bool:
        in_sync = self.lease_store.data.in_sync or ()
        return leader.leadership.holds() and all(
            x.identity.store_id in in_sync
            and x.leadership.core.is_electable(self.scheduler.now)
            and x.leadership.leader_address() in {leader.address, ""}
            for x in self.synchronizers
        )

    def describe(self) -> str:
        """Returns the state of every process, for the message of a failure."""
        now = self.scheduler.now
        data = self.lease_store.data
        lines = [f"t={now:.2f}, replication {self.settings.replication}"]
        for synchronizer in self.synchronizers:
            state = synchronizer.why_not_ready if synchronizer.is_alive else "dead"
            if synchronizer.is_alive and hasattr(synchronizer, "leadership"):
                core = synchronizer.leadership.core
                state = f"{core.role} term {core.term}, {core.why_waiting}"
            lines.append(f"{synchronizer.name}: {state}; newest record {self.tip_of(synchronizer)}")
            if synchronizer.shards:
                down = [x.name for x in synchronizer.shards if not x.is_running]
                lacking = [
                    x.name for x in self.oracle.shards.lacking(synchronizer.identity.store_id)
                ]
                lines.append(
                    f"  shards down {down}, lacking {lacking}; {synchronizer.why_not_ready}"
                )
            if (engine := synchronizer.engine) is not None:
                lines += [f"  waits: {wait}" for wait, _ in engine.core.waits(now)]
                roster = engine.core.state.roster
                lines += [f"  {x.learner_id} {x.state} {x.incarnation}" for x in roster]
                lines += [
                    f"  site {x.name}: relays {list(x.relays)}, relayed {x.is_relayed}, "
                    f"{x.num_sums} sums, none before {x.sums_after:.2f}"
                    for x in engine.sites
                ]
        in_sync = None if data.in_sync is None else sorted(data.in_sync)
        lines.append(f"lease store: term {data.term}, in sync {in_sync}, {data.lease}")
        for learner in self.learners:
            state = "dead"
            if learner.is_alive and learner.exchange is not None:
                link = learner.exchange.connection
                state = f"{link.state}, online {link.online} {link.reason} {link.detail}"
            lines.append(f"{learner.name}: {state}")
        return "\n".join(lines)


def _tensors(settings: RunSettings, *, has_shards: bool) -> list[TensorSpec]:
    """Returns an embedding, then wide and tall matrices and a vector.

    Each is larger than two updates in int4, or the leader would send only whole fragments.
    With shards, fragments have one to four slabs, and tensors and rows cross their bounds.
    """
    matrices = itertools.islice(itertools.cycle(((6, 8), (17, 8))), settings.num_fragments - 1)
    shapes: list[tuple[int, ...]] = [(20, 3), *matrices, (40,)]
    if has_shards:
        rows = itertools.islice(itertools.cycle((7, 4, 7, 2)), len(shapes))
        shapes = [(count, SMALL_SLAB // 3) for count in rows]
    # The default recipe flattens an embedding only if it is tied, so fleets need both kinds.
    aliases = ("head",) if settings.num_learners % 2 else ()
    embedding = TensorSpec(
        name="embedding", shape=shapes[0], dtype="float32", role=Role.EMBEDDING, aliases=aliases
    )
    return [embedding] + [
        TensorSpec(name=f"layers.{i}.weight", shape=shape, dtype="float32", role=Role.BODY)
        for i, shape in enumerate(shapes[1:])
    ]
