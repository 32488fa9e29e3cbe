"""Rejects simulations that are impossible or would not fit into memory."""

from __future__ import annotations

from typing import Final

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.settings import RunSettings
from diloco_fleet.planning.model import FleetModel

MOST_STEPS_OF_ONE: Final = 2e7
_MOST_STEPS: Final = 1e8
_MOST_STEPS_ON_TAPE: Final = 5e6  # 0.8 kB of memory each
_MOST_FAILURES: Final = 1e7
_MOST_PROCESSES: Final = 1e6
_MOST_LEARNERS: Final = 1e4
_MOST_OF_RUN: Final = {"num_fragments": 1e4, "sync_interval": 1e12, "total_global_steps": 1e12}


def check_run(run: RunSettings) -> None:
    """Raises `UsageError` for run settings that the simulator does not support."""
    if run.data_mode != "shards" or run.snapshot_every:
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            "data leases and snapshots are not simulated at scale; unset data_mode, snapshot_every",
        )
    if run.total_tokens:
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            "a simulation ends at --duration or --total-global-steps; unset total_tokens, or let "
            "`diloco plan` compute how long they take",
        )
    for name, most in _MOST_OF_RUN.items():
        if (value := getattr(run, name)) > most:
            raise UsageError(Reason.CONFIG_INVALID, f"{name} is {value}; at most {most:g} here")


def check_size(model: FleetModel, num_learners: int, *, is_taped: bool = False) -> None:
    """Raises `UsageError` if ``num_learners`` is impossible or the simulation is too large."""
    if not model.stragglers <= num_learners <= model.chips:
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            f"num_learners is {num_learners}; between stragglers ({model.stragglers}) and chips "
            f"({model.chips:g})",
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
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            f"that is {number:,.0f} {what}, at most {most:,.0f} are simulated; {advice}",
        )
