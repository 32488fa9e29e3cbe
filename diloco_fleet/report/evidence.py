"""Gathers what is known of a run in one form, from its journals or from what its hub stores."""

import dataclasses
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from itertools import accumulate
from pathlib import Path
from typing import Any, Final

from decoupled_diloco import presence
from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.storage.chronicle import Activity, Chronicle
from decoupled_diloco.storage.curve_files import read_curve_files
from decoupled_diloco.storage.store_format import CURVES_FILE, group_name
from decoupled_diloco.telemetry.blocks import StepBlock
from decoupled_diloco.telemetry.records import Mark
from decoupled_diloco.telemetry.summary import Summary
from decoupled_diloco.values.curves import Curves
from diloco_fleet.local.settings import COMMAND_ONLY, TRAINER_ONLY, Resolved, resolve_resumed
from diloco_fleet.report.records import RunMetrics, read_metrics
from diloco_fleet.run_files import FLEET, SYNCHRONIZER, RunFiles
from learner_client.train.settings import TrainSettings
from synchronizer_server.store.stored_settings import trainer_values

MAX_LINES: Final = 20_000
"""Journal lines that a report holds in memory. It summarizes the older ones."""

_OF_THE_FLEET: Final = ("exit", "restart", "layout")
_SILENT: Final = "it fell silent, and has not come back"


@dataclass(frozen=True, slots=True)
class Evidence:
    """All that a report or a comparison reads.

    Attributes:
        metrics: a run's journals, or the hub's chronicle in their form.
        num_learners: the planned ones, or the most that have trained at once if those are more.
        run_id: its id.
        settings: its settings by section.
        curves: the hub's curves.
        outcome: how it ended, or ``unknown``.
        first_step: the global step before which only the curves are known.
        files: its run directory, if it has one.
        has_journals: False if the metrics come from the hub's chronicle.
        trainer: the shipped trainer's settings, if the metrics are the journals of its run.
    """

    metrics: RunMetrics
    num_learners: int
    run_id: str = ""
    settings: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    curves: Curves = field(default_factory=Curves)
    outcome: str = "unknown"
    first_step: int = 0
    files: RunFiles | None = None
    has_journals: bool = True
    trainer: TrainSettings | None = None


def from_folder(folder: Path) -> Evidence:
    """Reads a run directory, a store or a snapshot.

    Raises:
        UsageError: RUN_NOT_FOUND; CONFIG_INVALID for a damaged ``config.toml``.
        DilocoError: STORE_CORRUPT, STORE_TOO_NEW or STORAGE_FAILED.
    """
    files = RunFiles(folder.resolve())
    if presence.is_file(files.config):
        return from_run_directory(files)
    if not (paths := curve_files(folder)):
        raise UsageError(
            Reason.RUN_NOT_FOUND,
            f"there is no run in {folder}; give a run directory, or a store that has curves",
        )
    return from_hub(read_curves(paths), files.root.name)


def from_run_directory(files: RunFiles) -> Evidence:
    """Prefers the journals, which also have each learner's steps. Raises as `from_folder`."""
    resolved = resolve_resumed({}, {}, None, files.config)
    run_id = resolved.run.value.run_id
    metrics = read_metrics(files.metrics, MAX_LINES)
    try:
        curves = read_curves(curve_files(files.root))
    except DilocoError as error:
        curves = Curves()
        metrics = replace(metrics, problems=(*metrics.problems, error.message))
    if curves.chronicle and not (metrics.round_blocks or metrics.marks.get(FLEET)):
        return replace(from_hub(curves, run_id), files=files)
    ends = metrics.marks_of(FLEET, "end")
    return Evidence(
        run_id=run_id,
        settings=_settings_of(resolved),
        num_learners=resolved.run.value.num_learners,
        metrics=metrics,
        curves=curves,
        outcome=str(ends[-1].values.get("outcome", "unknown")) if ends else "unknown",
        files=files,
        trainer=None if resolved.command else resolved.trainer.value,
    )


def _settings_of(resolved: Resolved) -> dict[str, dict[str, object]]:
    """Returns the settings by section, without secret, unused or duplicate ones."""
    settings = {str(x.section): dataclasses.asdict(x.value) for x in resolved.sections}
    fleet = settings["fleet"]
    del fleet["redis"], settings["run"]["trainer_json"]
    for name in ("directory", "checkpoints", "snapshots"):
        location = getattr(resolved.fleet.value, name)
        fleet[name] = location and str(location)
    for name in TRAINER_ONLY if resolved.command else ("command", *COMMAND_ONLY):
        del fleet[name]
    return settings


def from_hub(curves: Curves, name: str) -> Evidence:
    """Reads a hub's curves with their chronicle. Without one, the run is called ``name``.

    Raises:
        DilocoError: STORE_CORRUPT, STORE_TOO_NEW.
    """
    if curves.chronicle:
        chronicle = Chronicle.decode(curves.chronicle)
    else:
        points = (x for curve in (curves.training, *curves.evaluations.values()) for x in curve)
        chronicle = Chronicle(first_step=max((x.global_step for x in points), default=0))
    run = dict(chronicle.settings)
    settings = {"run": run, "trainer": trainer_values(run.pop("trainer_json", ""))}
    return Evidence(
        run_id=run.get("run_id", name),
        settings={section: values for section, values in settings.items() if values},
        num_learners=max(run.get("num_learners", 1), _most_at_once(chronicle)),
        metrics=_as_journals(chronicle),
        curves=curves,
        outcome=chronicle.outcome,
        first_step=chronicle.first_step,
        has_journals=False,
    )


def _most_at_once(chronicle: Chronicle) -> int:
    periods = [period for own in chronicle.learners.values() for period in own.stepping]
    changes = sorted([*((begin, 1) for begin, _ in periods), *((end, -1) for _, end in periods)])
    return max(accumulate(change for _, change in changes), default=0)


def _as_journals(chronicle: Chronicle) -> RunMetrics:
    marks = defaultdict[str, list[Mark]](list)
    for kind, by_subject in chronicle.marks.items():
        marks[FLEET if kind in _OF_THE_FLEET else SYNCHRONIZER] += by_subject.values()
    stepping = [period for own in chronicle.learners.values() for period in own.stepping]
    for index, start in enumerate(chronicle.marks.get("start", {}).values()):
        # If the learners trained on, the hub was only replaced, and the fleet did not start anew.
        is_idle = not any(begin < start.time < end for begin, end in stepping)
        if index == 0 or (start.values.get("follows_stop") and is_idle):
            marks[FLEET].append(start)
    for name, own in chronicle.learners.items():
        if own.state == "silent":
            values = {"process": name, "cause": _SILENT, "global_step": own.global_step}
            marks[FLEET].append(Mark(kind="exit", time=chronicle.began, values=values))
    applied = {
        x.term: (x.first_step, max(x.global_step, chronicle.held.get(x.term, 0)))
        for x in chronicle.rounds
    }
    # A learner may have the name of any other process.
    summaries = {f"learner {name}": _summary_of(x) for name, x in chronicle.learners.items()}
    hub = Summary(rounds=chronicle.rounds, waits=chronicle.waits, applied=applied)
    return RunMetrics(
        marks={process: tuple(own) for process, own in marks.items()},
        summaries=summaries | {SYNCHRONIZER: hub},
        timeline=chronicle.timeline,
    )


def _summary_of(own: Activity) -> Summary:
    steps = StepBlock(num_tokens=own.num_tokens, global_step=own.global_step)
    return Summary(steps=[steps], stepping=own.stepping, bridged_s=own.bridged_s)


def curve_files(folder: Path) -> list[Path]:
    """Returns the files of curves in a snapshot, a store, or the stores of a run directory."""
    within = f"{group_name(0)}/{CURVES_FILE}"
    return [path for x in (CURVES_FILE, within, f"store*/{within}") for path in folder.glob(x)]


def read_curves(paths: Iterable[Path]) -> Curves:
    """Returns the newest of the stores' curves; empty ones without any.

    Raises:
        DilocoError: STORE_CORRUPT, STORE_TOO_NEW or STORAGE_FAILED.
    """

    def progress(curves: Curves) -> tuple[int, ...]:
        every = (curves.training, *curves.evaluations.values())
        return curves.term, sum(curve[-1].global_step for curve in every if curve)

    return max(map(read_curve_files, paths), key=progress, default=Curves())
