"""Builds the report of a run from the files in its run directory."""

from __future__ import annotations

import dataclasses
import shlex
from typing import Final

from decoupled_diloco.errors import DilocoError, UsageError
from diloco_fleet.local.settings import COMMAND_ONLY, TRAINER_ONLY, Resolved, resolve_resumed
from diloco_fleet.report.curves import curve_files, named, read_curves, write_curves
from diloco_fleet.report.figures import (
    Report,
    compute_report,
    lowest_training_loss,
    training_losses,
)
from diloco_fleet.report.plots import draw_learning_rates, draw_losses, save_figure
from diloco_fleet.report.records import RunMetrics, read_metrics
from diloco_fleet.report.sample import sample_text
from diloco_fleet.report.text import write_report
from diloco_fleet.run_files import FLEET, RunFiles
from learner_client.train.presets import preset_named
from learner_client.train.settings import TrainSettings

MAX_LINES: Final = 20_000
"""Journal lines that a report holds in memory. It summarizes the older ones."""

_PROMPT: Final = "The "
_SAMPLE_TOKENS: Final = 300
_SAMPLE_TOKENS_OF_LARGE_MODELS: Final = 40


def make_report(files: RunFiles) -> Report:
    """Computes the report of a run and writes ``report.json``, ``report.md`` and its plots.

    Raises:
        UsageError: CONFIG_INVALID for a damaged ``config.toml``.
        DilocoError: DISK_FULL or STORAGE_FAILED.
    """
    resolved = resolve_resumed({}, {}, None, files.config)
    metrics = read_metrics(files.metrics, MAX_LINES)
    run = resolved.run.value
    report = compute_report(
        metrics,
        run_id=run.run_id,
        num_learners=run.num_learners,
        settings=settings_of_run(resolved),
        outcome=_outcome(metrics),
        sample="" if resolved.command else _sample(files, resolved.trainer.value),
    )
    if resolved.command:
        first, last = training_losses(metrics)
        report = dataclasses.replace(
            report,
            training_loss_first=first,
            training_loss_last=last,
            training_loss_lowest=lowest_training_loss(metrics),
            export_command=shlex.join(
                ["diloco", "export", str(files.root), "--out", str(files.model)]
            ),
        )
        report = _with_evaluations(report, files)
    write_report(files, report)
    title = f"run {run.run_id}"
    save_figure(draw_losses(metrics, title), files.root / "loss.png")
    if report.has_learning_rates:
        save_figure(draw_learning_rates(metrics, title), files.root / "learning_rate.png")
    return report


def _with_evaluations(report: Report, files: RunFiles) -> Report:
    """Adds and plots what a user's evaluator has recorded, which is in no journal."""
    try:
        curves = read_curves(curve_files(files.root))
    except DilocoError as error:
        return dataclasses.replace(report, problems=(*report.problems, error.message))
    if curves.evaluations:
        write_curves(curves, files.root)
    return dataclasses.replace(report, evaluations=named(dataclasses.replace(curves, losses=())))


def settings_of_run(resolved: Resolved) -> dict[str, dict[str, object]]:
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


def _outcome(metrics: RunMetrics) -> str:
    ends = metrics.marks_of(FLEET, "end")
    return str(ends[-1].values.get("outcome", "unknown")) if ends else "unknown"


def _sample(files: RunFiles, trainer: TrainSettings) -> str:
    """Text from the model; empty for a run that has none, and for a vision model."""
    if not files.model.is_dir() or preset_named(trainer.preset).patches_per_side:
        return ""
    num_tokens = _SAMPLE_TOKENS_OF_LARGE_MODELS if trainer.architecture else _SAMPLE_TOKENS
    try:
        return sample_text(files.model, _PROMPT, num_tokens=num_tokens, seed=trainer.seed)
    except UsageError as error:
        return f"(no sample: {error.message})"
