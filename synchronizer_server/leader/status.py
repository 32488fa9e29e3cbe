"""Builds the leader's status message."""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from statistics import median_low

from decoupled_diloco.protocol import ours
from decoupled_diloco.rpc.wire import held_to, incarnation_to
from decoupled_diloco.v1 import admin_pb2 as pb
from decoupled_diloco.values.counts import MAX_COUNT
from decoupled_diloco.values.data_sources import ENDLESS
from synchronizer_server.core.data.records import DataTotals
from synchronizer_server.core.effects import Waiting
from synchronizer_server.core.health.verdict import (
    Observed,
    State,
    Verdict,
    judge_leader,
    write_limit_s,
)
from synchronizer_server.core.pacing import Pace
from synchronizer_server.core.roster import Learner
from synchronizer_server.core.rounds import Round
from synchronizer_server.leader.engine import Engine
from synchronizer_server.leader.fine_tuning import spares_flattening
from synchronizer_server.leader.laggards import name_shards
from synchronizer_server.leader.sites.monitor import learners_by_site
from synchronizer_server.leader.sites.routing import RelayLink, Site
from synchronizer_server.leader.source_totals import count_by_source
from synchronizer_server.replication.replicas import Replicas
from synchronizer_server.shards.group import shard_statuses


def status_message(engine: Engine) -> pb.GetStatusResponse:
    """Returns the status of a synchronizer that leads."""
    state = engine.state
    now = engine.clock()
    waits = [(name_shards(engine, x), seconds) for x, seconds in engine.core.waits(now)]
    verdict = judge_engine(engine, [wait for wait, _ in waits], now)
    is_merging = verdict.state in {State.HEALTHY, State.DEGRADED}
    is_all_merged = state.is_all_merged
    return pb.GetStatusResponse(
        run_id=state.settings.run_id,
        claim=engine.claim.to_proto(),
        state=state_name(engine),
        global_step=state.committed,
        total_global_steps=state.settings.total_global_steps,
        total_tokens=state.settings.total_tokens,
        num_tokens=state.num_tokens,
        seconds_left=_seconds_left(engine) if is_merging else None,
        passes=_passes(engine) if state.settings.epochs else None,
        quorum=state.quorum,
        is_fine_tuning=spares_flattening(state),
        waits=_waits(engine, waits, now),
        rounds=[_round(r) for r in state.rounds if not (r.collecting and is_all_merged)],
        learners=_learners(engine, now),
        versions=held_to(dict(enumerate(engine.updates.versions()))),
        pace=_pace(state.pace),
        totals=engine.totals.to_message(state.account.num_merged),
        uptime_seconds=now - engine.started_at,
        snapshot=engine.snapshots.status(),
        role="leading",
        record_term=engine.claim.term,
        replication=None if engine.replicas is None else _replication(engine.replicas),
        data=data_status(engine),
        shards=shard_statuses(engine.shards),
        newest_protocol_version=ours().newest,
        warnings=engine.warnings.to_messages(),
        sites=_sites(engine),
        curves=engine.curves.sketch(),
        health=pb.RunHealth(**verdict._asdict()),
    )


def judge_engine(engine: Engine, waits: Sequence[Waiting], now: float) -> Verdict:
    """Returns the verdict on the run that an engine leads, given its core's waits."""
    state = engine.state
    timings = engine.timings
    replicas = engine.replicas
    stalls = engine.health.stalls
    lacks_lease_store = replicas is not None and not replicas.leadership.lease_store_answers
    seen = Observed(
        now=now,
        began_at=engine.started_at,
        published_at=timings.published_at,
        # Unlike a mean, the median does not grow with the rounds that an outage has held.
        usual_sync_s=median_low(timings.recent_syncs_s or [0.0]),
        waits=waits,
        store_failure=str(timings.store_failure or ""),
        store_hang=engine.store_hang(),
        stalled={x.learner_id for x in state.roster.live() if stalls.stalled_s(x.learner_id, now)},
        warnings=engine.warnings.open_reasons(),
        failures=engine.warnings.failures(),
        lacks_standby=replicas is not None and not replicas.core.members,
        lacks_redis=lacks_lease_store or timings.membership_failure is not None,
        has_ended=engine.closed,
    )
    return judge_leader(state, seen)


def leader_write_limit_s(engine: Engine) -> float:
    """Returns the time after which a write to the leader's store hangs, in seconds."""
    layout = engine.layout if engine.shards is None else None
    return write_limit_s(layout, is_whole_model=not engine.state.seeded)


def _waits(engine: Engine, of_core: Sequence[tuple[Waiting, float]], now: float) -> list[pb.Wait]:
    waits = [
        pb.Wait(subject=w.subject, reason=w.reason, detail=w.detail, seconds=seconds)
        for w, seconds in of_core
    ]
    # A forced promotion is listed until Redis has confirmed it.
    if (replicas := engine.replicas) is not None and (why := replicas.forced_promotion):
        seconds = now - engine.started_at
        waits.append(pb.Wait(subject="leadership", reason="by_word", detail=why, seconds=seconds))
    return waits


def _seconds_left(engine: Engine) -> float | None:
    state = engine.state
    if (last_step := state.length.last_step) is not None:
        round_s = engine.timings.usual_round_s(state.pace.round_s())
        return max(last_step - state.committed, 0) * round_s
    rate = sum(x.tokens_per_second for x in state.roster.live())
    if total := state.settings.total_tokens:
        return max(total - state.num_tokens, 0) / rate if rate else None
    estimates = engine.health.seconds_to_limits(), _seconds_of_passes(engine, rate)
    return min((x for x in estimates if x is not None), default=None)


def _passes(engine: Engine) -> pb.PassesStatus:
    num_samples, total_samples = engine.meetings.count_samples()
    return pb.PassesStatus(num_samples=num_samples, total_samples=total_samples)


def _seconds_of_passes(engine: Engine, rate: float) -> float | None:
    """Returns the time that the remaining samples take at the live learners' rate of tokens."""
    state = engine.state
    done, total = engine.meetings.count_samples()
    # A branch's samples include its parent's, unless its data is new.
    has_new_data = engine.fine_tuning.has_own_schedule
    num_tokens = state.account.num_trained if has_new_data else state.num_tokens
    return (total - done) * num_tokens / done / rate if rate and 0 < done < total else None


def _pace(pace: Pace) -> pb.PaceStatus:
    return pb.PaceStatus(
        step_seconds=pace.step_s or 0.0,
        quorum_seconds=pace.quorum_s or 0.0,
        sync_seconds=pace.sync_s or 0.0,
        grace_seconds=pace.grace_s(),
    )


def _sites(engine: Engine) -> list[pb.SiteStatus]:
    """Describes the sites that learners or relays have named in this term."""
    return [
        pb.SiteStatus(
            name=site.name,
            learners=[x.learner_id for x in learners],
            relays=[_relay(site, site.relays[address]) for address in sorted(site.relays)],
            relayed=site.uses_relays(learners),
            num_sums=site.num_sums,
            bytes_up=site.bytes_up,
            bytes_down=site.bytes_down,
        )
        for site, learners in learners_by_site(engine.state.roster, engine.sites).items()
    ]


def _relay(site: Site, link: RelayLink) -> pb.RelayStatus:
    if link.is_doubted:
        state = "silent"
    elif not (link.is_ready and site.carriers):
        state = "starting"
    else:
        state = "serving" if link in site.carriers else "spare"
    return pb.RelayStatus(address=link.address, state=state, memory_bytes=link.info.memory_bytes)


def _replication(replicas: Replicas) -> pb.ReplicationStatus:
    core = replicas.core
    lease_s = replicas.leadership.lease_seconds()
    return pb.ReplicationStatus(
        mode=core.mode,
        replicas=[
            pb.ReplicaStatus(
                standby_id=standby_id,
                connected=standby.connected,
                in_sync=standby_id in core.members,
                acked_global_step=max(standby.acked, 0),
                protocol_version=replicas.leader.protocols.get(standby_id, 0),
                slowdown=slow.lost_share if (slow := standby.pace.meter.slowdown) else 0.0,
                dropped=standby.pace.dropped_for is not None,
            )
            for standby_id, standby in sorted(core.standbys.items())
        ],
        unsafe_rounds=core.lag,
        lease_held=lease_s > 0,
        lease_seconds=lease_s,
        by_word=bool(replicas.forced_promotion),
    )


def state_name(engine: Engine) -> str:
    """Returns starting, seeding, running, draining or complete."""
    state = engine.state
    if state.draining:
        return "draining"
    if state.complete or state.have_passes_ended(engine.clock()):
        return "complete"
    if state.seeded:
        return "running"
    return "seeding" if state.num_fragments else "starting"


def data_status(engine: Engine) -> pb.DataStatus:
    """Returns the progress through the training data."""
    state = engine.state
    by_source = {
        name: replace(totals, length=0) if totals.length == ENDLESS else totals
        for name, totals in count_by_source(state, engine.positions.current()).items()
    }
    if state.data is None:
        return pb.DataStatus(mode=state.settings.data_mode, sources=_sources(by_source))
    totals = list(by_source.values()) or [state.data.totals]
    num_merged = sum(x.merged for x in totals)
    length = sum(x.length for x in totals)
    return pb.DataStatus(
        mode=state.settings.data_mode,
        epoch=num_merged // length if length else 0,
        num_free=min(sum(map(_count_free, totals)), MAX_COUNT),
        num_leased=sum(x.leased for x in totals),
        num_merged=num_merged,
        num_returned=sum(x.returned for x in totals),
        sources=_sources(by_source),
    )


def _sources(by_source: Mapping[str, DataTotals]) -> list[pb.SourceStatus]:
    num_merged = sum(x.merged for x in by_source.values())
    return [
        pb.SourceStatus(
            name=name,
            length=own.length,
            num_merged=own.merged,
            share=own.merged / max(num_merged, 1),
            epochs=own.merged / own.length if own.length else 0.0,
        )
        for name, own in by_source.items()
    ]


def _count_free(totals: DataTotals) -> int:
    # The learners' reserves may reach into later epochs than the one that they train on.
    epoch = totals.merged // totals.length if totals.length else 0
    return max((epoch + 1) * totals.length - totals.issued, 0) + totals.free


def _round(round_: Round) -> pb.RoundStatus:
    return pb.RoundStatus(
        global_step=round_.global_step,
        fragment=round_.fragment,
        state=str(round_.state),
        pending=sorted(round_.pending),
        accepted=list(round_.accepted),
        grace_seconds=round_.grace_s,
    )


def _learners(engine: Engine, now: float) -> Iterator[pb.LearnerStatus]:
    state = engine.state
    positions = state.data.positions() if state.data is not None else {}
    totals = engine.totals
    for learner in sorted(state.roster, key=lambda learner: learner.learner_id):
        position, stop = positions.get(learner.learner_id, (0, 0))
        work = state.account.of(learner.learner_id).work
        stalled_s = engine.health.stalls.stalled_s(learner.learner_id, now)
        loss, recent = engine.curves.latest_loss(learner), learner.recent_losses
        yield pb.LearnerStatus(
            learner_id=learner.learner_id,
            incarnation=incarnation_to(learner.incarnation),
            state=str(learner.state),
            shard=learner.shard,
            local_step=learner.local_step,
            loss=loss,
            tokens_per_second=learner.tokens_per_second if learner.live and not stalled_s else 0.0,
            versions_behind=_versions_behind(engine.updates.global_steps, learner),
            heard_seconds_ago=max(now - learner.last_seen_at, 0.0),
            bytes_up=totals.bytes_up[learner.learner_id],
            bytes_down=totals.bytes_down[learner.learner_id],
            accepted=learner.num_accepted,
            dropped=learner.num_dropped,
            refused=learner.num_refused,
            last_reason=learner.last_reason,
            tokens_merged=work.merged,
            tokens_overwritten=work.overwritten,
            tokens_discarded=work.discarded,
            merged_share=work.merged_share,
            labels=engine.labels.get(learner.learner_id),
            release=engine.releases.get(learner.learner_id, ""),
            data_position=position,
            data_stop=stop,
            tokens_processed=work.trained,
            quarantine=learner.quarantine,
            protocol_version=learner.protocol,
            stalled_seconds=stalled_s,
            recent_loss=median_low(recent) if recent and math.isfinite(loss or 0.0) else loss,
            site=learner.site,
            starting=learner.live and learner.has_never_stepped,
        )


def _versions_behind(published: Sequence[int], learner: Learner) -> int:
    """Counts the fragments whose published version the learner has not applied."""
    if len(published) != len(learner.known_global_steps):
        return len(published)
    return sum(a != b for a, b in zip(published, learner.known_global_steps, strict=True))
