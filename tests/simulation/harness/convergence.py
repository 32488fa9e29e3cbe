"""The liveness and end-state checks that apply once all faults have stopped."""

from collections.abc import Callable
from typing import Final

import numpy as np

from decoupled_diloco.errors import Reason
from decoupled_diloco.security.identity import relay_id
from decoupled_diloco.values.versions import Version
from synchronizer_server.core.election import PROMOTE_COMMAND
from tests.simulation.harness.fleet import SimulatedFleet
from tests.simulation.harness.lineages import bits_of
from tests.simulation.harness.oracle import BeyondGuaranteesError
from tests.simulation.harness.synchronizer import SimulatedSynchronizer

_RECOVERY_S: Final = 60.0
_ROUNDS_AFTER_RECOVERY: Final = 3
_QUIET_S: Final = 20.0
_STAYS_QUIET_S: Final = 2.0
_NOTICED_S: Final = 10.0
_MAX_SETTLINGS: Final = 4
_POLL_S: Final = 0.1
_IDLE_ROUND_STATES: Final = frozenset({"collecting", "grace", "suspended", "merged"})


class StoreLostError(Exception):
    """Every synchronizer that may lead has a shard without its rounds, and reports that."""


def run_until(fleet: SimulatedFleet, limit_s: float, is_done: Callable[[], bool]) -> bool:
    """Advances virtual time by at most ``limit_s``; returns whether ``is_done`` came true."""
    scheduler = fleet.scheduler
    end = scheduler.now + limit_s
    while scheduler.now < end:
        scheduler.run(scheduler.now + _POLL_S)
        if is_done():
            return True
    return False


def check_convergence(fleet: SimulatedFleet) -> set[tuple[int, Version]]:
    """Checks that the fleet merges again and, once training stops, agrees on one state.

    Returns:
        Every (fragment, version) that a learner has held and that is not on the final lineage.

    Raises:
        StoreLostError: the fleet has rightly stopped merging.
        BeyondGuaranteesError: it merges, but a standby rightly keeps the rounds of a first seed;
            or the stores rightly wait for a forced promotion.
    """
    oracle = fleet.oracle
    target = oracle.num_rounds_published + _ROUNDS_AFTER_RECOVERY

    def has_recovered() -> bool:
        _check_store_lost(fleet)
        if oracle.num_rounds_published < target:
            return False
        if oracle.was_seeded_again and _have_rounds_of_two_runs(fleet):
            raise BeyondGuaranteesError
        return fleet.is_healthy()

    if not run_until(fleet, _RECOVERY_S, has_recovered):
        assert _awaits_promotion(fleet), "the fleet makes no progress after the faults"
        raise BeyondGuaranteesError
    _check_sums_resume(fleet)
    fleet.environment.is_training = False
    for _ in range(_MAX_SETTLINGS):  # a grace window may still be open
        run_until(fleet, _QUIET_S, lambda: _is_quiet(fleet))
        fleet.scheduler.run(fleet.scheduler.now + _STAYS_QUIET_S)
        if _is_quiet(fleet):
            return _check_end_state(fleet)
    raise AssertionError("the published copies do not become equal")


def _check_sums_resume(fleet: SimulatedFleet) -> None:
    names = {f"sums_of_{relay_id(x.site)}" for x in fleet.relays if fleet.oracle.may_sum}
    before = fleet.counts.copy()
    if names:
        have_resumed = run_until(
            fleet, _RECOVERY_S, lambda: all(fleet.counts[x] > before[x] for x in names)
        )
        assert have_resumed, "a site sends no sums after the faults"


def _have_rounds_of_two_runs(fleet: SimulatedFleet) -> bool:
    """Returns whether a standby must refuse to follow until an operator empties its store."""
    with_rounds = (x for x in fleet.synchronizers if (fleet.tip_of(x) or (0, 0))[1])
    runs = [x.store.read_run() for x in with_rounds]
    return any(x != runs[0] for x in runs)


def _awaits_promotion(fleet: SimulatedFleet) -> bool:
    """Returns whether a store says that it needs an operator, and a lost disk or round is why."""
    oracle = fleet.oracle
    is_lacking = any(oracle.shards.lacking(each.identity.store_id) for each in fleet.synchronizers)
    is_excused = oracle.has_lost_a_store or is_lacking or not oracle.is_strict
    reasons = (each.leadership.core.why_waiting for each in fleet.synchronizers)
    if not (oracle.has_standby and is_excused and any(PROMOTE_COMMAND in why for why in reasons)):
        return False
    fleet.counts["operator_needed"] += 1
    return True


def _is_store_lost(fleet: SimulatedFleet) -> bool:
    """Returns whether only a restore or a forced promotion can bring a leader back."""
    oracle = fleet.oracle
    in_sync = fleet.lease_store.data.in_sync
    if oracle.has_standby and any(x.is_leader for x in fleet.synchronizers):
        return False
    tips = {x.identity.store_id: fleet.tip_of(x) or (0, 0) for x in fleet.synchronizers}
    if in_sync is None:
        in_sync = frozenset(x for x, tip in tips.items() if tip == max(tips.values()))
    eligible = [x for x in tips if x in in_sync]
    return bool(eligible) and all(oracle.shards.lacking(x) for x in eligible)


def _check_store_lost(fleet: SimulatedFleet) -> None:
    """Checks that a lost store is reported with its remedy, and stops nothing but merging."""
    if not _is_store_lost(fleet):
        return
    oracle = fleet.oracle
    scheduler = fleet.scheduler
    scheduler.run(scheduler.now + _NOTICED_S)
    num_rounds = oracle.num_rounds_published
    num_steps = [x.num_steps for x in fleet.learners]
    were_training = [x.is_training for x in fleet.learners]
    scheduler.run(scheduler.now + _STAYS_QUIET_S)
    if not _is_store_lost(fleet):
        return  # a write of the in-sync set was still on its way
    assert oracle.num_rounds_published == num_rounds, "rounds are published without their shards"
    for synchronizer in fleet.synchronizers:
        if oracle.shards.lacking(synchronizer.identity.store_id):
            why = str(synchronizer.exit_error or synchronizer.why_not_ready)
            assert Reason.STORE_LOST in why, f"{synchronizer.name} reports only: {why}"
            assert "restore a snapshot" in why, f"{synchronizer.name} gives no remedy: {why}"
    for learner, before, was_training in zip(fleet.learners, num_steps, were_training, strict=True):
        assert learner.num_steps > before or not was_training, f"{learner.name} waits"
    raise StoreLostError


def _is_quiet(fleet: SimulatedFleet) -> bool:
    """Returns whether no round is in progress and all stores and learners are up to date."""
    leader = fleet.leader()
    if leader is None or (engine := leader.engine) is None:
        return False
    replicas = engine.replicas
    versions = dict(enumerate(engine.updates.versions()))
    return (
        (replicas is None or not replicas.core.lag)
        and all(round_.state in _IDLE_ROUND_STATES for round_ in engine.core.state.rounds)
        and not any(early.pending for early in engine.core.state.early.values())
        and all(x.has_all_shards for x in fleet.synchronizers)
        and all(fleet.tip_of(x) == fleet.tip_of(leader) for x in fleet.synchronizers)
        and all({p: x.version for p, x in y.held.items()} == versions for y in fleet.learners)
    )


def _check_end_state(fleet: SimulatedFleet) -> set[tuple[int, Version]]:
    leader = fleet.leader()
    oracle = fleet.oracle
    assert leader is not None, "a quiet fleet has a leader"
    assert leader.engine is not None, "a leader has an engine"
    engine = leader.engine
    tip = fleet.tip_of(leader)
    lost = (
        oracle.received_versions - oracle.discarded_versions - oracle.lineages.versions_up_to(tip)
    )
    assert not lost or not oracle.is_strict, f"published and lost: {lost}"
    assert any(oracle.lineages.merged_steps(tip).values()), "nothing was merged"
    versions = engine.updates.versions()
    oracle.lineages.check_states(
        versions, {p: engine.updates.state(p) for p in range(len(versions))}
    )
    for learner in fleet.learners:
        for fragment, update in learner.held.items():
            oracle.on_update_received(fragment, update.version, np.asarray(update.vector))
    for synchronizer in fleet.synchronizers:
        _check_shards(fleet, synchronizer, versions)
        has_reason = synchronizer is leader or synchronizer.leadership.core.why_waiting
        assert has_reason, f"{synchronizer.name} waits without a reason"
        rescues = [each for each in synchronizer.store.snapshots.complete() if each.is_discarded()]
        is_needless = rescues and oracle.is_strict and not oracle.discarded_versions
        assert not is_needless, f"{synchronizer.name} keeps {rescues[0].name}, but nothing was lost"
        # Loading makes the oracle compare every tensor, bit for bit.
        assert synchronizer.store.load() is not None, f"the store of {synchronizer.name} is empty"
    assert engine.core.waits(fleet.scheduler.now), "the idle leader waits without a reason"
    assert not engine.sites._batches, "the idle leader expects pushes at a relay"
    for relay in fleet.relays:
        assert not relay.num_held, f"{relay.name} still holds ranges"
        assert not engine.pending_pushes.staged_bytes, "the idle leader still has room reserved"
    for loop in fleet.scheduler.loops:
        errors = loop.unretrieved_errors() if loop.is_alive else []
        assert not errors, f"tasks of {loop.process.name} failed unnoticed: {errors}"
    return lost


def _check_shards(
    fleet: SimulatedFleet, synchronizer: SimulatedSynchronizer, versions: tuple[Version, ...]
) -> None:
    """Checks that each shard has its ranges of the newest record, on its volume and in memory."""
    lacking = fleet.oracle.shards.lacking(synchronizer.identity.store_id)
    assert not lacking, f"{lacking[0].name} was never refilled"
    for shard in synchronizer.shards:
        ranges = shard.ranges
        assert ranges is not None, f"{shard.name} holds nothing"
        for fragment, version in enumerate(versions):
            if (part := ranges.share.range_of(ranges.layout, fragment)) is not None:
                state = fleet.oracle.lineages.states[fragment, version].within(
                    part.start, part.stop
                )
                is_equal = bits_of(ranges.state(fragment)) == bits_of(state)
                assert is_equal, f"{shard.name} holds a different {version}"
