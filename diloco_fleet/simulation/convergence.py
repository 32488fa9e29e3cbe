"""The liveness and end-state checks that apply once all faults have stopped."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from decoupled_diloco.values.versions import Version
from diloco_fleet.simulation.fleet import Fleet

_RECOVERY_S: Final = 60.0
_ROUNDS_AFTER_RECOVERY: Final = 3
_QUIET_S: Final = 20.0
_STAYS_QUIET_S: Final = 2.0
_MAX_SETTLINGS: Final = 4
_POLL_S: Final = 0.1
_IDLE_ROUND_STATES: Final = frozenset({"collecting", "grace", "suspended", "merged"})


def run_until(fleet: Fleet, limit_s: float, is_done: Callable[[], bool]) -> bool:
    """Advances virtual time by at most ``limit_s``; returns whether ``is_done`` came true."""
    scheduler = fleet.scheduler
    end = scheduler.now + limit_s
    while scheduler.now < end:
        scheduler.run(scheduler.now + _POLL_S)
        if is_done():
            return True
    return False


def check_convergence(fleet: Fleet) -> set[tuple[int, Version]]:
    """Checks that the fleet merges again and, once training stops, agrees on one state.

    Returns:
        Every (fragment, version) that a learner has held and that is not on the final lineage.
    """
    oracle = fleet.oracle
    target = oracle.num_rounds_published + _ROUNDS_AFTER_RECOVERY
    has_recovered = run_until(
        fleet, _RECOVERY_S, lambda: oracle.num_rounds_published >= target and fleet.is_healthy()
    )
    assert has_recovered, "the fleet makes no progress after the faults"
    fleet.environment.is_training = False
    for _ in range(_MAX_SETTLINGS):  # a grace window may still be open
        run_until(fleet, _QUIET_S, lambda: _is_quiet(fleet))
        fleet.scheduler.run(fleet.scheduler.now + _STAYS_QUIET_S)
        if _is_quiet(fleet):
            return _check_end_state(fleet)
    raise AssertionError("the published copies do not become equal")


def _is_quiet(fleet: Fleet) -> bool:
    """Returns whether no round is in progress and all stores and learners are up to date."""
    leader = fleet.leader()
    if leader is None or (engine := leader.engine) is None:
        return False
    replicas, versions = engine.deps.replicas, dict(enumerate(engine.updates.versions()))
    return (
        (replicas is None or not replicas.core.lag)
        and all(round_.state in _IDLE_ROUND_STATES for round_ in engine.core.state.rounds)
        and all(fleet.tip_of(x) == fleet.tip_of(leader) for x in fleet.synchronizers)
        and all({p: x.version for p, x in y.held.items()} == versions for y in fleet.learners)
    )


def _check_end_state(fleet: Fleet) -> set[tuple[int, Version]]:
    leader, oracle = fleet.leader(), fleet.oracle
    assert leader is not None, "a quiet fleet has a leader"
    assert leader.engine is not None, "a leader has an engine"
    engine, tip = leader.engine, fleet.tip_of(leader)
    lost = oracle.received_versions - {
        fragment_version
        for _, entry in oracle.lineages.ancestry(tip)
        for fragment_version in enumerate(entry.record.versions)
    }
    assert not lost or not oracle.is_strict, f"published and lost: {lost}"
    assert oracle.lineages.count_merged_steps(tip) > 0, "nothing was merged"
    for learner in fleet.learners:
        for fragment, update in learner.held.items():
            is_equal = (
                update.vector.numpy().tobytes() == engine.updates.published(fragment).tobytes()
            )
            assert is_equal, f"{learner.name} holds a different {update.version}"
    for synchronizer in fleet.synchronizers:
        has_reason = synchronizer is leader or synchronizer.leadership.core.why_waiting
        assert has_reason, f"{synchronizer.name} waits without a reason"
        # Loading makes the oracle compare every tensor, bit for bit.
        assert synchronizer.store.load() is not None, f"the store of {synchronizer.name} is empty"
    assert engine.core.waits(fleet.scheduler.now), "the idle leader waits without a reason"
    for loop in fleet.scheduler.loops:
        errors = loop.unretrieved_errors() if loop.is_alive else []
        assert not errors, f"tasks of {loop.process.name} failed unnoticed: {errors}"
    return lost
