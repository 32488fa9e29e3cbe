"""Leases ranges of the training data to learners."""

import dataclasses
from collections.abc import Iterable

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.wire import malformed, source_to
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.values.data_sources import DataSource, check_num_sources
from synchronizer_server.core import effects as fx
from synchronizer_server.core import events as ev
from synchronizer_server.core.data.records import DataLease
from synchronizer_server.core.data.source import SourceLeases
from synchronizer_server.core.roster import Learner
from synchronizer_server.core.state import CoreState
from synchronizer_server.core.waits import claimants_text
from synchronizer_server.leader.engine import Engine
from synchronizer_server.rpc.convert import check_id, source_claims_from, wishes_from


async def lease_data(engine: Engine, request: pb.LeaseDataRequest) -> pb.LeaseDataResponse:
    """Leases the next range of each wanted source. A repeated request gets the same ones again.

    A source grants no lease if the learner must first train on the data that it holds.

    Raises:
        DilocoError: CONFIG_CONFLICT if the run uses fixed shards, or from `check_sources`; STARTING
            while learners reclaim their data leases after a restart; UNKNOWN_LEARNER, STALE_TERM,
            FENCED, LEASE_LOST or MALFORMED.
    """
    check_id(request.request_id, "request_id")
    learner = engine.sender_of(request)
    response = pb.LeaseDataResponse()
    if request.returned and request.wishes:
        raise malformed("a request both returns data and asks for leases")
    if request.returned:
        engine.handle(ev.DataReturned(*learner.identity, source_claims_from(request.returned)))
    elif request.wishes:
        response.granted.extend(_grant(engine, learner, request))
    elif not request.HasField("place"):
        raise malformed("a request neither asks for data leases nor returns any")
    if request.HasField("place"):
        engine.meetings.answer(learner, request.place, response)
    response.clock.CopyFrom(engine.clock_message())
    return response


def _grant(
    engine: Engine, learner: Learner, request: pb.LeaseDataRequest
) -> Iterable[pb.SourceLeases]:
    state = engine.state
    if state.data is None:
        raise DilocoError(
            Reason.CONFIG_CONFLICT,
            "this run does not lease its data: train on the data shard assigned at Join, or "
            "start the synchronizer with data_mode = leases",
        )
    wishes = wishes_from(request.wishes)
    wanted = [wish.source for wish in wishes]
    check_sources(state, wanted)
    if (wait_s := state.claims_until - engine.clock()) > 0:
        raise DilocoError(
            Reason.STARTING,
            f"data is leased once {claimants_text(state)} reclaimed the data leases from before "
            f"the restart, in at most {wait_s:.1f} s",
        )
    sources = state.data.sources
    before = [sources[source.name].source for source in wanted if source.name in sources]
    effects = engine.handle(ev.DataRequested(*learner.identity, request.request_id, wishes))
    engine.sender_of(request)  # it may have lost its leases
    engine.fine_tuning.observe()
    for source in before:
        _warn_of_new_order(engine, request.learner_id, source, sources[source.name])
    recorded = (state.data.announce(source.name) for source in wanted)
    leases = (effect.lease for effect in effects if isinstance(effect, fx.GrantData))
    return map(_grant_message, recorded, leases)


def _warn_of_new_order(engine: Engine, name: str, before: DataSource, leases: SourceLeases) -> None:
    now = leases.source
    if before.first_length != now.first_length or before.seed == now.seed:
        return
    if before.seed:
        earlier = f"the snapshot's was {before.seed}"
    elif now.given_name and leases.record.num_merged:
        earlier = f"{now.given_name!r} had none before it had its name"
    else:
        return
    engine.warnings.warn(
        Reason.SEED_DIFFERS,
        name,
        f"this script's seed is {now.seed}, and {earlier}, so the run takes a new order. Until "
        "this pass over the data ends, some samples repeat and others stay unread",
    )


def _grant_message(source: DataSource, lease: DataLease | None) -> pb.SourceLeases:
    message = pb.SourceLeases(source=source_to(source))
    if lease is not None:
        where = lease.where
        message.leases.add(
            lease_id=lease.lease_id, epoch=where.epoch, start=where.start, stop=where.stop
        )
    return message


def check_sources(state: CoreState, stated: Iterable[DataSource]) -> None:
    """Raises CONFIG_CONFLICT unless the run has room for the sources that a learner states."""
    if state.data is None:
        return
    if new := [x.name for x in stated if x.name not in state.data.sources]:
        check_num_sources([*state.data.sources, *new])


def sources_for_learners(state: CoreState) -> list[pb.DataSource]:
    """Returns the recorded sources. A branch also has its parent's sources."""
    if state.data is None:
        return []
    merged = {name: totals.merged for name, totals in state.data.totals_by_source().items()}
    recorded = (x for x in map(state.data.announce, state.data.sources) if x.length)
    return [source_to(dataclasses.replace(x, num_merged=merged.get(x.name, 0))) for x in recorded]


def settings_for_learners(state: CoreState) -> RunSettings:
    """Returns the run's settings, with the length of the data that a script has declared."""
    if state.data is None or state.is_data_length_open:
        return state.settings
    return dataclasses.replace(state.settings, data_length=state.data.length)
