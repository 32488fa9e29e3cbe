"""Builds the report of a run, and writes it with its plots."""

import dataclasses
import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from decoupled_diloco import presence
from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.values.curves import Curves
from diloco_fleet.report.curves import named, write_curves
from diloco_fleet.report.evidence import Evidence, from_run_directory
from diloco_fleet.report.figures import (
    Report,
    compute_report,
    step_losses,
    training_losses,
)
from diloco_fleet.report.plots import draw_learning_rates, draw_losses, save_figure
from diloco_fleet.report.text import write_report
from diloco_fleet.run_files import RunFiles
from learner_client.train.presets import preset_named
from learner_client.train.settings import TrainSettings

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
    report = compute_report(
        metrics,
        run_id=run.run_id,
        num_learners=run.num_learners,
        settings=run.settings,
        outcome=run.outcome,
    )
    report = dataclasses.replace(
        report,
        rounds=report.rounds or run.first_step,
        first_step=run.first_step,
        has_journals=run.resolved is not None,
        newest_loss=max(curves.training, default=None),
    )
    if run.files and run.resolved and not run.resolved.command:
        # The shipped trainer's evaluator has a journal, and has exported the model.
        report = dataclasses.replace(report, sample=_sample(run.files, run.resolved.trainer.value))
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
    try:
        return sample_text(files.model, _PROMPT, num_tokens=num_tokens, seed=trainer.seed)
    except UsageError as error:
        return f"(no sample: {error.message})"


def sample_text(
    model_folder: Path,
    prompt: str,
    *,
    num_tokens: int,
    temperature: float = 0.8,
    top_k: int = 0,
    seed: int = 0,
) -> str:
    """Loads an exported model and returns the prompt with its continuation.

    Args:
        model_folder: folder of the exported model.
        prompt: the beginning of the text.
        num_tokens: tokens to add.
        temperature: 0 takes the likeliest token.
        top_k: sample among the k likeliest tokens only; 0 for all.
        seed: random seed.

    Raises:
        UsageError: RUN_NOT_FOUND without a model, CONFIG_INVALID for arguments out of range,
            STORE_CORRUPT for a damaged one, CONFIG_CONFLICT for a model without a tokenizer.
    """
    # Imported late, because torch takes seconds to import.
    import torch

    from learner_client.train.export import load_model
    from learner_client.train.generate import generate

    # Generating one token at a time uses one thread; more would only compete for cores.
    torch.set_num_threads(1)
    loaded = load_model(model_folder)
    if loaded.config.images:
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            f"the model in {model_folder} classifies images and writes no text; its accuracy is "
            "in the run's report, and docs/models.md shows how to use it",
        )
    if loaded.tokenizer is None:
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            f"the model in {model_folder} was trained on token ids without a tokenizer; give "
            "--tokenizer when you train on token shards",
        )
    ids = generate(
        loaded.model,
        [int(token) for token in loaded.tokenizer.encode(prompt)],
        max_new_tokens=num_tokens,
        temperature=temperature,
        top_k=top_k,
        seed=seed,
    )
    return prompt + loaded.tokenizer.decode(ids)
