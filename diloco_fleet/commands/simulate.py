"""``diloco simulate``: a fleet of any size in virtual time."""

import contextlib
import json
import os
import shlex
from collections.abc import Iterator, Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Final, get_args

import click
from rich.console import Console

from decoupled_diloco import presence
from decoupled_diloco.config.fields import with_unit
from decoupled_diloco.config.spellings import TIME
from decoupled_diloco.errors import DilocoError, Reason, invalid
from decoupled_diloco.settings import RunSettings
from diloco_fleet.planning.baselines import BASELINES
from diloco_fleet.planning.model import COUNT, RATE, FleetModel
from diloco_fleet.planning.options import fleet_options, load_fleet
from diloco_fleet.planning.simulate import Mode, ScaleOutcome, simulate
from diloco_fleet.planning.timeline import Availability
from synchronizer_server.tape.levels import TAPE_LEVELS
from synchronizer_server.tape.reader import Tape
from synchronizer_server.tape.synthetic import SyntheticTape

_OF_RUN: Final = (
    "num_learners", "quorum", "sync_interval", "codec_up", "codec_down", "total_global_steps",
)  # fmt: skip


@click.command()
@click.option(
    "--mode",
    type=click.Choice(get_args(Mode)),
    default="auto",
    help="exact simulates every event; skip fast-forwards if no round is disturbed, with the "
    "same result",
)
@click.option("--baselines", is_flag=True, help="also simulate data-parallel and blocking DiLoCo")
@click.option(
    "--tape",
    type=click.Path(path_type=Path, dir_okay=False),
    help="write a synthetic tape for `diloco replay`",
)
@click.option("--json", "as_json", is_flag=True, help="print JSON, with full distributions")
@fleet_options(of_run=_OF_RUN)
def command(
    *, mode: Mode, baselines: bool, tape: Path | None, as_json: bool, config: Path | None,
    **flags: object,
) -> None:  # fmt: skip
    """Simulate a fleet of any size in virtual time.

    The simulation runs the real state machines of synchronizer and learner against models of chips,
    links and faults.
    Quantities take units: --chips 2.4m --duration 2h --link 5Gbit --latency 40ms.
    """
    model, loaded = load_fleet(flags, config)
    run = loaded.value
    if tape is not None:
        _check_target(tape)
    recorded = None if tape is None else SyntheticTape()
    with Console(stderr=True).status("simulating; in exact mode, simulated days take minutes"):
        outcome = simulate(model, run, mode=mode, tape=recorded)
    if not outcome.merging.num_rounds:
        click.echo(
            "warning: no round was merged, so the goodput is meaningless; check --duration "
            f"({with_unit(model.duration, TIME)}) and --link ({model.link:g} bit/s)",
            err=True,
        )
    if tape is not None and recorded is not None:
        recorded.write(tape)
        replay = shlex.join(("diloco", "replay", str(tape)))
        click.echo(f"`{replay}` trains up to {outcome.num_steps:,} steps", err=True)
    others = {name: method(model, run) for name, method in BASELINES.items()} if baselines else {}
    if as_json:
        document = asdict(outcome) | {"baselines": {k: asdict(v) for k, v in others.items()}}
        click.echo(json.dumps(document, indent=2))
        return
    compared = [(name, _availability(x)) for name, x in others.items()]
    for name, text in (*_lines(model, run, outcome), *compared):
        click.echo(f"{name:<22} {text}")


def _check_target(path: Path) -> None:
    """Rejects a tape path that is unwritable or holds a real tape, before simulating."""
    if str(path) in TAPE_LEVELS:
        why = "this option names the file to write, such as fleet.tape"
    elif not os.access(f"{path.parent}/", os.W_OK | os.X_OK):
        raise DilocoError(
            Reason.STORAGE_FAILED,
            f"{path} cannot be written: {path.parent} is not a writable folder; create it, or "
            "give another path",
        )
    elif presence.is_file(path) and _is_recorded(path):
        why = "that would overwrite the tape of a real run; give another file"
    else:
        return
    raise invalid(f"--tape {path}: {why}")


def _is_recorded(path: Path) -> bool:
    with contextlib.suppress(DilocoError):
        return not Tape(path).first_term.synthetic
    return False


def _lines(model: FleetModel, run: RunSettings, outcome: ScaleOutcome) -> Iterator[tuple[str, str]]:
    merging = outcome.merging
    effort = outcome.effort
    size = f"{with_unit(model.chips, COUNT)} chips, M = {run.num_learners}, K = {run.quorum}"
    yield "fleet", f"{size}, {with_unit(outcome.until_s, TIME)}, seed {model.seed}"
    how = f"{effort.mode} ({effort.why_exact})" if effort.why_exact else effort.mode
    cpu_s = max(effort.cpu_s, 1e-3)
    speed = f"{outcome.num_steps / cpu_s:,.0f} learner steps/s"
    speed += f", {effort.num_events / cpu_s:,.0f} events/s" if effort.num_events else ""
    yield "mode", f"{how}: {cpu_s:.1f} s, {speed}"
    yield "rounds", f"{merging.num_rounds:,}, at most {merging.longest_gap_s:.1f} s apart"
    yield "participation", f"{merging.participation:.3f}"
    measured_h = "none" if merging.measured_h is None else f"{merging.measured_h:.1f}"
    yield "measured H", f"{measured_h} (set {run.sync_interval})"
    yield "contributors", _distribution(merging.contributors)
    yield "staleness", _distribution(merging.staleness)
    yield "dropped", ", ".join(f"{n:,} {why}" for why, n in merging.dropped.items()) or "none"
    up, down = (with_unit(x, RATE) for x in (outcome.up_bits_per_s, outcome.down_bits_per_s))
    yield "bandwidth of the hub", f"{up}/s in, {down}/s out"
    if outcome.num_failovers:
        yield "failovers", str(outcome.num_failovers)
    if outcome.recoveries:
        seconds, from_peer = zip(*outcome.recoveries, strict=True)
        counts = f"{len(seconds)}, {sum(from_peer)} with a peer's inner state"
        yield "recoveries", f"{counts}, {max(seconds):.0f} s at most"
    yield "Decoupled DiLoCo", _availability(outcome.availability)


def _availability(x: Availability) -> str:
    return f"goodput {x.goodput:6.1%}, uptime {x.uptime:7.2%}, down for {x.downtime_s:,.0f} s"


def _distribution(counts: Mapping[int, int]) -> str:
    if not counts:
        return "none"
    mean = sum(value * count for value, count in counts.items()) / sum(counts.values())
    return f"mean {mean:.2f}, from {min(counts)} to {max(counts)}"
