"""Builds the report of a run from the files in its run directory."""

from __future__ import annotations

import dataclasses
import shlex
from pathlib import Path
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.values.curves import Curves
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
    try:
        curves = read_curves(curve_files(files.root))
    except DilocoError as error:
        curves = Curves()
        report = dataclasses.replace(report, problems=(*report.problems, error.message))
    report = dataclasses.replace(report, newest_loss=max(curves.training, default=None))
    # What a user's evaluator has recorded is in no journal.
    if resolved.command and curves.evaluations:
        write_curves(curves, files.root)
        evaluations = named(Curves(evaluations=curves.evaluations))
        report = dataclasses.replace(report, evaluations=evaluations)
    write_report(files, report)
    title = f"run {run.run_id}"
    save_figure(draw_losses(metrics, title, curves.gaps), files.root / "loss.png")
    if report.has_learning_rates:
        save_figure(draw_learning_rates(metrics, title), files.root / "learning_rate.png")
    return report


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
