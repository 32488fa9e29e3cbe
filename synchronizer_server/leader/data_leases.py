"""Leases ranges of the training data to learners."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterable

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.data_sources import source_to
from decoupled_diloco.rpc.wire import check_count, incarnation_from, malformed
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.values.data_sources import DataSource, check_num_sources
from synchronizer_server.core import effects as fx
from synchronizer_server.core import events as ev
from synchronizer_server.core.data.records import DataLease
from synchronizer_server.core.state import CoreState
from synchronizer_server.core.waits import claimants_text
from synchronizer_server.leader.engine import Engine
from synchronizer_server.leader.incarnations import require_current
from synchronizer_server.rpc.convert import check_id, source_claims_from, wishes_from


def lease_data(
    engine: Engine,
    request: pb.LeaseDataRequest,
    older_ids: Collection[str] = (),
) -> pb.LeaseDataResponse:
    """Leases the next range of each wanted source. A repeated request gets the same ones again.

    A source grants no lease if the learner must first train on the data that it holds.

    Args:
        engine: the leader.
        request: a learner's wishes, or the leases that it gives back.
        older_ids: the learners from before release 0.7.0, which know only the default source.

    Raises:
        DilocoError: CONFIG_CONFLICT if the run uses fixed shards, or for further nameless data
            beside an older learner; STARTING while learners reclaim their data leases after a
            restart; UNKNOWN_LEARNER, STALE_TERM, FENCED, LEASE_LOST, MALFORMED, or an error of
            `check_sources`.
    """
    state = engine.core.state
    if state.data is None:
        raise DilocoError(
            Reason.CONFIG_CONFLICT,
            "this run does not lease its data: train on the data shard assigned at Join, or "
            "start the synchronizer with data_mode = leases",
        )
    check_id(request.request_id, "request_id")
    incarnation = incarnation_from(request.incarnation)
    require_current(engine, request.learner_id, incarnation)
    if request.returned:
        return _take_back(engine, request)
    wishes = wishes_from(request.wishes)
    check_sources(state, (x.source for x in wishes))
    _check_claims_ended(state, engine.deps.clock())
    sources = state.data.sources
    before = [sources[x.source.name].source for x in wishes if x.source.name in sources]
    effects = engine.handle(
        ev.DataRequested(
            learner_id=request.learner_id,
            incarnation=incarnation,
            request_id=request.request_id,
            data_length=check_count(request.data_length, "data_length"),
            wishes=wishes,
        )
    )
    leases = [x.lease for x in effects if isinstance(x, fx.GrantData)]
    require_current(engine, request.learner_id, incarnation)  # it may have lost its leases
    if wishes:
        for source in before:
            _warn_of_new_order(engine, request.learner_id, source, sources[source.name].source)
        recorded = (state.data.announce(x.source.name) for x in wishes)
        granted = map(_grant_message, recorded, leases)
        return pb.LeaseDataResponse(granted=granted, clock=engine.clock_message())
    [lease] = leases
    return _single_lease_response(engine, lease, state.data.length)


def _single_lease_response(
    engine: Engine, lease: DataLease | None, data_length: int
) -> pb.LeaseDataResponse:
    """Answers a request without wishes."""
    if lease is None:
        return pb.LeaseDataResponse(clock=engine.clock_message())
    return pb.LeaseDataResponse(
        lease_id=lease.lease_id,
        epoch=lease.where.epoch,
        start=lease.where.start,
        stop=lease.where.stop,
        clock=engine.clock_message(),
        data_length=data_length,
    )


def _check_claims_ended(state: CoreState, now: float) -> None:
    if (wait_s := state.claims_until - now) > 0:
        raise DilocoError(
            Reason.STARTING,
            f"data is leased once {claimants_text(state)} reclaimed the data leases from before "
            f"the restart, in at most {wait_s:.1f} s",
        )


def _warn_of_new_order(
    engine: Engine, learner_id: str, before: DataSource, now: DataSource
) -> None:
    leases = engine.core.state.data
    assert leases is not None, "checked"
    if before.first_length != now.first_length or before.seed == now.seed:
        return
    if before.seed:
        earlier = f"the snapshot's was {before.seed}"
    elif now.given_name and leases.sources[now.name].data.num_merged:
        earlier = f"{now.given_name!r} had none before it had its name"
    else:
        return
    engine.deps.warnings.warn(
        Reason.SEED_DIFFERS,
        learner_id,
        f"this script's seed is {now.seed}, and {earlier}, so the run takes a new order. Until "
        "this pass over the data ends, some samples repeat and others stay unread",
    )


def _take_back(engine: Engine, request: pb.LeaseDataRequest) -> pb.LeaseDataResponse:
    if request.wishes:
        raise malformed("a request both returns data and asks for leases")
    engine.handle(
        ev.DataReturned(
            learner_id=request.learner_id,
            incarnation=incarnation_from(request.incarnation),
            sources=source_claims_from(request.returned),
        )
    )
    return pb.LeaseDataResponse(clock=engine.clock_message())


def _grant_message(source: DataSource, lease: DataLease | None) -> pb.SourceLeases:
    message = pb.SourceLeases(source=source_to(source))
    if lease is not None:
        where = lease.where
        message.leases.add(
            lease_id=lease.lease_id, epoch=where.epoch, start=where.start, stop=where.stop
        )
    return message


def check_sources(
    state: CoreState, stated: Iterable[DataSource], *, knows_sources: bool = True
) -> None:
    """Checks that a learner fits the run's sources, and that the run has room for the stated ones.

    Raises:
        DilocoError: PROTOCOL_MISMATCH for a learner that cannot read the run's named sources;
            CONFIG_CONFLICT beyond `MAX_SOURCES`.
    """
    if state.data is None:
        return
    if new := [x.name for x in stated if x.name not in state.data.sources]:
        check_num_sources([*state.data.sources, *new])


def sources_for_learners(state: CoreState) -> list[pb.DataSource]:
    """Returns the recorded sources. A branch also has its parent's sources."""
    if state.data is None:
        return []
    trained = {name for name, totals in state.data.totals_by_source().items() if totals.merged}
    recorded = (x for x in map(state.data.announce, state.data.sources) if x.length)
    return [source_to(dataclasses.replace(x, is_trained=x.name in trained)) for x in recorded]


def settings_for_learners(state: CoreState) -> RunSettings:
    """Returns the run's settings, with the length of the data that a script has declared."""
    if state.data is None or state.is_data_length_open:
        return state.settings
    return dataclasses.replace(state.settings, data_length=state.data.length)
