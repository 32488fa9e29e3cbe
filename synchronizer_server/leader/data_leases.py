"""Leases ranges of the training data to learners."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.data_sources import source_to
from decoupled_diloco.rpc.wire import check_count, incarnation_from, malformed
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.values.data_sources import DataSource, check_num_sources
from synchronizer_server.compat.learners import named_sources_error
from synchronizer_server.core import effects as fx
from synchronizer_server.core import events as ev
from synchronizer_server.core.data.records import DataLease
from synchronizer_server.core.state import CoreState
from synchronizer_server.core.waits import claimants_text
from synchronizer_server.leader.engine import Engine
from synchronizer_server.leader.incarnations import require_current
from synchronizer_server.rpc.convert import check_id, source_claims_from, wishes_from


def lease_data(engine: Engine, request: pb.LeaseDataRequest) -> pb.LeaseDataResponse:
    """Leases the next range of each wanted source. A repeated request gets the same ones again.

    A source gives none if the learner must first train on the data that it holds.

    Raises:
        DilocoError: CONFIG_CONFLICT if the run uses fixed shards; STARTING while learners reclaim
            their data leases after a restart; UNKNOWN_LEARNER, STALE_TERM, FENCED, LEASE_LOST,
            MALFORMED, or an error of `check_sources`.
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
    check_sources(state, (x.source for x in wishes), knows_sources=bool(wishes))
    wait_s = state.claims_until - engine.deps.clock()
    if wait_s > 0:
        raise DilocoError(
            Reason.STARTING,
            f"data is leased once {claimants_text(state)} reclaimed the data leases from before "
            f"the restart, in at most {wait_s:.1f} s",
        )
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
        recorded = (state.data.sources[x.source.name].source for x in wishes)
        granted = map(_grant_message, recorded, leases)
        return pb.LeaseDataResponse(granted=granted, clock=engine.clock_message())
    [lease] = leases
    if lease is None:
        return pb.LeaseDataResponse(clock=engine.clock_message())
    return pb.LeaseDataResponse(
        lease_id=lease.lease_id,
        epoch=lease.where.epoch,
        start=lease.where.start,
        stop=lease.where.stop,
        clock=engine.clock_message(),
        data_length=state.data.length,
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


def check_sources(state: CoreState, stated: Iterable[DataSource], *, knows_sources: bool) -> None:
    """Checks that a learner fits the run's sources, and that the run has room for the stated ones.

    Raises:
        DilocoError: PROTOCOL_MISMATCH for a learner that cannot read the run's named sources;
            CONFIG_CONFLICT beyond `MAX_SOURCES`.
    """
    if state.data is None:
        return
    if state.data.has_named and not knows_sources:
        raise named_sources_error(state.data.sources)
    if new := [x.name for x in stated if x.name not in state.data.sources]:
        check_num_sources([*state.data.sources, *new])


def sources_for_learners(state: CoreState) -> list[pb.DataSource]:
    """Returns the recorded sources. Those of a branch include its parent's."""
    sources = () if state.data is None else state.data.sources.values()
    return [source_to(x.source) for x in sources if x.source.length]


def settings_for_learners(state: CoreState) -> RunSettings:
    """Returns the run's settings, with the length of the data that a script has declared."""
    if state.data is None or state.is_data_length_open:
        return state.settings
    return dataclasses.replace(state.settings, data_length=state.data.length)
