"""Builds the report of a run, and writes it with its plots."""

import dataclasses
import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from decoupled_diloco import presence
from decoupled_diloco.errors import UsageError
from decoupled_diloco.values.curves import Curves
from diloco_fleet.report.evidence import Evidence, from_run_directory
from diloco_fleet.report.figures import Report, compute_report, step_losses, training_losses
from diloco_fleet.report.plots import (
    draw_learning_rates,
    draw_losses,
    named,
    save_figure,
    write_curves,
)
from diloco_fleet.report.text import write_report
from diloco_fleet.run_files import RunFiles
from learner_client.train.settings import TrainSettings, preset_named

_PROMPT: Final = "The "
_SAMPLE_TOKENS: Final = 300
_SAMPLE_TOKENS_OF_LARGE_MODELS: Final = 40


def make_report(files: RunFiles) -> Report:
    """Writes the report of a run directory. Raises as `from_run_directory` and `report_on`."""
    return report_on(from_run_directory(files))


def report_path(run: Evidence) -> Path:
    """Returns where a report goes. In the working directory, ``report.md`` may be the user's."""
    return Path("diloco-report.md") if run.files is None else run.files.report


def report_on(run: Evidence, naming: Sequence[str] = ()) -> Report:
    """Computes the report of a run, and writes it as Markdown and JSON with its plots.

    Args:
        run: what is known of it.
        naming: the arguments that name it in a command, unless it has a run directory.

    Raises:
        DilocoError: DISK_FULL or STORAGE_FAILED.
    """
    path = report_path(run)
    metrics = run.metrics
    curves = run.curves
    report = compute_report(run)
    if run.files and run.trainer:
        # The shipped trainer's evaluator has a journal, and has exported the model.
        report = dataclasses.replace(report, sample=_sample(run.files, run.trainer))
    else:
        first, last, lowest = training_losses(step_losses(metrics) or curves.losses)
        naming = [str(run.files.root)] if run.files else naming
        model = path.with_name("model")
        report = dataclasses.replace(
            report,
            training_loss_first=first,
            training_loss_last=last,
            training_loss_lowest=lowest,
            export_command=shlex.join(["diloco", "export", *naming, "--out", str(model)]),
            evaluations=named(Curves(evaluations=curves.evaluations)),
        )
    title = f"run {run.run_id}"
    if report.has_curves:
        write_curves(curves, path.parent)
    write_report(path, report)
    if report.has_journals:
        save_figure(draw_losses(metrics, title, curves.gaps), path.with_name("loss.png"))
    if report.has_learning_rates:
        save_figure(draw_learning_rates(metrics, title), path.with_name("learning_rate.png"))
    return report


def _sample(files: RunFiles, trainer: TrainSettings) -> str:
    """Text from the model; empty for a run that has none, and for a vision model."""
    if not presence.is_dir(files.model) or preset_named(trainer.preset).patches_per_side:
        return ""
    num_tokens = _SAMPLE_TOKENS_OF_LARGE_MODELS if trainer.architecture else _SAMPLE_TOKENS
    from learner_client.train.generate import sample_text  # Torch takes seconds to import.

    try:
        return sample_text(files.model, _PROMPT, max_new_tokens=num_tokens, seed=trainer.seed)
    except UsageError as error:
        return f"(no sample: {error.message})"
