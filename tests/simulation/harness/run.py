"""Runs the simulation of one seed: draws a fleet and its faults, then checks that it converges."""

import contextlib
import gc
import logging
import random
import warnings
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any, Final

from decoupled_diloco.recipes import CLASSIC, FAST, RECIPES
from decoupled_diloco.settings import RunSettings
from synchronizer_server.store.envelope import Durability
from tests.simulation.harness.cold_start import ColdStarts
from tests.simulation.harness.convergence import StoreLostError, check_convergence, run_until
from tests.simulation.harness.faults import Faults, Profile
from tests.simulation.harness.fleet import SimulatedFleet
from tests.simulation.harness.loop import Scheduler
from tests.simulation.harness.lost_hub import LostHub
from tests.simulation.harness.oracle import BeyondGuaranteesError
from tests.simulation.harness.relay_faults import RelayAndShardFaults, RelayFaults
from tests.simulation.harness.shard_faults import ShardFaults
from tests.simulation.harness.slabs import small_slabs
from tests.simulation.harness.work import check_work
from tests.support.run_settings import paper_settings

_PROFILE_WEIGHTS: Final = {
    Profile.CALM: 3,
    Profile.LEARNERS: 12,
    Profile.SINGLE: 40,
    Profile.MULTI: 32,
    Profile.REDIS_FAILOVER: 10,
    Profile.RESTORED_LEASE_STORE: 3,
}

_SHARE_OF_COLD_STARTS: Final = 0.1

_INTERVAL: Final = ("sync_interval", "num_fragments")
_SHARE_WITH_RECIPE_INTERVAL: Final = 0.1
"""Few fleets take the recipe's H and P, because they then merge most fragments only once."""

_SITES: Final = (
    ("east", "east"),
    ("", "east", "east"),
    ("", "east", "east", "east"),
    ("east", "east", "east", "east"),
    ("west", "west", "east", "east"),
    ("", "west", "west", "east", "east"),
)
"""The sites of a fleet's learners."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SimulationOutcome:
    """The figures of a simulation that broke no invariant.

    Attributes:
        seed: its seed.
        profile: which faults it had.
        recipe: the recipe of its run.
        replication: its replication mode.
        num_rounds: rounds published.
        rounds_lost: versions that a learner held and that are not on the final lineage.
        num_terms: terms that were won.
        participation: contributors over live learners, in the last term.
        measured_h: inner steps between two merges of one fragment, over the setting.
        longest_gap_s: longest virtual time without a publication.
        counts: faults and outcomes, by name.
    """

    seed: int
    profile: Profile
    recipe: str
    replication: str
    num_rounds: int
    rounds_lost: int
    num_terms: int
    participation: float
    measured_h: float
    longest_gap_s: float
    counts: Counter[str]


def run_seed(
    seed: int,
    *,
    recipe: str | None = None,
    is_hub_lost: bool = False,
    has_shards: bool = False,
    has_relays: bool = False,
    durability: Durability = "disk",
    **settings: Any,
) -> SimulationOutcome:
    """Runs one simulation; the same arguments give the same outcome.

    Args:
        seed: decides the fleet, its faults and all timing.
        recipe: replaces the drawn recipe, with all its values.
        is_hub_lost: plays the lost-hub scenario instead of drawn faults.
        has_shards: gives each synchronizer two or three shards.
        has_relays: puts learners in one or two sites, each with one or two relays.
        durability: the setting of the synchronizers, unless the seed draws only one.
        **settings: run settings that replace the drawn ones.

    Raises:
        Exception: an invariant broke (``AssertionError``) or the shipped code failed. A note gives
            the command that repeats it, and the state of the fleet.
    """
    recipe = settings["recipe"] = recipe or recipe_of(seed)
    profile, fleet, faults = _draw(
        seed,
        settings,
        durability,
        is_hub_lost=is_hub_lost,
        has_shards=has_shards,
        has_relays=has_relays,
    )
    with running(fleet):
        try:
            faults.start()
            run_until(fleet, faults.limit_s, faults.is_finished)
            faults.stop()
            lost = check_convergence(fleet)
            faults.check_lost(lost)
            losses = list(check_work(fleet, fleet.tip_of(fleet.leader())))
            assert not losses, losses
        except BeyondGuaranteesError:
            fleet.counts["beyond_guarantees"] += 1
            lost = set()
        except StoreLostError:
            fleet.counts["store_lost"] += 1
            lost = set()
        except Exception as error:
            options = (
                "--lost-hub " * is_hub_lost + "--shards " * has_shards + "--relays " * has_relays
            )
            if durability != "disk":
                options += f"--durability {durability} "
            command = f"python -m tests.simulation.harness --recipe {recipe} {options}{seed}"
            error.add_note(f"seed {seed} ({profile}): repeat with `{command}`\n{fleet.describe()}")
            raise
        return _outcome(seed, profile, fleet, len(lost))


def _draw(
    seed: int,
    settings: dict[str, Any],
    durability: Durability,
    *,
    is_hub_lost: bool,
    has_shards: bool,
    has_relays: bool,
) -> tuple[Profile, SimulatedFleet, Faults | LostHub]:
    """Returns a seed's profile, its fleet and its faults."""
    rng = random.Random(seed)
    profile = Profile.LOST_HUB if is_hub_lost else profile_of(seed)
    needs_standby = profile in {Profile.LOST_HUB, Profile.COLD_START}
    num_synchronizers = 3 if rng.random() < (0.5 if is_hub_lost else 0.2) else 2
    drawn = draw_settings(rng, profile, settings["recipe"])
    if random.Random(f"interval {seed}").random() < _SHARE_WITH_RECIPE_INTERVAL:
        own = _values_of(drawn.recipe)
        drawn = replace(drawn, **{x: own[x] for x in _INTERVAL if x in own})
    num_shards = 0
    if has_shards:
        drawn = draw_sharded_settings(rng, drawn)
        num_shards = rng.choice((2, 2, 3))
        if not needs_standby and rng.random() < 0.3:
            num_synchronizers = 1
    kind = ShardFaults if has_shards else Faults
    sites: tuple[str, ...] = ()
    num_relays = 0
    if has_relays:
        kind = RelayAndShardFaults if has_shards else RelayFaults
        sites = rng.choice(_SITES)
        num_relays = rng.choice((1, 1, 2))
        drawn = replace(drawn, num_learners=len(sites), quorum=rng.randint(1, len(sites)))
        if not needs_standby and rng.random() < 0.3:
            profile = Profile.RELAYS
            drawn = replace(drawn, quarantine_after=1)
        if not (needs_standby or has_shards) and rng.random() < 0.3:
            num_synchronizers = 1
    # It has a generator of its own, so that it changes no seed's faults.
    weighting = random.Random(f"weighting {seed}").choice(("paper", "paper", "tokens"))
    drawn = replace(drawn, **{"weighting": weighting, **settings})
    if num_synchronizers == 1:
        durability = "disk"
    fleet = SimulatedFleet(
        drawn,
        num_synchronizers,
        rng,
        num_shards,
        sites=sites,
        num_relays=num_relays,
        durability=durability,
    )
    if needs_standby:
        return profile, fleet, (LostHub if is_hub_lost else ColdStarts)(fleet, rng)
    return profile, fleet, kind(fleet, rng, profile)


def profile_of(seed: int) -> Profile:
    """Returns which faults a seed has, unless the hub is lost."""
    if random.Random(f"cold start {seed}").random() < _SHARE_OF_COLD_STARTS:
        return Profile.COLD_START
    rng = random.Random(f"profile {seed}")
    return rng.choices(list(_PROFILE_WEIGHTS), list(_PROFILE_WEIGHTS.values()))[0]


def recipe_of(seed: int) -> str:
    """Returns the recipe that a seed draws, which is mostly the default."""
    return random.Random(f"recipe {seed}").choice((FAST, FAST, CLASSIC))


def draw_settings(rng: random.Random, profile: Profile, recipe: str = FAST) -> RunSettings:
    """Draws the settings of a small run with short time-outs.

    The recipe's values replace the drawn ones, except for H and P.
    """
    num_fragments = rng.randint(3, 5)
    has_stable_synchronizers = profile in {Profile.CALM, Profile.LEARNERS}
    drawn = paper_settings(
        run_id="simulated",
        num_learners=rng.randint(2, 4),
        quorum=1 if has_stable_synchronizers else rng.choice((1, 1, 2)),
        num_fragments=num_fragments,
        sync_interval=num_fragments * rng.choice((1, 1, 2)),
        overlap=rng.choice((1, 2)),
        startup_wait_s=2.0,
        granularity=rng.choice(("tensor", "fragment")),
        merge=rng.choice(("rescaled", "rda", "average")),
        codec_up=rng.choice(("fp32", "fp32", "bf16", "int4")),
        codec_down=rng.choice(("bf16", "bf16", "fp32")),
        retained_updates=rng.choice((1, 4)),
        heartbeat_interval_s=0.5,
        heartbeat_timeout_s=2.0,
        lease_timeout_s=rng.choice((0.8, 1.5)),
        replication=rng.choices(("one", "off", "one-or-degrade"), (15, 3, 2))[0],
        push_floor_s=0.4,
        push_timeout_s=2.5,
    )
    own = _values_of(recipe)
    return replace(drawn, **{x: own[x] for x in own if x not in _INTERVAL})


def _values_of(recipe: str) -> dict:
    """Returns the values that a recipe puts in place of drawn ones. Classic runs keep them all."""
    return {} if recipe == CLASSIC else {"recipe": recipe, **RECIPES[recipe]}


def draw_sharded_settings(rng: random.Random, settings: RunSettings) -> RunSettings:
    """Redraws the settings that decide which norms the shards exchange, and how often they beat."""
    return replace(
        settings,
        granularity=rng.choice(("tensor", "fragment", "row")),
        outer_optimizer=rng.choice((settings.outer_optimizer,) * 3 + ("heloco",)),
        lease_timeout_s=rng.choice((1.5, 2.5)),
    )


@contextlib.contextmanager
def running(fleet: SimulatedFleet) -> Iterator[None]:
    """Starts a fleet, and unwinds all its tasks afterwards.

    Meanwhile the garbage collector is off, because the moment at which it finalizes a generator
    would change the order of events. Logging is off too, except that a logged exception fails the
    simulation.
    """
    level = logging.root.manager.disable
    was_collecting = gc.isenabled()
    handler = _FailOnLoggedException(fleet.scheduler)
    logging.disable(logging.WARNING)
    logging.root.addHandler(handler)
    gc.disable()
    with warnings.catch_warnings(), small_slabs() if fleet.shards else contextlib.nullcontext():
        # A task that is cancelled before its first step never awaits its arguments.
        warnings.filterwarnings("ignore", "coroutine .* was never awaited")
        try:
            fleet.start()
            yield
        finally:
            logging.disable(logging.CRITICAL)
            fleet.scheduler.close()
            logging.root.removeHandler(handler)
            logging.disable(level)
            if was_collecting:
                gc.enable()


class _FailOnLoggedException(logging.Handler):
    """The shipped code logs a traceback only for an error that it did not expect."""

    def __init__(self, scheduler: Scheduler) -> None:
        super().__init__()
        self._scheduler = scheduler

    def emit(self, record: logging.LogRecord) -> None:
        if record.exc_info and record.exc_info[1] is not None:
            self._scheduler.fail(record.exc_info[1])


def _outcome(
    seed: int, profile: Profile, fleet: SimulatedFleet, rounds_lost: int
) -> SimulationOutcome:
    leader = fleet.leader()
    engine = None if leader is None else leader.engine
    measured_h = 0.0 if engine is None else engine.totals.measured_h
    return SimulationOutcome(
        seed=seed,
        profile=profile,
        recipe=fleet.settings.recipe,
        replication=fleet.settings.replication,
        num_rounds=fleet.oracle.num_rounds_published,
        rounds_lost=rounds_lost,
        num_terms=fleet.counts["terms"],
        participation=0.0 if engine is None else engine.totals.participation,
        measured_h=measured_h / fleet.settings.sync_interval,
        longest_gap_s=fleet.oracle.longest_gap_s,
        counts=fleet.counts.copy(),
    )
