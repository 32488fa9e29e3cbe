"""Runs a simulated fleet and returns its outcome."""

import math
import time
from dataclasses import dataclass, field, replace
from typing import Final, Literal

import numpy as np

from decoupled_diloco.errors import conflict, invalid
from decoupled_diloco.settings import RunSettings
from diloco_fleet.planning.exact import Hub, SimulatedLearner
from diloco_fleet.planning.kernel import Kernel
from diloco_fleet.planning.model import PARAMETER_BITS, FleetModel
from diloco_fleet.planning.skipping import (
    CONTRIBUTION_COLUMNS,
    ROUND_COLUMNS,
    DisturbedError,
    Merging,
    skip_rounds,
    tally,
)
from diloco_fleet.planning.timeline import (
    Availability,
    Timeline,
    make_timeline,
    measure_availability,
)
from synchronizer_server.tape.synthetic import SyntheticTape

Mode = Literal["auto", "exact", "skip"]

MOST_STEPS_OF_ONE: Final = 2e7
_MOST_STEPS: Final = 1e8
_MOST_STEPS_ON_TAPE: Final = 5e6  # 0.8 kB of memory each
_MOST_FAILURES: Final = 1e7
_MOST_PROCESSES: Final = 1e6
_MOST_LEARNERS: Final = 1e4
_MOST_OF_RUN: Final = {"num_fragments": 1e4, "sync_interval": 1e12, "total_global_steps": 1e12}


@dataclass(frozen=True, slots=True, kw_only=True)
class Effort:
    """The cost of running a simulation.

    Attributes:
        mode: ``exact`` or ``skip``.
        why_exact: why rounds could not be skipped, if skipping was tried.
        num_events: events processed; 0 if rounds were skipped.
        cpu_s: processor time, seconds.
    """

    mode: Mode
    why_exact: str = ""
    num_events: int = 0
    cpu_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class ScaleOutcome:
    """The result of a simulation. Equality ignores ``effort``.

    Attributes:
        until_s: simulated seconds: the duration, or less if the run completed earlier.
        availability: goodput and uptime.
        merging: statistics of the published rounds.
        num_steps: inner steps of all learners.
        up_bits_per_s: mean rate into the synchronizer: contributions and inner state.
        down_bits_per_s: mean rate out of it: updates, and state for new processes.
        num_failovers: number of leader changes.
        recoveries: for each new process, the seconds until it trained and whether a donor's inner
            state arrived.
        effort: the cost of running the simulation.
    """

    until_s: float
    availability: Availability
    merging: Merging
    num_steps: int
    up_bits_per_s: float
    down_bits_per_s: float
    num_failovers: int = 0
    recoveries: tuple[tuple[float, bool], ...] = ()
    effort: Effort = field(compare=False)


def simulate(
    model: FleetModel, run: RunSettings, *, mode: Mode = "auto", tape: SyntheticTape | None = None
) -> ScaleOutcome:
    """Simulates ``model.duration`` seconds, or ``run.total_global_steps`` if that is sooner.

    Args:
        model: chips, links and faults.
        run: settings of the run, as for a real synchronizer.
        mode: ``exact`` passes every event through the cores. ``skip`` computes rounds in closed
            form and requires that all are undisturbed. ``auto`` skips if it can. The outcome is the
            same in every mode.
        tape: records the simulation. This requires the exact mode.

    Raises:
        UsageError: CONFIG_INVALID or CONFIG_CONFLICT if the settings cannot be simulated in
            ``mode``.
    """
    began = time.process_time()
    check_run(run)
    run = replace(run, data_mode="shards")  # Simulated learners read no data.
    timelines = make_timelines(model, run.num_learners, is_taped=tape is not None)
    why_exact = "" if tape is None else "a tape is recorded"
    if mode != "exact" and tape is None:
        try:
            return _skip(model, run, timelines, began)
        except DisturbedError as error:
            why_exact = str(error)
    if mode == "skip":
        raise conflict(f"rounds cannot be skipped: {why_exact}; use mode auto or exact")
    # Every learner has a data shard, but the first round does not wait for scavenged learners.
    if model.scavenged:
        run = replace(run, num_learners=len(timelines), startup_wait_s=model.step)
    return _play(Hub(Kernel(), model, run, tape), timelines, began, why_exact)


def make_timelines(model: FleetModel, num_learners: int, is_taped: bool = False) -> list[Timeline]:
    """Returns the timelines of the planned learners, followed by those of the scavenged ones.

    Raises:
        UsageError: CONFIG_CONFLICT if the fleet is impossible or would not fit into memory.
    """
    check_size(model, num_learners, is_taped=is_taped)
    count = num_learners + model.scavenged
    return [make_timeline(model, index, num_learners) for index in range(count)]


def _skip(
    model: FleetModel, run: RunSettings, timelines: list[Timeline], began: float
) -> ScaleOutcome:
    merging, until_s = skip_rounds(model, run, timelines)
    up_bits, down_bits = _fragment_traffic(model, run, merging, until_s)
    return ScaleOutcome(
        until_s=until_s,
        availability=measure_availability(timelines, [x.alive for x in timelines], until_s),
        merging=merging,
        num_steps=sum(int(np.searchsorted(x.ends, until_s, side="right")) for x in timelines),
        up_bits_per_s=up_bits / until_s,
        down_bits_per_s=down_bits / until_s,
        effort=Effort(mode="skip", cpu_s=time.process_time() - began),
    )


def _play(hub: Hub, timelines: list[Timeline], began: float, why_exact: str) -> ScaleOutcome:
    model = hub.model
    run = hub.run
    kernel = hub.kernel
    learners = [SimulatedLearner(hub, index, x) for index, x in enumerate(timelines)]
    hub.learners.update({x.learner_id: x for x in learners})
    is_complete = (lambda: hub.completed_at < math.inf) if run.total_global_steps else None
    kernel.run(model.duration, is_complete)
    until_s = kernel.now
    kernel.run(until_s)  # the rest of the last instant
    merging = tally(
        np.asarray(hub.rounds).reshape(-1, len(ROUND_COLUMNS)),
        (np.asarray(x.contributions).reshape(-1, len(CONTRIBUTION_COLUMNS)) for x in learners),
        hub.dropped,
        until_s,
    )
    up_bits, down_bits = _fragment_traffic(model, run, merging, until_s)
    recoveries = tuple(done for x in learners for done in x.recovery.done)
    relayed_bits = sum(x.recovery.relayed_bits for x in learners)
    fetched_bits = len(recoveries) * model.params * PARAMETER_BITS
    return ScaleOutcome(
        until_s=until_s,
        availability=measure_availability(timelines, [x.training for x in learners], until_s),
        merging=merging,
        num_steps=sum(x.num_steps for x in learners),
        up_bits_per_s=(up_bits + relayed_bits) / until_s,
        down_bits_per_s=(down_bits + relayed_bits + fetched_bits) / until_s,
        num_failovers=hub.core.state.term - 1,
        recoveries=recoveries,
        effort=Effort(
            mode="exact",
            why_exact=why_exact,
            num_events=kernel.num_events,
            cpu_s=time.process_time() - began,
        ),
    )


def _fragment_traffic(
    model: FleetModel, run: RunSettings, merging: Merging, until_s: float
) -> tuple[float, float]:
    # No round waits for updates: on slow links more of them are queued than are carried.
    carried = run.num_learners * until_s / model.transfer_s(1.0)
    return (
        merging.num_contributions * model.fragment_bits(run.codec_up, run.num_fragments),
        min(merging.num_updates * model.fragment_bits(run.codec_down, run.num_fragments), carried),
    )


# Rejects simulations that are impossible or would not fit into memory.


def check_run(run: RunSettings) -> None:
    """Raises `UsageError` for run settings that the simulator does not support."""
    if run.snapshot_every > 0:
        raise conflict("snapshots are not simulated at scale; unset snapshot_every")
    if run.total_tokens:
        raise conflict(
            "a simulation ends at --duration or --total-global-steps; unset total_tokens, or let "
            "`diloco plan` compute how long they take"
        )
    for name, most in _MOST_OF_RUN.items():
        if (value := getattr(run, name)) > most:
            raise invalid(f"{name} is {value}; at most {most:g} here")


def check_size(model: FleetModel, num_learners: int, *, is_taped: bool = False) -> None:
    """Raises `UsageError` if ``num_learners`` is impossible or the simulation is too large."""
    if not model.stragglers <= num_learners <= model.chips:
        raise conflict(
            f"num_learners is {num_learners}; between stragglers ({model.stragglers}) and chips "
            f"({model.chips:g})"
        )
    count = num_learners + model.scavenged
    drawn_s = model.duration + model.step
    _at_most(count, _MOST_LEARNERS, "learners", "lower num_learners or scavenged")
    steps = count * model.duration / model.step
    failing_s = drawn_s + max(model.downscale, model.upscale)
    failures = count * model.chips / num_learners * failing_s / model.mtbi
    slowdowns = count * drawn_s / (model.slowdown_every + model.slowdown_for)
    crashes = count * drawn_s / (model.crash_every + model.restart)
    nights = model.scavenged * drawn_s / (model.day + model.night)
    for number, most, what, names in (
        (steps if is_taped else 0, _MOST_STEPS_ON_TAPE, "inner steps on a tape", "step"),
        (steps, min(_MOST_STEPS, count * MOST_STEPS_OF_ONE), "inner steps", "step"),
        (failures, _MOST_FAILURES, "failures", "mtbi, downscale and upscale"),
        (slowdowns, _MOST_FAILURES, "slowdowns", "slowdown_every"),
        (crashes + nights, _MOST_PROCESSES, "new processes", "crash_every, day and night"),
    ):
        _at_most(number, most, what, f"shorten duration, or check {names}")


def _at_most(number: float, most: float, what: str, advice: str) -> None:
    if number > most:
        raise conflict(f"that is {number:,.0f} {what}, at most {most:,.0f} are simulated; {advice}")
