"""The core keeps its invariants under random event orders.

``DILOCO_WORLDS=500 pytest tests/synchronizer/core/test_random_fleets.py`` runs more worlds.
"""

import pytest

from synchronizer_server.core.synchronizer import SynchronizerCore
from tests.support.core.models import small_settings
from tests.support.core.random_worlds import NUM_WORLDS, random_world
from tests.support.core.simulation import World
from tests.support.tiers import for_release


@pytest.mark.parametrize("seed", [*range(10), *for_release(*range(10, NUM_WORLDS))])
def test_random_fleet_keeps_the_invariants_and_recovers(seed):
    world = random_world(seed)
    world.run(until=25.0)
    world.heal()
    before, healed_at = world.published, world.now
    world.run(
        until=healed_at + 60.0,
        done=lambda: world.core.state.complete or world.published >= before + 6,
    )
    assert world.core.state.complete or world.published >= before + 6, world.core.waits(world.now)
    if world.core.state.complete:
        world.run(until=world.now + 5.0)
        assert world.published == world.settings.total_global_steps
        assert world.stops == world.completed == 1 or world.term > 1
        for model in world.models.values():
            assert model.base == dict(enumerate(world.core.state.lineage.vector()))


@pytest.mark.integration
def test_random_fleets_reach_every_outcome():
    """Simulations in which nothing goes wrong would prove nothing."""
    outcomes: set[str] = set()
    seeds = iter(range(1000, 1200))
    wanted = {
        "accepted", "accepted:DUPLICATE", "refused:ALREADY_MERGED", "refused:FENCED",
        "refused:STALE_TERM", "refused:UNKNOWN_LEARNER", "refused:NOT_ASKED", "refused:CORRUPT",
        "refused:MALFORMED", "refused:UNKNOWN_FRAGMENT", "dropped:TOO_LATE", "dropped:NO_PROGRESS",
        "dropped:LEARNER_GONE", "dropped:FENCED", "dropped:NOT_READY", "dropped:TRUNCATED",
        "dropped:STALE_BASE", "dropped:QUARANTINED", "dropped:ROLLED_BACK", "refused:NON_FINITE",
    }  # fmt: skip
    while not wanted <= outcomes:
        seed = next(seeds, None)
        assert seed is not None, f"never seen: {wanted - outcomes}"
        world = random_world(seed)
        world.run(until=15.0)
        outcomes |= set(world.outcomes)


def test_same_seed_gives_the_same_simulation():
    def fingerprint() -> tuple[object, ...]:
        world = random_world(7)
        world.run(until=15.0)
        return tuple(world.records), world.num_events, world.outcomes

    assert fingerprint() == fingerprint()


@pytest.mark.parametrize("seed", [*range(3), *for_release(*range(3, 8))])
def test_skipping_the_full_scan_changes_no_effect(seed, monkeypatch):
    """The reference looks at everything after every event."""
    handle = SynchronizerCore.handle

    def effects_of(*, is_reference: bool) -> list[object]:
        seen = []

        def watched(core, event, now):
            if is_reference:
                core.next_deadline = now
            effects = handle(core, event, now)
            if is_reference:
                core._is_plain = False
            wake_at = core.wake_at(now)
            assert wake_at is None or core.next_deadline <= wake_at
            seen.append((now, effects, wake_at))
            return effects

        monkeypatch.setattr(SynchronizerCore, "handle", watched)
        random_world(seed).run(until=15.0)
        return seen

    assert effects_of(is_reference=False) == effects_of(is_reference=True)


def mean_participation(world: World) -> float:
    return sum(a / b for a, b in world.participation) / len(world.participation)


def test_undisturbed_at_equal_speeds_all_take_part_and_h_is_as_set():
    world = World(small_settings(sync_interval=24, num_fragments=24), seed=3)
    world.run(until=40.0)
    assert world.published > 300
    assert mean_participation(world) > 0.95
    assert sorted(world.measured_h)[len(world.measured_h) // 2] == pytest.approx(24, rel=0.1)
    assert world.told == []
    assert world.outcomes["accepted"] > 0.98 * sum(world.outcomes.values())


@pytest.mark.parametrize(
    ("slowness", "share"), [(2, 0.4), pytest.param(20, 0.03, marks=pytest.mark.release)]
)
def test_slow_learner_blocks_no_round_and_still_contributes(slowness, share):
    """Slower than 1/H it could not: every fragment would be overwritten within each step."""
    settings = small_settings(sync_interval=24, num_fragments=24)
    step_s = {"l0": 0.1, "l1": 0.1, "l2": 0.1}
    alone = World(settings, seed=5, step_s=step_s)
    alone.run(until=40.0)
    world = World(settings, seed=5, step_s=step_s | {"l3": 0.1 * slowness})
    world.run(until=40.0)
    assert world.published > 0.8 * alone.published
    assert world.contributions["l3"] > share * world.published
    assert world.contributions["l0"] > 0.9 * world.published


def test_the_death_of_all_but_one_does_not_stop_the_fleet():
    world = World(small_settings(), seed=6)
    world.run(until=10.0)
    for name in ("l1", "l2", "l3"):
        model = world.models[name]
        model.alive, model.epoch, model.stream = False, model.epoch + 1, None  # without leaving
    before = world.published
    world.run(until=20.0)
    assert world.published > before + 20
    assert not [e for e in world.told if "l3" in e.detail]
    gaps = [b - a for a, b in zip(world.commit_times, world.commit_times[1:], strict=False)]
    assert max(gaps[5:]) < world.settings.push_timeout_s
