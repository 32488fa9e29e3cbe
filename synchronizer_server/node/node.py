"""The role loop of a synchronizer process, which alternates between following and leading.

A synchronizer without peers leads one term, and opens its ports once that is served. With peers,
`Node.run` opens them at once, because the peers' election needs its answers, and then repeats:

1. Follow: `StandbyCopy` replicates the leader's rounds until this process is elected.
2. Begin: the store begins the term from the standby's states, and Redis confirms the in-sync set.
   If either fails, the process gives the lease back and follows again.
3. Serve: the switchboard routes calls to the term's engine, until another term begins, the leader
   hands over, or the process stops.
4. End: a leader that still leads finishes its rounds in flight. Every stream closes, and the store
   is repaired from the states in memory before they are freed.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable
from typing import Final, NoReturn

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.fault_points import FaultPoint, reach
from decoupled_diloco.rpc.channel import parse_address
from decoupled_diloco.rpc.claims import Claim
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.tasks import cancel, first_of, is_set_within, shield
from decoupled_diloco.v1.replication_pb2 import ReplicaState
from synchronizer_server.core import events as ev
from synchronizer_server.core.election import NO_RECORD, Role
from synchronizer_server.election.leadership import STOPPING, Election, Leadership
from synchronizer_server.leader.dependencies import Resources
from synchronizer_server.leader.engine import Engine
from synchronizer_server.leader.fragments import Fragments
from synchronizer_server.leader.heartbeats import run_heartbeats
from synchronizer_server.leader.status import leader_write_limit_s
from synchronizer_server.node.assembly import assemble
from synchronizer_server.node.handover import wait_for_relief
from synchronizer_server.node.promotion import PromotionHandler
from synchronizer_server.node.standby import StandbyCopy
from synchronizer_server.replication.replicas import Replicas
from synchronizer_server.service.switchboard import Leading, Switchboard
from synchronizer_server.settings import ServerSettings
from synchronizer_server.store.cut import Cut

logger = logging.getLogger(__name__)

_RETRY_S: Final = 0.5


class Node:
    """Follows the leader as a standby, and leads while it holds the leader lease.

    Args:
        run: settings of the run.
        board: routes RPCs to the services of the current role.
        election: None for a synchronizer without peers.
    """

    def __init__(
        self,
        run: RunSettings,
        settings: ServerSettings,
        resources: Resources,
        board: Switchboard,
        election: Election | None,
    ) -> None:
        self._run = run
        self._settings = settings
        self.resources = resources
        self.board = board
        self.election = election
        self._copy: StandbyCopy | None = None
        self._promotion: PromotionHandler | None = None
        if election is not None:
            self._copy = StandbyCopy(run, resources, election)
            self._promotion = PromotionHandler(election.leadership, self._copy)
            board.not_leading = self.not_leading
            board.follower_status = self._copy.status
            board.promote = self._promotion.promote
            board.on_claim = election.leadership.on_claim
            board.on_waiting_learner = self._copy.offers.on_call
            board.key = election.leadership.candidate.key
        else:
            board.not_leading = self._starting
            board.follower_status = self._refuse_status
        self._serve: Callable[[], Awaitable[None]]
        self.assembled: Leading | None = None
        self._ended: Engine | None = None  # keeps the last term's states for a repair
        self.ended_at = 0
        self.finished = False

    def why_not_ready(self) -> str:
        """Returns why this process can neither serve the run nor take over; empty if it can."""
        if self.assembled is not None:
            return ""
        return "does not serve the run yet" if self._copy is None else self._copy.why_not_ready

    def followed_cut(self) -> Cut | None:
        """Returns the store's newest cut while it is in sync with a leader; otherwise None."""
        if self._copy is None or self.assembled is not None or self._copy.why_not_ready:
            return None
        return None if self._copy.position == NO_RECORD else self.resources.store.cut()

    def leader_page_port(self) -> int:
        """Returns the port of another synchronizer's status page, if that one leads; else 0."""
        return 0 if self._copy is None else self._copy.leader_page_port

    def write_limit_s(self) -> float:
        """Returns how long the store's current jobs may take; no limit applies to loading a run."""
        if self.assembled is None:
            return math.inf if self._copy is None else self._copy.write_limit_s()
        engine = self.assembled.engine
        return math.inf if engine.layout is None else leader_write_limit_s(engine)

    async def run(
        self,
        stopping: asyncio.Event,
        serve: Callable[[], Awaitable[None]],
        prepare: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """Leads or follows until ``stopping`` is set.

        Args:
            stopping: set by the caller to stop the process.
            serve: opens the ports. With peers it is called immediately, because they need answers.
                Otherwise it is called once the run is ready to be served.
            prepare: works on the store before the process takes any role.

        Raises:
            DilocoError: if the process cannot continue.
        """
        self._serve = serve
        if (election := self.election) is not None:
            await serve()
        if prepare is not None:
            await first_of(prepare(), stopping.wait())
            if stopping.is_set():
                return
        if election is None:
            await self._lead(stopping, None)
            return
        ticking = asyncio.ensure_future(election.leadership.run())
        try:
            while not stopping.is_set():
                await self._follow(election, stopping)
                if stopping.is_set():
                    return
                await self._lead(stopping, election)
                if not stopping.is_set():
                    await first_of(self._drop_states(), stopping.wait())  # The disk may hang.
        finally:
            await election.leadership.give_up(STOPPING)
            await cancel(ticking)

    async def _drop_states(self) -> None:
        """Repairs the store from the ended term's states, then frees them.

        This is the last chance to repair it, because the standby role loads it from disk again.
        """
        if self._ended is not None and self.resources.scrub is not None:
            self.board.follow()
            await self.resources.scrub()
        self._ended = None

    # -- following -------------------------------------------------------------------------------

    async def _follow(self, election: Election, stopping: asyncio.Event) -> None:
        """Replicates the leader's rounds until this process is elected or stopped."""
        assert self._copy is not None, "an election has standbys"
        assert self._promotion is not None, "an election has a promotion handler"
        self.board.follow()
        self._promotion.on_following()
        leading = election.leadership.until(Role.LEADING)
        await first_of(leading, stopping.wait(), self._copy.run())

    # -- leading ---------------------------------------------------------------------------------

    async def _lead(self, stopping: asyncio.Event, election: Election | None) -> None:
        """Serves the run until the term ends or the process is stopped."""
        claim = None if election is None else election.leadership.claim()
        if self._promotion is not None:
            self._promotion.on_elected()
        try:
            assembled = await self._begin(claim, election, stopping)
        except DilocoError as error:
            if election is None or claim is None:
                raise
            logger.error("cannot lead: %s", error)
            await _cannot_begin(election.leadership, claim.term, error, self.resources.clock())
            if self._promotion is not None:
                self._promotion.on_term_failed(claim.term, error)
            # A stopping process must exit before it can acquire the lease again.
            await first_of(asyncio.sleep(_RETRY_S), stopping.wait())
            return
        if election is not None and self._copy is not None:
            election.leadership.on_term_begun()
            self._copy.on_term_served()
            reach(FaultPoint.MID_TAKEOVER)
        engine = assembled.engine
        self.assembled = assembled
        self.board.lead(assembled)
        if self._promotion is not None:
            self._promotion.on_serving(engine)
        if election is None:
            await self._serve()
        engine.handle(ev.Tick())
        waits: list[Awaitable[object]] = [stopping.wait(), engine.fatal.wait()]
        if election is not None:
            waits += [election.leadership.until(Role.FOLLOWING), engine.store_lost.wait()]
            waits.append(_step_down_for(engine.fragments, election.leadership))
            waits.append(self._hand_over_if_stalled(engine, election))
        try:
            await first_of(*waits)
        finally:
            await self._end(assembled, election)
        if engine.failure is not None:
            raise engine.failure
        if election is not None and engine.store_lost.is_set():
            # Another synchronizer may have the lost rounds, and will then refill this store.
            election.leadership.core.replica.may_lead = False
            await election.leadership.give_up("the store of this synchronizer lost the run")

    async def _hand_over_if_stalled(self, engine: Engine, election: Election) -> None:
        """Gives the term up once it makes no progress and a standby offers to lead."""
        assert self._copy is not None, "an election has standbys"
        clock = self.resources.clock
        why = await wait_for_relief(engine, election, self._copy.offers.relief, clock)
        election.leadership.core.defer_to_peers(why, clock())
        await shield(election.leadership.give_up(why))

    async def _begin(
        self, claim: Claim | None, election: Election | None, stopping: asyncio.Event
    ) -> Leading:
        replicas = None
        if election is not None:
            replicas = Replicas(
                self._run,
                election,
                store_runner=self.resources.store_runner,
                clock=self.resources.clock,
                refusals=self.resources.refusals,
                shard_addresses=self.resources.shards.addresses if self.resources.shards else (),
                drops_slow=self._settings.slow_standby == "drop",
            )

        async def before_serving() -> None:
            if replicas is not None:
                # Redis may be down indefinitely, so the wait must be interruptible.
                await first_of(replicas.begin(), stopping.wait())
                if not replicas.core.begun:
                    why = "this process was stopped before the term was served"
                    raise DilocoError(Reason.NOT_LEADING, why)

        assembled = await assemble(
            self._run,
            self.resources,
            max_staged_bytes=self._settings.max_staged_mb << 20,
            max_peer_bytes=self._settings.max_peer_mb << 20,
            claim=claim,
            replicas=replicas,
            before_serving=before_serving,
            load=None if self._copy is None else self._copy.hand_over,
        )
        engine = assembled.engine
        if replicas is not None:
            replicas.on_hold = engine.handle
            state = engine.core.state
            replicas.is_ending = lambda: state.finished or state.draining
            page = self._settings.http_address
            replicas.leader.news = lambda: ReplicaState(
                is_run_complete=state.finished or state.have_passes_ended(engine.clock()),
                page_port=parse_address(page).port if page else 0,
            )
            engine.spawn(replicas.run())
        if engine.tape is not None:
            engine.spawn(engine.tape.run(engine.send_to))
        engine.fragments.start()
        engine.snapshots.start()
        engine.spawn(engine.clock.run(engine.log_pause))
        engine.spawn(engine.run_timer())
        engine.spawn(run_heartbeats(engine, self.resources.membership))
        return assembled

    async def _end(self, assembled: Leading, election: Election | None) -> None:
        """Finishes the rounds in flight if this process still leads, then closes all streams."""
        engine = assembled.engine
        leads = election is None or election.leadership.core.role is Role.LEADING
        self.finished = engine.complete.is_set()
        if engine.failure is None and leads:
            engine.handle(ev.DrainStarted())
            await is_set_within(engine.complete, self._settings.drain_s)
            await engine.positions.flush(self._settings.drain_s)
            await engine.curves.flush(self._settings.drain_s)
        self.ended_at = engine.core.state.committed
        engine.journal.write("stop", global_step=self.ended_at, leads=leads)
        close_error = engine.close_error if leads else self.not_leading()
        if engine.replicas is not None:
            engine.replicas.leader.close(close_error)
        await engine.close(close_error)
        if engine.tape is not None:
            engine.tape.close()
        engine.journal.close()
        logger.info("stopped at global step %d", self.ended_at)
        self.assembled = None
        self._ended = engine

    # -- errors for callers ----------------------------------------------------------------------

    def not_leading(self) -> DilocoError:
        """Returns the NOT_LEADING error, with the known leader and the addresses to try."""
        assert self.election is not None, "a synchronizer without peers never follows"
        leadership = self.election.leadership
        claim = leadership.highest_claim
        address = leadership.leader_address()
        addresses = list(dict.fromkeys(x for x in (address, *leadership.peers) if x))
        known = claim.text if claim else "no leader is known"
        return DilocoError(
            Reason.NOT_LEADING,
            f"this synchronizer does not lead run {self._run.run_id!r}; {known}",
            run_id=self._run.run_id,
            term=claim.term if claim else 0,
            leader_id=claim.leader_id if claim else "",
            addresses=",".join(addresses),
            num_loaded=self.resources.num_loaded(),
        )

    def _starting(self) -> DilocoError:
        return DilocoError(
            Reason.STARTING,
            "the synchronizer is loading its store; try again",
            num_loaded=self.resources.num_loaded(),
        )

    def _refuse_status(self) -> NoReturn:
        raise self._starting()


async def _step_down_for(fragments: Fragments, leadership: Leadership) -> None:
    """Gives the term up once a shard is lost and the standby is the faster way to go on."""
    await fragments.must_step_down.wait()
    why = "a shard of this synchronizer is lost"
    leadership.core.replica.shards_problem = why
    await shield(leadership.give_up(why))


async def _cannot_begin(leadership: Leadership, term: int, error: DilocoError, now: float) -> None:
    """Gives up a term that could not begin, since another synchronizer may have all rounds."""
    is_lost = error.reason is Reason.STORE_LOST
    leadership.core.replica.may_lead = not is_lost  # until a leader has filled the store
    if not leadership.core.leads(term):
        return  # the term is already over, and this process may have won a later one
    leadership.core.defer_to_peers(f"{error.reason}: {error.message}", now)
    await leadership.give_up(error.message)
