"""Runs a user's script for an hour under random faults, beside an undisturbed twin.

Each fleet has two unequal sites and their relays, two shards, a standby, snapshots and an
evaluator, under the default recipe. It trains on a leased mixture. `diloco run` starts the twin,
and `diloco chaos run` starts the disturbed fleet, because it can cut only its own fleet's links.
"""

import json
import shlex
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Final

import click

from benchmarks.harness.process import check_running, start_fleet, wait_while_running
from benchmarks.proofs.storm import excess, is_within, loss_at, loss_by_tokens
from benchmarks.soak import train, usage
from benchmarks.soak.faults import KINDS, scenario_text
from benchmarks.soak.samples import Audit, audit, read_logs
from decoupled_diloco.config.fields import toml_value
from decoupled_diloco.errors import Reason
from decoupled_diloco.recipes import FAST
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.storage.curve_files import decode_curves
from decoupled_diloco.storage.store_format import CURVES_FILE
from decoupled_diloco.telemetry.records import Evaluation
from decoupled_diloco.values.curves import Curve
from diloco_fleet.local.supervisor import Phase
from diloco_fleet.report.evidence import Evidence
from diloco_fleet.report.figures import Report, compute_report
from diloco_fleet.report.records import read_metrics
from diloco_fleet.report.text import markdown_table
from diloco_fleet.run_files import RunFiles, read_fleet
from synchronizer_server.store.paths import StorePaths
from synchronizer_server.store.stored_settings import newest_record

_SCRIPT: Final = (sys.executable, train.__file__)
_SHAPE: Final = {"learners": 3, "sites": 2, "shards": 2}
_SAMPLE_S: Final = 5.0
_MAX_GAP_SHARE: Final = 0.1
"""The largest part of a run that may lack an evaluation."""
_MAX_SHARE_ERROR: Final = 0.01
_LEAST_MERGED: Final = 0.99
_RUN: Final = RunSettings.from_recipe(FAST)
_SYNC_SAMPLES: Final = round(2.5 * _RUN.sync_interval * train.BATCH)
"""The samples of one sync, from two learners at full speed and one at half."""
_ACCUSATIONS: Final = frozenset(
    {
        Reason.LEARNER_DIFFERS,
        Reason.LOSS_DIVERGED,
        Reason.QUARANTINED,
        Reason.RATES_DIFFER,
        Reason.SAME_BATCHES,
    }
)
"""Warnings that a learner trains wrongly. No fault of the soak makes one do so."""


def fleet_settings(pace: float) -> dict[str, dict[str, object]]:
    """Returns the settings of both fleets, by section. ``pace`` is the shortest step in seconds."""
    return {
        "run": {"snapshot_every": 100, "data_mode": "leases", "total_tokens": "1B"},
        "fleet": {"pace": pace, "evaluate_command": f"{shlex.join(_SCRIPT)} evaluate"},
    }


def fleet_flags(pace: float) -> list[str]:
    """Returns the flags with which `diloco run` starts the twin."""
    settings = fleet_settings(pace)
    values = {**_SHAPE, **settings["run"], **settings["fleet"], "device": "cpu"}
    return ["--standby", *(f"--{x.replace('_', '-')}={value}" for x, value in values.items())]


def fleet_tables(pace: float) -> str:
    """Returns the part of a scenario that describes the same fleet as `fleet_flags`."""
    tables = {"fleet": {**_SHAPE, "standby": True}}
    tables |= {f"fleet.{name}": table for name, table in fleet_settings(pace).items()}
    return "".join(
        f"[{name}]\n" + "".join(f"{key} = {toml_value(x)}\n" for key, x in table.items())
        for name, table in tables.items()
    )


class Fleet:
    """One fleet, and what has been seen of it. ``command`` makes `diloco` start it in ``root``."""

    def __init__(self, stack: ExitStack, root: Path, command: Sequence[str]) -> None:
        self.name = root.name
        self.files = RunFiles(root)
        self._logs = root.with_name(f"{root.name}-samples")
        self._logs.mkdir()
        self.process = start_fleet(stack, [*command, "--", *_SCRIPT, str(self._logs)], root)
        self.samples: list[usage.Usage] = []
        # Waiting for an evaluation ends a broken set-up now, and not after the hour.
        wait_while_running([self.process], self.evaluations)

    def sample(self, *, by_process: bool) -> None:
        """Measures the present usage."""
        self.samples.append(usage.measure(self.files, by_process=by_process))
        self._record({" of ".join(key): amount for key, amount in self.samples[-1].items()})

    def evaluations(self) -> Curve:
        """Returns the held-out losses that the run has kept, from the store with the newest."""
        paths = (x for index in (0, 1) for x in self.files.store_of(index).glob(f"*/{CURVES_FILE}"))
        kept = (decode_curves(x.read_bytes()).evaluations.get("loss", ()) for x in paths)
        return max(kept, key=lambda curve: curve[-1:], default=())

    def curve(self) -> list[tuple[float, float]]:
        """Returns pairs of trained tokens, including lost ones, and the held-out loss."""
        metrics = read_metrics(self.files.metrics)
        times = {x.global_step: x.time for x in metrics.rounds}
        evaluations = tuple(
            Evaluation(time=times[x.global_step], global_step=x.global_step, loss=x.value)
            for x in self.evaluations()
            if x.global_step in times
        )
        return loss_by_tokens(replace(metrics, evaluations=evaluations))

    def count(self, kind: str) -> int:
        """Returns the number of events of a kind in all journals."""
        metrics = read_metrics(self.files.metrics)
        return sum(len(metrics.marks_of(name, kind)) for name in metrics.marks)

    def report(self) -> Report:
        """Returns the figures of `diloco report`."""
        metrics = read_metrics(self.files.metrics)
        return compute_report(Evidence(metrics, num_learners=3, run_id=self.name))

    def audit_sources(self) -> dict[str, Audit]:
        """Audits each source, once the fleet has stopped."""
        records = (newest_record(StorePaths(self.files.store_of(x), group=0)) for x in (0, 1))
        record = max(filter(None, records), key=lambda x: (x.term, x.global_step))
        trained = list(read_logs(self._logs))
        recorded_to = record.global_step - _RUN.num_fragments
        return {x.source.name: audit(x, trained, recorded_to) for x in record.data.sources[1:]}

    def _record(self, values: dict[str, float]) -> None:
        """Appends a line to the file beside the run, from which a failure can be explained."""
        with self.files.root.with_suffix(".jsonl").open("a") as file:
            print(json.dumps({"time": time.time(), **values}), file=file)


def observe(disturbed: Fleet, calm: Fleet) -> None:
    """Samples both fleets while the experiment runs, and waits for its end."""
    while not disturbed.process.has_ended():
        check_running([calm.process])
        is_running = read_fleet(disturbed.files.fleet).state == Phase.RUNNING
        for fleet in (disturbed, calm) if is_running else ():
            # Restarts would hide a leak in one process, and failovers move usage between them.
            fleet.sample(by_process=fleet is calm)
        time.sleep(_SAMPLE_S)


def judge(disturbed: Fleet, calm: Fleet, result: Path) -> dict[str, bool]:
    """Prints the usage. Returns each claim, and whether it holds."""
    rows = [
        [fleet.name, *key, f"{third:.0f}", f"{fourth:.0f}"]
        for fleet in (disturbed, calm)
        for key, (third, fourth) in usage.levels(fleet.samples).items()
    ]
    print(markdown_table(["fleet", "median", "of", "third quarter", "fourth quarter"], rows))
    growing = [(x.name, *key) for x in (disturbed, calm) for key in usage.growing(x.samples)]
    curves = {"storm": disturbed.curve(), "undisturbed": calm.curve()}
    tokens = min(points[-1][0] for points in curves.values())
    losses = {name: loss_at(points, tokens) for name, points in curves.items()}
    chaos = json.loads(result.read_text())
    num_snapshots = disturbed.count("snapshot")
    num_recovered = sum(x is not None for x in chaos["recovery_s"].values())
    num_restarts = sum(x.restarts for x in read_fleet(calm.files.fleet).processes)
    evaluated = [x.global_step for x in disturbed.evaluations()]
    last_step = read_metrics(disturbed.files.metrics).rounds[-1].global_step
    gap = max(b - a for a, b in pairwise([0, *evaluated, last_step]))
    max_gap = max(_MAX_GAP_SHARE * last_step, 3 * train.EVALUATE_EVERY)
    return {
        f"{chaos['rounds_lost']} of {chaos['rounds']} rounds were lost": chaos["rounds_lost"] == 0,
        f"the fleet recovered by itself from {num_recovered} of {len(chaos['strikes'])} faults, "
        "each in time, and no other process ended": chaos["verdict"] == "passed",
        f"it completed {num_snapshots} snapshots": num_snapshots > 0,
        f"it kept {len(evaluated)} evaluations, at most {gap} global steps apart": gap <= max_gap,
        f"the undisturbed fleet had {num_restarts} restarts": num_restarts == 0,
        f"{growing or 'nothing'} grew by more than {usage.MAX_GROWTH - 1:.0%}": not growing,
        f"after {tokens:,.0f} tokens, the held-out loss is {losses['storm']:.4f} against "
        f"{losses['undisturbed']:.4f}, or {excess([losses]):+.2%}": is_within([losses]),
    }


def judge_data(fleet: Fleet, num_faults: int) -> dict[str, bool]:
    """Returns the claims about a stopped fleet's samples. A fault may repeat those of one sync."""
    report = fleet.report()
    assert report.data is not None, "the data is leased"
    audits = fleet.audit_sources()
    total = Audit(*map(sum, zip(*audits.values(), strict=True)))
    trained = {name: x.trained / total.trained for name, x in audits.items()}
    merged = {x.name: x.share for x in report.sources}
    error = max(
        abs(shares.get(name, 0.0) - weight)
        for shares in (trained, merged)
        for name, weight in train.WEIGHTS.items()
    )
    allowed = num_faults * _SYNC_SAMPLES
    return {
        f"{fleet.name}: the trained and merged shares are within {100 * error:.2f} points of "
        "their weights": error <= _MAX_SHARE_ERROR,
        f"{fleet.name}: the scripts repeated {total.repeated:,} of {total.trained:,} samples, "
        f"where {allowed:,} are allowed": total.repeated <= allowed,
        f"{fleet.name}: {total.lost:,} samples were settled without training": total.lost == 0,
        f"{fleet.name}: of {report.data.merged:,} merged samples, the report finds "
        f"{report.data.twice:,} twice, and {report.data.skipped:,} skipped": (
            report.data.merged > 0 and report.data.twice == report.data.skipped == 0
        ),
    }


def judge_work(fleet: Fleet) -> dict[str, bool]:
    """Returns a claim about each learner's steps. A restart may lose the steps of two syncs."""
    restarts = {x.name: x.restarts for x in read_fleet(fleet.files.fleet).processes}
    claims = {}
    for name, work in fleet.report().work_by_learner.items():
        lost_tokens = restarts[name] * 2 * _RUN.sync_interval * train.BATCH
        least = max(_LEAST_MERGED - lost_tokens / work.tokens, 0.0)
        claim = (
            f"{fleet.name}: {work.merged:.2%} of the steps of {name} reached the model, where "
            f"{least:.2%} are required after {restarts[name]} restarts"
        )
        claims[claim] = work.merged >= least
    return claims or {f"{fleet.name}: the run has an account of work": False}


def judge_warnings(fleet: Fleet) -> dict[str, bool]:
    """Prints the leaders' warnings. Returns the claim that none accuses a learner."""
    warnings = fleet.report().warnings
    counts = Counter(x.reason for x in warnings)
    listed = ", ".join(f"{count} {reason}" for reason, count in counts.most_common())
    accusations = [x for x in warnings if x.reason in _ACCUSATIONS]
    print(f"Warnings of the {fleet.name} fleet: {listed or 'none'}", *accusations, "", sep="\n")
    return {f"{fleet.name}: {len(accusations)} warnings accused a healthy learner": not accusations}


@click.command(help=__doc__)
@click.option("--minutes", type=click.FloatRange(2, 480), default=60.0, show_default=True)
@click.option(
    "--every-s",
    type=click.FloatRange(10, 120),
    default=60.0,
    show_default=True,
    help="Mean seconds between two faults.",
)
@click.option(
    "--pace",
    type=click.FloatRange(0.1, 3),
    default=0.6,
    show_default=True,
    help="Shortest inner step, seconds. Raise it if the two fleets fill the machine.",
)
@click.option("--seed", default=0, show_default=True, help="Chooses the faults and their times.")
@click.option(
    "--only", multiple=True, type=click.Choice(KINDS), help="Draws only this kind of fault."
)
@click.option(
    "--keep", type=click.Path(path_type=Path), help="A new folder for both runs and their samples."
)
def main(
    *,
    minutes: float,
    every_s: float,
    pace: float,
    seed: int,
    only: Sequence[str],
    keep: Path | None,
) -> None:
    """Runs the proof. Exits with 1 if a claim does not hold."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    flags = " ".join(x for x in fleet_flags(pace) if not x.startswith("--evaluate-command"))
    print(f"{minutes:g} minutes with a fault every {every_s:g} s: diloco run {flags}\n")
    with ExitStack() as stack:
        folder = (keep or Path(stack.enter_context(tempfile.TemporaryDirectory()))).resolve()
        folder.mkdir(parents=True, exist_ok=True)
        scenario = folder / "soak.toml"
        scenario.write_text(scenario_text(60 * minutes, every_s, seed, only) + fleet_tables(pace))
        out = folder / "disturbed"
        twin = folder / "undisturbed"
        # The fleets start in turn, because starting one takes a whole slow machine.
        calm = Fleet(stack, twin, ["run", f"--run-dir={twin}", *fleet_flags(pace)])
        disturbed = Fleet(stack, out, ["chaos", "run", str(scenario), f"--out={out}"])
        observe(disturbed, calm)
        if not (out / "chaos.md").exists():
            why = f"the experiment has no result\n{disturbed.process.describe()}"
            raise click.ClickException(why)
        print((out / "chaos.md").read_text())
        claims = judge(disturbed, calm, out / "chaos.json")
        calm.process.stop()
        num_faults = len(json.loads((out / "chaos.json").read_text())["strikes"])
        claims |= judge_data(disturbed, num_faults) | judge_warnings(disturbed)
        claims |= judge_data(calm, 0) | judge_warnings(calm)
        claims |= judge_work(disturbed) | judge_work(calm)
    for claim, holds in claims.items():
        print("holds: " if holds else "FAILS: ", claim)
    sys.exit(not all(claims.values()))


if __name__ == "__main__":
    main()
